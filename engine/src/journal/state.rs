//! The journal's in-memory state: job queue, frame index and frame cache. One lock guards it, and
//! is never held during I/O.
//!
//! The log positions, and the operations that move them:
//!
//! ```text
//! start.previous  <=  durable  <=  index.end
//!    purge          sync, truncate    append, truncate
//! ```
//!
//! The queue holds only live frames. A truncation removes its frames from the queue at once, and
//! lowers the target of earlier queued truncations. For the group being written, it lowers
//! [`InFlight::live_below`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::DiskFile;
use calamus_disk::error::StorageError;
use calamus_disk::histogram::Histogram;
use calamus_disk::ids::{JournalPosition, LogId, LogIndex};

use crate::journal::allocation;
use crate::journal::cache::Cache;
use crate::journal::format::{Frame, Geometry, LogEnd, SEGMENT_HEADER_BYTES, span};
use crate::journal::high_water::HighWater;
use crate::journal::index::{Index, IndexEntry, index_after};
use crate::journal::spare::{Retired, Spares};
use crate::sync::mpsc;
use crate::sync::thread::ThreadId;

/// A job that runs in queue order, on the thread that drains the queue.
pub type InOrder = Box<dyn FnOnce() -> Result<(), StorageError> + Send>;

/// One `pwritev` takes 1024 buffers. A group needs up to three per frame, plus four.
const MAX_GROUP_FRAMES: usize = 340;

/// A retained segment.
pub(super) struct Segment {
    pub number: u64,
    /// The end of the log before this segment.
    pub start: LogEnd,
    /// Opened read-only.
    pub file: Arc<dyn DiskFile>,
    /// The bytes at its start that take space on the disk. Groups stay within them.
    pub allocated_bytes: u64,
    /// The bytes of holes in all earlier segments since the journal was opened.
    pub holes_before: u64,
}

impl Segment {
    pub fn new(number: u64, start: LogEnd, file: Arc<dyn DiskFile>, allocated_bytes: u64) -> Self {
        Self {
            number,
            start,
            file,
            allocated_bytes,
            holes_before: 0,
        }
    }

    fn retired(self) -> Retired {
        Retired {
            number: self.number,
            allocated_bytes: self.allocated_bytes,
        }
    }
}

pub(super) enum Job {
    Append(VecDeque<Frame>),
    InOrder(InOrder),
    Truncate(Option<LogId>),
    Attest,
}

struct Queued {
    job: Job,
    done: Option<Done>,
    since: Instant,
}

/// The work that the writer is doing now.
struct InFlight {
    bytes: usize,
    frames: usize,
    since: Instant,
    /// Frames from this index on were truncated during the write.
    live_below: LogIndex,
}

/// Where a truncation block goes.
pub(super) struct TruncationPoint {
    pub segment: u64,
    pub offset: u64,
    /// The end of the log after the truncation.
    pub last: LogEnd,
}

/// The writer's next step.
pub(super) enum Work {
    /// Write the frames as one group, in a new segment if `fresh`.
    Group {
        frames: Vec<Frame>,
        fresh: bool,
    },
    InOrder(InOrder),
    Truncate(TruncationPoint),
    Attest,
    /// Only run callbacks: the appends were empty or have been truncated.
    Nothing,
}

/// A group that is written and synced.
pub(super) struct Written {
    pub positions: Vec<JournalPosition>,
    /// The new segment, if the group started one.
    pub segment: Option<Segment>,
    pub bytes: u64,
    /// The segment offset of the next group.
    pub end_offset: u64,
    pub high_water: HighWater,
}

/// Counters since the journal was opened, and current sizes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct JournalStats {
    /// Groups written.
    pub groups: u64,
    /// Segment syncs: one per group and truncation, plus one if opening rewrote the last group.
    pub syncs: u64,
    /// Truncation blocks written, including the block that opening writes.
    pub cuts: u64,
    /// Attest blocks written; they are not synced.
    pub attests: u64,
    /// Bytes of groups and blocks written.
    pub bytes_written: u64,
    /// Bytes of frames queued or being written.
    pub queued_bytes: usize,
    /// Jobs queued, excluding the job in progress.
    pub queued_jobs: usize,
    /// Segments kept.
    pub segments: usize,
    /// Bytes from the first retained segment to the end of the last written group.
    pub bytes_kept: u64,
    /// Spare segments ready.
    pub spares: usize,
    /// The time to write and sync a group, as a moving average with weight 1/8.
    pub recent_sync: Duration,
}

