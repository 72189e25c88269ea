//! When history is given up, and its removal.
//!
//! A compaction only stores its revision, and reads below that are refused from then on. The leader
//! then *sweeps* the log, a part at a time. It needs to remember nothing, because the rest is at
//! the beginning of the log.
//!
//! Writers wait while a sweep reads its pages, often from the disk. So sweeps are short while clients
//! write, but longer than what those add in between.

use std::ops::{Bound, ControlFlow};
use std::str::FromStr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, UNIX_EPOCH};

use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_engine::misses::has_missed;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_replication::layer::{LayerError, LedTime};

use super::ages::Ages;
use super::counts::LeaderCounts;
use super::writer::Writer;
use crate::error::Refusal;
use crate::store::layout::mark;
use crate::store::{LOG, MARKS, Position, State};

/// The most that one sweep removes: pages of the log, and as many marks. A mark may change a page of
/// its own.
const MAX_SWEPT_PAGES: u64 = 256;
/// By how much a sweep gains on the writers, who wait for it.
const MIN_SWEPT_PAGES: u64 = 16;
/// The least time between automatic compactions.
const PAUSE: Duration = Duration::from_secs(1);

/// How much history the leader keeps when it compacts by itself. It keeps up to a tenth more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The revisions of this time. Time without a leader is not counted.
    Age(Duration),
    /// This many revisions.
    Revisions(u32),
}

impl FromStr for Retention {
    type Err = String;

    /// Reads `30m` or `10000 revisions`. A bare number is refused, because etcd takes it for hours
    /// or for revisions.
    fn from_str(text: &str) -> Result<Retention, String> {
        let revisions = text
            .trim()
            .strip_suffix("revisions")
            .map(|count| count.trim().parse());
        match (revisions, humantime::parse_duration(text)) {
            (Some(Ok(count @ 1..)), _) => Ok(Retention::Revisions(count)),
            (None, Ok(age)) if age >= PAUSE => Ok(Retention::Age(age)),
            _ => Err(
                "give a time of at least 1s, such as 1h, or a number of revisions, such as \
                     10000revisions"
                    .to_owned(),
            ),
        }
    }
}

/// Decides about automatic compactions. Each `reading` is the node's monotonic clock.
pub(super) struct Compactor {
    pub retention: Option<Retention>,
    led_time: LedTime,
    /// When a retention by revisions is checked next.
    next_check: Duration,
}

impl Compactor {
    pub fn new(retention: Option<Retention>) -> Self {
        Compactor {
            retention,
            led_time: LedTime::default(),
            next_check: Duration::ZERO,
        }
    }

    pub fn lead(&mut self, applied: &ReadTxn, reading: Duration) -> Result<(), LayerError> {
        if let Some(Retention::Age(_)) = self.retention {
            self.led_time = LedTime::resume(Ages::read(applied)?.led_time(), reading);
        }
        Ok(())
    }

    /// The revision to compact at, if it is time.
    pub fn due(
        &mut self,
        applied: &ReadTxn,
        state: &State,
        reading: Duration,
    ) -> Result<Option<i64>, LayerError> {
        match self.retention {
            None => Ok(None),
            Some(Retention::Revisions(count)) => Ok(self.due_by_count(state, count, reading)),
            Some(Retention::Age(age)) => {
                let now = self.led_time.now(reading);
                let revision = Ages::read(applied)?.newest_beyond(age, now);
                Ok(revision.filter(|revision| *revision > first_revision(state)))
            }
        }
    }

    fn due_by_count(&mut self, state: &State, count: u32, reading: Duration) -> Option<i64> {
        if reading < self.next_check {
            return None;
        }
        self.next_check = reading + PAUSE;
        beyond_count(state, count)
    }

    /// Whether [`Self::store_ages`] should run. A store without history needs no writes.
    pub fn must_store_ages(
        &mut self,
        applied: &ReadTxn,
        state: &State,
        reading: Duration,
    ) -> Result<bool, LayerError> {
        let Some(Retention::Age(age)) = self.retention else {
            return Ok(false);
        };
        if state.revision <= first_revision(state) {
            return Ok(false);
        }
        let ages = Ages::read(applied)?;
        let now = self.led_time.now(reading);
        if ages.lacks_sample(state, age, now) {
            return Ok(true);
        }
        Ok(self
            .led_time
            .is_worth_storing(reading, ages.led_time(), LedTime::SHORTEST_STEP))
    }

