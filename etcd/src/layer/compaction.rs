//! When history is given up, and its removal.
//!
//! A compaction only stores its revision, and reads below that are refused from then on. The leader then *sweeps* the
//! log, a part at a time. It needs to remember nothing, because the rest is at the beginning of the log.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::str::FromStr;
use std::time::Duration;

use calamus_replication::layer::LayerError;

use super::writer::Writer;
use crate::error::Refusal;
use crate::store::layout::mark;
use crate::store::{LOG, MARKS, Position, State};

/// What one sweep removes. A mark may change a page of its own.
const SWEPT_BYTES: usize = 2 << 20;
const SWEPT_MARKS: usize = 256;
/// The least time between automatic compactions.
const PAUSE: Duration = Duration::from_secs(1);

/// How much history the leader keeps when it compacts by itself. It keeps up to a tenth more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The revisions of this time. A new leader first waits for as long.
    Age(Duration),
    /// This many revisions.
    Revisions(u32),
}

impl FromStr for Retention {
    type Err = String;

    /// Reads `30m` or `10000 revisions`. A bare number is refused, because etcd takes it for hours or for revisions.
    fn from_str(text: &str) -> Result<Retention, String> {
        let revisions = text.trim().strip_suffix("revisions").map(|count| count.trim().parse());
        match (revisions, humantime::parse_duration(text)) {
            (Some(Ok(count @ 1..)), _) => Ok(Retention::Revisions(count)),
            (None, Ok(age)) if age >= PAUSE => Ok(Retention::Age(age)),
            _ => {
                Err("give a time of at least 1s, such as 1h, or a number of revisions, such as 10000revisions"
                    .to_owned())
            }
        }
    }
}

/// Decides about automatic compactions.
pub(super) struct Compactor {
    retention: Option<Retention>,
    /// Past revisions with their times, oldest first.
    samples: VecDeque<(Duration, i64)>,
}

impl Compactor {
    pub fn new(retention: Option<Retention>) -> Self {
        Compactor { retention, samples: VecDeque::new() }
    }

    /// The revision to compact at, if it is time.
    pub fn due(&mut self, state: &State, now: Duration) -> Option<i64> {
        let (age, kept, slack) = match self.retention? {
            Retention::Age(age) => (age, 0, 0),
            Retention::Revisions(count) => (Duration::ZERO, i64::from(count), i64::from(count / 10)),
        };
        if self.samples.back().is_none_or(|(at, _)| now >= *at + PAUSE.max(age / 20)) {
            self.samples.push_back((now, state.revision));
        } else if age.is_zero() {
            return None;
        }
        // The newest sample that is old enough stays, in case this compaction is lost.
        while self.samples.get(1).is_some_and(|(at, _)| now - *at >= age) {
            self.samples.pop_front();
        }
        let (_, revision) = self.samples.front().filter(|(at, _)| now - *at >= age)?;
        Some(revision - kept).filter(|revision| *revision > state.oldest().max(1) + slack)
    }
}

pub(super) fn compact(writer: &mut Writer<'_, '_>, revision: i64) -> Result<(), LayerError> {
    if revision <= writer.state.oldest() {
        return Err(Refusal::COMPACTED.into());
    }
    writer.state.check_revision(revision)?;
    writer.txn.frees_space();
    writer.state.compacted = Some(revision);
    writer.state.store(writer.txn)
}

/// Removes the oldest changes below the compacted revision. Those *at* it stay, because a watch may start there.
pub(super) fn sweep(writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
    writer.txn.may_take_long()?;
    writer.txn.frees_space();
    let (mut last, mut marks, mut bytes) = (None, Vec::new(), 0);
    writer.view().changes(Position::default(), |change| {
        if change.at.revision >= writer.state.oldest() || bytes >= SWEPT_BYTES || marks.len() >= SWEPT_MARKS {
            return Ok(ControlFlow::Break(()));
        }
        marks.extend(change.has_mark().then(|| mark(&change.key, change.at)));
        (last, bytes) = (Some(change.at), bytes + change.bytes());
        Ok(ControlFlow::Continue(()))
    })?;
    for mark in marks {
        writer.txn.delete(MARKS, &mark)?;
    }
    if let Some(last) = last {
        writer.txn.delete_range(LOG, Bound::Unbounded, Bound::Included(&last.encode()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The compactions in a minute with ten revisions a second, as seconds and revisions.
    fn compactions(retention: &str) -> Vec<(u64, i64)> {
        let (mut compactor, mut state) = (Compactor::new(Some(retention.parse().unwrap())), State::default());
        let step = |tenth: u64| {
            state.revision += 1;
            state.compacted = Some(compactor.due(&state, Duration::from_millis(100 * tenth))?);
            Some((tenth / 10, state.oldest()))
        };
        (0..600).filter_map(step).collect()
    }

    #[test]
    fn history_is_kept_for_its_age_or_its_number() {
        assert_eq!(compactions("40s")[..3], [(42, 21), (44, 41), (46, 61)]);
        assert_eq!(compactions("500 revisions"), [(56, 61)]);
    }

    #[test]
    fn a_retention_needs_its_unit() {
        for text in ["1", "0revisions", "10ms", "", "-5revisions"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