#[derive(Default)]
pub(super) struct JournalState {
    pub geometry: Geometry,
    pub index: Index,
    pub cache: Cache,
    /// Ascending, consecutive, never empty; the last is the one being written.
    pub segments: VecDeque<Segment>,
    /// Segment files after a damaged position. The next truncation recycles them.
    pub strays: Vec<u64>,
    pub durable: Option<LogId>,
    /// The last frame known to be committed. It may be ahead of `durable`.
    pub committed: Option<LogIndex>,
    /// Threads waiting for `durable` or `committed` to advance.
    pub waiting_tails: usize,
    /// Whether frames may be queued without waking the writer. A tail that needs them wakes it.
    pub is_lazy: bool,
    /// Another journal has replaced this one.
    pub replaced: bool,
    pub poisoned: Option<StorageError>,
    /// Damage found on opening. Appends are rejected until a truncation.
    pub damaged: Option<StorageError>,
    pub closing: bool,
    /// The thread that is draining the queue.
    pub drainer: Option<ThreadId>,
    /// Another thread has found the drainer at work, and relies on it.
    pub drain_wanted: bool,
    /// A group was written since the end was last attested.
    pub unattested: bool,
    pub spares: Spares,
    pub stats: JournalStats,
    pub sync_times: Histogram,
    /// The offset of the next group in the last segment.
    pub end_offset: u64,
    /// The end of the log after the last group that this process has made durable.
    pub high_water: HighWater,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    in_flight: Option<InFlight>,
    /// When the writer last finished a job, or one of a job's syncs.
    last_progress: Option<Instant>,
    /// Truncations queued or in progress.
    truncations: usize,
}

impl JournalState {
    pub fn new(
        geometry: Geometry,
        index: Index,
        segments: VecDeque<Segment>,
        cache_bytes: usize,
    ) -> Self {
        assert!(!segments.is_empty(), "a journal has a segment");
        let durable = index.end().previous;
        let cache = Cache::new(cache_bytes);
        Self {
            geometry,
            durable,
            index,
            cache,
            segments,
            end_offset: SEGMENT_HEADER_BYTES,
            high_water: HighWater::default(),
            ..Self::default()
        }
    }

    /// Asserts the order of the positions in the module's diagram.
    fn assert_positions(&self) {
        let first_pending = index_after(self.durable);
        let end = self.index.next_index();
        assert!(
            (self.index.first_index()..=end).contains(&first_pending),
            "the durable frame {:?} is outside the log from {:?} to {:?}",
            self.durable,
            self.index.start(),
            self.index.end()
        );
        debug_assert!(
            first_pending == end || self.cache.get(first_pending).is_some(),
            "frame {first_pending} is neither durable nor in memory"
        );
    }

    pub fn ensure_running(&self) -> Result<(), StorageError> {
        match &self.poisoned {
            Some(error) => Err(StorageError::Poisoned(error.to_string())),
            None => Ok(()),
        }
    }

    /// Fails unless the journal accepts new jobs.
    pub fn ensure_open(&self) -> Result<(), StorageError> {
        self.ensure_running()?;
        if self.closing {
            return Err(StorageError::Poisoned("the journal is closed".into()));
        }
        Ok(())
    }

    pub fn enqueue(&mut self, job: Job, done: Option<Done>) {
        self.queue.push_back(Queued {
            job,
            done,
            since: Instant::now(),
        });
    }

    /// Indexes, caches and queues frames.
    ///
    /// # Panics
    /// If they do not follow the last frame.
    pub fn append(&mut self, frames: Vec<Frame>, done: Done) {
        for frame in &frames {
            let end = self.index.end();
            assert!(
                frame.follows(end.chain),
                "the chain of frame {} does not follow {end:?}",
                frame.log_id()
            );
            self.index
                .push(frame.log_id(), IndexEntry::of(frame, JournalPosition(0)));
            self.cache.push(frame.clone());
            self.queued_bytes += frame.frame_bytes();
        }
        self.enqueue(Job::Append(frames.into()), Some(done));
    }

    pub fn attest(&mut self) {
        self.enqueue(Job::Attest, None);
    }