    pub fn store_ages(&mut self, writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
        let Some(Retention::Age(age)) = self.retention else {
            return Ok(());
        };
        let mut ages = Ages::read(&**writer.txn)?;
        ages.advance(writer.state, age, self.led_time.now(writer.txn.now()));
        writer.txn.frees_space();
        ages.store(writer.txn)
    }
}

/// Whether an automatic compaction will be due, even without a further write.
pub(super) fn is_pending(retention: Option<Retention>, state: &State) -> bool {
    match retention {
        None => false,
        Some(Retention::Revisions(count)) => beyond_count(state, count).is_some(),
        Some(Retention::Age(_)) => state.revision > first_revision(state),
    }
}

/// The revision to compact at, if the history is clearly longer than `count`.
fn beyond_count(state: &State, count: u32) -> Option<i64> {
    let revision = state.revision - i64::from(count);
    let slack = i64::from(count / 10);
    (revision > first_revision(state) + slack).then_some(revision)
}

/// The oldest revision that may be read.
fn first_revision(state: &State) -> i64 {
    state.oldest().max(1)
}

/// Times a compaction until its last sweep.
#[derive(Default)]
pub(super) struct Stopwatch {
    began: Option<Instant>,
}

impl Stopwatch {
    fn stop(&mut self, counts: &LeaderCounts) {
        if let Some(began) = self.began.take() {
            let millis = began.elapsed().as_millis() as u64;
            counts.compaction_millis.record(millis);
        }
    }
}

/// Whether no compacted change is left. Damage is left to the sweep, so only a miss is an error.
fn is_swept(writer: &Writer<'_, '_>) -> Result<bool, LayerError> {
    match writer.view().first_change() {
        Ok(first) => Ok(first.is_none_or(|first| first.revision >= writer.state.oldest())),
        Err(error) if has_missed() => Err(error),
        Err(_) => Ok(false),
    }
}

pub(super) fn compact(
    writer: &mut Writer<'_, '_>,
    revision: i64,
    counts: &LeaderCounts,
    stopwatch: &mut Stopwatch,
) -> Result<(), LayerError> {
    if revision <= writer.state.oldest() {
        return Err(Refusal::COMPACTED.into());
    }
    writer.state.check_revision(revision)?;
    // A compaction that overlaps the one before it shares its sweeps, and so its time.
    if stopwatch.began.is_none() || is_swept(writer)? {
        stopwatch.began = Some(Instant::now());
    }
    writer.txn.frees_space();
    writer.state.compacted = Some(revision);
    writer.state.store(writer.txn)?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    counts.compacted_at_seconds.store(now.as_secs(), Relaxed);
    if is_swept(writer)? {
        stopwatch.stop(counts);
    }
    Ok(())
}

/// Lets a full database free the changes at its compacted revision.
///
/// A sweep leaves those changes, and they hold the values that they have deleted. Only a compaction at
/// a later revision frees them, but a full database may refuse every write that would make one. So this
/// adds a revision without changes, and compacts at it.
pub(super) fn reclaim(writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
    writer.state.check_usable()?;
    let is_newest = writer.state.oldest() == writer.state.revision;
    let is_stuck = is_newest && writer.state.shortage.is_some();
    let is_deleting = !writer.state.deferred.is_empty();
    if !is_stuck || is_deleting || writer.view().first_change()?.is_none() {
        return Ok(());
    }
    writer.txn.frees_space();
    writer.state.revision += 1;
    writer.state.compacted = Some(writer.state.revision);
    writer.state.store(writer.txn)
}

/// Lets this batch compact the data file. Returns what [`calamus_engine::Batch::request_compaction`] does.
pub(super) fn shrink(writer: &mut Writer<'_, '_>) -> Result<Option<u64>, LayerError> {
    // A first state would make an unused store look used.
    if writer.state.format == 0 {
        return Ok(None);
    }
    writer.txn.may_take_long()?;
    let passes = writer.txn.request_compaction();
    if passes.is_some() {
        // Only a batch with a change is sealed. The revision stays.
        writer.txn.frees_space();
        writer.state.store(writer.txn)?;
    }
    Ok(passes)
}