    /// Makes the frames after `last` unreadable, and queues the truncation.
    ///
    /// # Panics
    /// If `last` is neither a retained frame nor the frame just before those.
    pub fn truncate_after(&mut self, last: Option<LogId>, done: Done) {
        let known = match last {
            Some(last) => self.index.log_id(last.index),
            None => self.index.start().previous,
        };
        assert_eq!(
            known, last,
            "truncation after a frame that the journal does not have"
        );

        let first_gone = index_after(last);
        self.index.truncate_after(last);
        self.cache.truncate_from(first_gone);
        let is_gone = |id: LogId| id.index >= first_gone;
        if self.durable.is_some_and(is_gone) {
            self.durable = last;
        }
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.live_below = in_flight.live_below.min(first_gone);
        }
        for queued in &mut self.queue {
            match &mut queued.job {
                Job::Append(frames) => {
                    while let Some(frame) = frames.pop_back_if(|frame| is_gone(frame.log_id())) {
                        self.queued_bytes -= frame.frame_bytes();
                    }
                }
                Job::Truncate(earlier) if earlier.is_some_and(is_gone) => *earlier = last,
                _ => {}
            }
        }
        self.assert_positions();
        self.truncations += 1;
        self.enqueue(Job::Truncate(last), Some(done));
    }

    /// Drops whole segments that hold only frames up to `upto`, and returns them, ascending.
    pub fn purge(&mut self, upto: LogIndex) -> Vec<Retired> {
        let mut gone = Vec::new();
        // A pending truncation needs its target segment, and may remove all later segments.
        if self.truncations > 0 || self.damaged.is_some() {
            return gone;
        }
        let upto = Some(upto).min(self.durable.map(|durable| durable.index));
        while let Some(second) = self.segments.get(1) {
            let last_of_first = second.start.previous.map(|previous| previous.index);
            if last_of_first > upto {
                break;
            }
            let first = self.segments.pop_front().expect("more than one");
            gone.push(first.retired());
        }
        if !gone.is_empty() {
            let start = self.segments[0].start;
            self.index.purge(start);
            self.cache.drop_below(start.next_index());
            self.assert_positions();
        }
        gone
    }

    /// Takes the next work item and its callbacks. `offset` is where the next group would start.
    pub fn take(&mut self, offset: u64, max_group_bytes: usize) -> Option<(Work, Completions)> {
        assert!(self.in_flight.is_none(), "one piece of work at a time");
        let since = self.queue.front()?.since;
        if matches!(self.queue.front()?.job, Job::Append(_)) {
            return Some(self.take_group(since, offset, max_group_bytes));
        }
        // Resolved before the job is dequeued: if this panics, the callback must not run under the
        // lock.
        let target = match self.queue.front()?.job {
            Job::Truncate(last) => Some(self.truncation_point(last)),
            _ => None,
        };
        let Queued { job, done, since } = self.queue.pop_front()?;
        let completions = Completions(done.into_iter().collect());
        let work = match job {
            Job::InOrder(job) => Work::InOrder(job),
            Job::Truncate(_) => Work::Truncate(target.expect("looked up above")),
            Job::Attest => Work::Attest,
            Job::Append(_) => unreachable!("handled above"),
        };
        self.in_flight = Some(InFlight {
            bytes: 0,
            frames: 0,
            since,
            live_below: self.index.next_index(),
        });
        Some((work, completions))
    }

    /// Takes as many queued frames as fit into one group.
    fn take_group(
        &mut self,
        since: Instant,
        offset: u64,
        max_group_bytes: usize,
    ) -> (Work, Completions) {
        let mut frames: Vec<Frame> = Vec::new();
        let mut completions = Completions::default();
        let mut used = 0;
        let mut bytes = 0;
        let mut fresh = false;
        let mut capacity = allocation::capacity(self.spares.sizes.current, offset);
        'jobs: while let Some(queued) = self.queue.front_mut() {
            let Job::Append(waiting) = &mut queued.job else {
                break;
            };
            while let Some(frame) = waiting.front() {
                let span = span(frame.frame_bytes());
                if frames.is_empty() && span > capacity {
                    fresh = true;
                    capacity = allocation::fresh_capacity(self.spares.sizes.next());
                }
                let too_large = used + span > capacity || used + span > max_group_bytes as u64;
                let is_full = too_large && !frames.is_empty();
                if is_full || frames.len() == MAX_GROUP_FRAMES {
                    break 'jobs;
                }
                used += span;
                bytes += frame.frame_bytes();
                frames.extend(waiting.pop_front());
            }
            let emptied = self.queue.pop_front();
            if let Some(done) = emptied.and_then(|queued| queued.done) {
                completions.0.push_back(done);
            }
        }

        self.queued_bytes -= bytes;
        assert!(
            self.has_work() || self.queued_bytes == 0,
            "an empty queue has no bytes"
        );
        let live_below = frames
            .last()
            .map_or(self.index.next_index(), |frame| frame.log_id().index.next());
        self.in_flight = Some(InFlight {
            bytes,
            frames: frames.len(),
            since,
            live_below,
        });
        let work = if frames.is_empty() {
            Work::Nothing
        } else {
            Work::Group { frames, fresh }
        };
        (work, completions)
    }

    /// Locates the end of frame `last`. That frame was queued before the truncation, so it is
    /// already written.
    fn truncation_point(&self, last: Option<LogId>) -> TruncationPoint {
        if last == self.index.start().previous {
            let first = self.segments[0].number;
            return TruncationPoint {
                segment: first,
                offset: SEGMENT_HEADER_BYTES,
                last: self.index.start(),
            };
        }
        let index = last.expect("a kept frame").index;
        let entry = self
            .index
            .get(index)
            .expect("the target of a queued truncation is retained");
        assert_ne!(
            entry.position,
            JournalPosition(0),
            "frame {index} is written before a truncation after it"
        );
        let (segment, offset) = self.geometry.place(entry.end());
        TruncationPoint {
            segment,
            offset,
            last: LogEnd {
                previous: last,
                chain: entry.chain,
            },
        }
    }

    /// Records that the disk has completed something that the writer waited for.
    pub fn note_progress(&mut self) {
        self.last_progress = Some(Instant::now());
    }

    pub fn finish(&mut self) {
        assert!(
            self.in_flight.is_some() || self.poisoned.is_some(),
            "only work that was taken can finish"
        );
        self.in_flight = None;
        self.note_progress();
    }

    /// Records that the group in flight is durable.
    pub fn finish_group(&mut self, frames: &[Frame], written: Written, took: Duration) {
        let in_flight = self.in_flight.take().expect("a group was taken");
        self.note_progress();
        assert_eq!(
            frames.len(),
            written.positions.len(),
            "each frame has a position"
        );
        for (frame, position) in frames.iter().zip(written.positions) {
            let index = frame.log_id().index;
            if index < in_flight.live_below {
                self.index.set_position(index, position);
                assert!(
                    self.durable < Some(frame.log_id()),
                    "frames become durable in log order"
                );
                self.durable = Some(frame.log_id());
            }
        }
        if let Some(segment) = written.segment {
            let last = self.segments.back().expect("a journal has a segment");
            assert_eq!(segment.number, last.number + 1, "segments are consecutive");
            self.push_segment(segment);
        }
        self.end_offset = written.end_offset;
        assert!(
            self.high_water < written.high_water,
            "each group raises the high-water mark"
        );
        self.high_water = written.high_water;
        self.spares.note_group(written.bytes);
        self.cache.evict(self.durable.map(|durable| durable.index));
        self.assert_positions();

        self.stats.recent_sync = match self.stats.groups {
            0 => took,
            _ => (self.stats.recent_sync * 7 + took) / 8,
        };
        self.sync_times.record_time(took);
        self.stats.groups += 1;
        self.stats.syncs += 1;
        self.stats.bytes_written += written.bytes;
    }

    /// Records that the truncation in flight is durable. Returns the segments that it emptied,
    /// ascending. The job stays in flight while the writer retires them, because that may hang too.
    pub fn note_truncated(
        &mut self,
        target: &TruncationPoint,
        written_bytes: Option<u64>,
        end_offset: u64,
    ) -> Vec<Retired> {
        self.note_progress();
        self.truncations -= 1;
        let mut gone = Vec::new();
        let Some(bytes) = written_bytes else {
            return gone;
        };
        while let Some(segment) = self
            .segments
            .pop_back_if(|segment| segment.number > target.segment)
        {
            gone.push(segment.retired());
        }
        let last = self
            .segments
            .back()
            .expect("a truncation targets a retained segment");
        assert_eq!(
            last.number, target.segment,
            "the journal ends in the segment of its truncation"
        );
        self.spares.sizes.current = last.allocated_bytes;
        let least = self.spares.sizes.least;
        gone.extend(self.strays.drain(..).map(|number| Retired {
            number,
            allocated_bytes: least,
        }));
        gone.sort_unstable_by_key(|segment| segment.number);

        self.damaged = None;
        self.end_offset = end_offset;
        self.stats.cuts += 1;
        self.stats.syncs += 1;
        self.stats.bytes_written += bytes;
        gone
    }

    /// Stops the journal. Returns the callbacks that must receive `error`.
    pub fn poison(&mut self, error: &StorageError) -> Completions {
        self.poisoned.get_or_insert_with(|| error.clone());
        self.in_flight = None;
        self.queued_bytes = 0;
        let callbacks = self.queue.drain(..).filter_map(|queued| queued.done);
        Completions(callbacks.collect())
    }

    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some() || self.has_work()
    }

    pub fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether the next job writes frames.
    pub fn has_frames_next(&self) -> bool {
        let next = self.queue.front().map(|queued| &queued.job);
        matches!(next, Some(Job::Append(frames)) if !frames.is_empty())
    }

    /// Whether the journal works, and has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.poisoned.is_none() && self.drainer.is_none() && !self.is_busy()
    }

    /// Whether the journal is idle, and has finished its last job at least `time` ago.
    pub fn is_idle_for(&self, time: Duration) -> bool {
        let has_rested = self.last_progress.is_none_or(|last| last.elapsed() >= time);
        has_rested && self.is_idle()
    }

    /// Bytes of frames that are not durable yet.
    pub fn pending_bytes(&self) -> usize {
        let in_flight = self.in_flight.as_ref().map_or(0, |work| work.bytes);
        self.queued_bytes + in_flight
    }

    /// How many frames are not durable yet.
    pub fn pending_frames(&self) -> usize {
        let mut count = self.in_flight.as_ref().map_or(0, |work| work.frames);
        for queued in &self.queue {
            if let Job::Append(frames) = &queued.job {
                count += frames.len();
            }
        }
        count
    }

    /// When the oldest unfinished job was queued.
    pub fn oldest_pending(&self) -> Option<Instant> {
        match &self.in_flight {
            Some(in_flight) => Some(in_flight.since),
            None => self.queue.front().map(|queued| queued.since),
        }
    }

    /// Since when jobs have waited without any progress of the writer.
    pub fn stalled_since(&self) -> Option<Instant> {
        let queued = self.oldest_pending()?;
        self.last_progress.max(Some(queued))
    }

    pub fn stats(&self) -> JournalStats {
        JournalStats {
            queued_bytes: self.pending_bytes(),
            queued_jobs: self.queue.len(),
            segments: self.segments.len(),
            bytes_kept: self.bytes_kept(),
            spares: self.spares.ready(),
            ..self.stats
        }
    }
}

/// A completion callback. The thread that drains the queue calls these in queue order, so they must
/// be quick and must not wait for the journal.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Returns a callback, and a function that blocks until the callback has run and returns its
/// result.
pub(crate) fn completion() -> (Done, impl FnOnce() -> Result<(), StorageError>) {
    let (sender, receiver) = mpsc::channel();
    let done: Done = Box::new(move |result| drop(sender.send(result)));
    let wait = move || receiver.recv().unwrap_or_else(|_| Err(panicked()));
    (done, wait)
}

/// Completion callbacks; each is called exactly once. If their holder panics, they receive an
/// error.
#[derive(Default)]
pub(super) struct Completions(VecDeque<Done>);

impl Completions {
    pub fn complete(&mut self, outcome: Result<(), &StorageError>) {
        while let Some(done) = self.0.pop_front() {
            done(outcome.map_err(StorageError::clone));
        }
    }
}

impl Drop for Completions {
    fn drop(&mut self) {
        if !self.0.is_empty() {
            self.complete(Err(&panicked()));
        }
    }
}

pub(super) fn panicked() -> StorageError {
    StorageError::Poisoned("a thread of the journal panicked".into())
}