/// The size of the history at one moment.
#[derive(Clone, Copy)]
pub(super) struct HistorySize {
    revision: i64,
    /// The pages of the log, and one for each mark.
    pages: u64,
}

impl HistorySize {
    fn of(writer: &Writer<'_, '_>) -> Result<HistorySize, LayerError> {
        let log_pages = writer.txn.tree_info(LOG)?.map_or(0, |tree| tree.pages);
        let marks = writer.txn.tree_info(MARKS)?.map_or(0, |tree| tree.entries);
        Ok(HistorySize {
            revision: writer.state.revision,
            pages: log_pages + marks,
        })
    }

    fn pages_to_sweep(self, after_last_sweep: Option<HistorySize>) -> u64 {
        let Some(earlier) = after_last_sweep else {
            return MIN_SWEPT_PAGES;
        };
        if earlier.revision == self.revision {
            return MAX_SWEPT_PAGES;
        }
        let added_pages = self.pages.saturating_sub(earlier.pages);
        (MIN_SWEPT_PAGES + 2 * added_pages).min(MAX_SWEPT_PAGES)
    }
}

/// Removes the oldest changes below the compacted revision. Those *at* it stay, because a watch may
/// start there.
pub(super) fn sweep(
    writer: &mut Writer<'_, '_>,
    counts: &LeaderCounts,
    stopwatch: &mut Stopwatch,
    after_last_sweep: &mut Option<HistorySize>,
) -> Result<(), LayerError> {
    writer.txn.may_take_long()?;
    writer.txn.frees_space();
    let began = Instant::now();
    let pages = HistorySize::of(writer)?.pages_to_sweep(*after_last_sweep) as usize;
    let pages = tuned("etcd.swept_pages", pages);
    let mut changes = 0;
    let mut end = Position::start_of(writer.state.oldest().max(0));
    let mut marks = Vec::new();
    let mut bytes = 0;
    writer.view().changes(
        Position::default(),
        |_| false,
        |change| {
            let is_kept = change.at.revision >= writer.state.oldest();
            let is_full = bytes >= pages * PAGE_BYTES || marks.len() >= pages;
            if is_kept || is_full {
                end = end.min(change.at);
                return Ok(ControlFlow::Break(()));
            }
            if change.has_mark() {
                marks.push(mark(&change.key, change.at));
            }
            changes += 1;
            bytes += change.bytes();
            Ok(ControlFlow::Continue(()))
        },
    )?;
    for mark in marks {
        writer.txn.delete(MARKS, &mark)?;
    }
    writer
        .txn
        .delete_range(LOG, Bound::Unbounded, Bound::Excluded(&end.encode()))?;
    counts.swept_changes.fetch_add(changes, Relaxed);
    counts
        .sweep_millis
        .record(began.elapsed().as_millis() as u64);
    if is_swept(writer)? {
        stopwatch.stop(counts);
        *after_last_sweep = None;
    } else {
        *after_last_sweep = Some(HistorySize::of(writer)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_kept_for_its_number_of_revisions() {
        let mut compactor = Compactor::new(None);
        let mut state = State::default();
        let mut compactions = Vec::new();
        for tenth in 0..600 {
            state.revision += 1;
            if let Some(revision) =
                compactor.due_by_count(&state, 500, Duration::from_millis(100 * tenth))
            {
                state.compacted = Some(revision);
                compactions.push((tenth / 10, revision));
            }
        }
        assert_eq!(compactions, [(56, 61)]);
    }

    #[test]
    fn a_sweep_is_short_beside_writers_but_outruns_them() {
        let size = |revision, pages| HistorySize { revision, pages };
        let later = [size(5, 100), size(6, 100), size(6, 140), size(6, 9000)];
        let swept = later.map(|now| now.pages_to_sweep(Some(size(5, 100))));
        assert_eq!(swept, [256, 16, 96, 256]);
    }

    #[test]
    fn a_retention_needs_its_unit() {
        for text in ["1", "0revisions", "10ms", "", "-5revisions"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
