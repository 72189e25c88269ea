//! The engine's journal as openraft's log. Each Raft entry is one journal frame.
//!
//! # Writing
//!
//! - `append` seals and queues frames without waiting for the disk. Its callback runs after the
//!   sync, and the node acknowledges nothing before that. A crash in between loses only
//!   unacknowledged frames.
//! - Votes and frames share the journal's queue, so a frame is never durable before the vote for
//!   its leader.
//! - `save_vote` and `truncate_after` wait until they are durable. A forgotten vote would let the
//!   node vote twice in a term. A forgotten truncation would bring back entries that a leader has
//!   replaced.
//! - A leader's entry becomes a frame only here, where the previous chain value and the commit
//!   index are known. The bytes never change afterwards, and followers write exactly the same
//!   bytes.
//! - The commit index is persisted only in frame headers. On restart, the engine applies up to the
//!   highest one, capped at the end of the journal. openraft refuses to start with a commit index
//!   beyond its log.
//! - `purge` only moves the logical purge point, which reads respect. The journal recycles segments
//!   later, and never past the checkpoint, the retention or a pin. A restart resets the logical
//!   point to the physical one, so the log may have more entries than openraft asked to keep, but
//!   never fewer.
//! - After seeding, openraft may append to the new generation's log before the engine has switched
//!   to it. Such an append waits at the [`SwitchGate`]. Nothing else has to wait: earlier
//!   truncations belong to the old journal, and votes do not depend on a journal.
//!
//! # Reading
//!
//! - An appended entry is readable at once, because the journal keeps each frame in memory until it
//!   is written.
//! - A deposed leader's replication task may race with a truncation or purge. The read then returns
//!   fewer entries. An error would stop the node.
//! - A read for a follower waits only briefly for the repair of a frame, and then returns nothing.
//!   openraft cancels no read, and a purge waits for it with all later commands. It asks again
//!   while it still needs the frame, so only a frame that is needed can stop the node.
//! - Reads are bounded in bytes. openraft's limit of 300 entries is not enough when an entry can
//!   have 16 MiB.
//! - Startup needs only the term boundaries. The journal has all log ids in memory, so no frame is
//!   read for them.

use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, LogIndex};
use calamus_engine::journal::{Done, Frame};
use calamus_engine::limits::tuned;
use calamus_engine::replica::{Engine, FailPoints};
use futures::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::vote_saves::VoteSaves;
use crate::disk_reads;
use crate::timings::Timings;
use crate::types::{
    Entry, EntryBody, NO_NODE, RaftLogId, RaftVote, TypeConfig, to_log_id, to_raft_log_id,
    to_raft_vote, to_vote,
};

/// Wraps an engine error for openraft, which treats every storage error as fatal.
pub(crate) fn storage_error(error: StorageError) -> io::Error {
    io::Error::other(error)
}

/// The engine error that [`storage_error`] has wrapped.
fn cause(error: &io::Error) -> Option<StorageError> {
    error.get_ref()?.downcast_ref().cloned()
}

/// Lets an append wait for a generation switch. Holds the error if a switch has failed.
#[derive(Clone, Default)]
pub struct SwitchGate(watch::Sender<Option<String>>);

impl SwitchGate {
    /// Wakes waiting appends after the journal has been switched.
    pub(crate) fn done(&self) {
        self.0.send_modify(|_| {});
    }

    /// Fails the waiting appends, which would otherwise block the core forever.
    pub(crate) fn failed(&self, why: String) {
        self.0.send_replace(Some(why));
    }

    async fn until(&self, ready: impl Fn() -> bool) -> Result<(), io::Error> {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(why) = &*changes.borrow_and_update() {
                return Err(io::Error::other(format!(
                    "the seeded generation could not be switched in: {why}"
                )));
            }
            if ready() {
                return Ok(());
            }
            changes.changed().await.expect("the gate holds the sender");
        }
    }
}

/// The write side of the log.
#[derive(Clone)]
pub struct LogStore {
    engine: Engine,
    committed: Arc<Mutex<Option<LogId>>>,
    gate: SwitchGate,
    pub(crate) vote_saves: VoteSaves,
    /// Shared with the readers: see [`LogReader`].
    pub(crate) met_damage: Arc<AtomicBool>,
    pub(crate) timings: Arc<Timings>,
    fail_points: FailPoints,
}

impl LogStore {
    #[must_use]
    pub fn new(engine: Engine, gate: SwitchGate, fail_points: FailPoints) -> Self {
        let committed = Arc::new(Mutex::new(engine.applied().log_id));
        Self {
            engine,
            committed,
            gate,
            vote_saves: VoteSaves::default(),
            met_damage: Arc::default(),
            timings: Arc::default(),
            fail_points,
        }
    }

    /// Returns the frames of `entries`. Received entries already have one. The leader's own are
    /// encoded here, in order.
    fn encode_frame(&self, entries: Vec<Entry>) -> Vec<Frame> {
        let mut chain = self.engine.last_chain();
        let commit = self.committed.lock().map(|log_id| log_id.index);
        let mut frames = Vec::with_capacity(entries.len());
        for mut entry in entries {
            let frame = entry.frame.take().unwrap_or_else(|| {
                let (kind, payload) = entry.frame_parts();
                Frame::encode(kind, to_log_id(&entry.log_id), commit, chain, payload)
            });
            assert_eq!(
                frame.log_id(),
                to_log_id(&entry.log_id),
                "an entry and its frame have the same log id"
            );
            chain = frame.chain();
            frames.push(frame);
        }
        frames
    }

    fn continues(&self, first: LogIndex) -> bool {
        let next = self
            .engine
            .log_state()
            .last
            .map_or(LogIndex(0), |last| last.index.next());
        next == first
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.engine.log_state();
        Ok(LogState {
            last_purged_log_id: state.last_purged.map(to_raft_log_id),
            last_log_id: state.last.map(to_raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader {
            met_damage: Arc::clone(&self.met_damage),
            ..LogReader::new(self.engine.clone())
        }
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        if let Some(saved) = self.engine.vote().map(to_raft_vote) {
            assert!(
                may_follow(vote, &saved),
                "a vote never goes back: {vote} follows {saved}"
            );
        }
        if self.fail_points.is_set("vote_not_synced") {
            return self
                .engine
                .save_vote(to_vote(vote), Box::new(drop))
                .map_err(storage_error);
        }
        let _saving = self.vote_saves.begin();
        durable(|done| self.engine.save_vote(to_vote(vote), done)).await
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        let committed = committed.as_ref().map(to_log_id);
        let before = std::mem::replace(&mut *self.committed.lock(), committed);
        assert!(
            committed.map(|log_id| log_id.index) >= before.map(|log_id| log_id.index),
            "the commit index never goes back: {committed:?} follows {before:?}"
        );
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        let Some(committed) = *self.committed.lock() else {
            return Ok(None);
        };
        // A header may carry a commit index whose frame was lost with the end of the journal.
        let last = self.engine.log_state().last;
        let clamped = if last.is_some_and(|last| last.index >= committed.index) {
            Some(committed)
        } else {
            last
        };
        Ok(clamped.map(to_raft_log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let Some(first) = entries.first().map(|entry| LogIndex(entry.log_id.index())) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        if !self.continues(first) {
            self.gate.until(|| self.continues(first)).await?;
        }
        let frames = self.encode_frame(entries);
        if self.fail_points.is_set("acknowledge_before_sync") {
            callback.io_completed(Ok(()));
            return self
                .engine
                .append(frames, Box::new(drop))
                .map_err(storage_error);
        }
        self.timings.appended(&frames);
        let timings = self.timings.clone();
        let last = frames[frames.len() - 1].log_id();
        let done: Done = Box::new(move |result| {
            if result.is_ok() {
                timings.synced(last);
            }
            callback.io_completed(result.map_err(storage_error));
        });
        self.engine.append(frames, done).map_err(storage_error)
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> Result<(), io::Error> {
        let keep = last_log_id.as_ref().map(to_log_id);
        let last = self.engine.log_state().last;
        if keep.map(|log_id| log_id.index) >= last.map(|log_id| log_id.index) {
            return Ok(());
        }
        // Only a leader that lacks a committed entry could ask for this.
        debug_assert!(
            keep.map(|log_id| log_id.index) >= self.committed.lock().map(|log_id| log_id.index),
            "a truncation after {keep:?} removes no committed entry"
        );
        durable(|done| self.engine.cut_after(keep, done)).await
    }

    async fn purge(&mut self, log_id: RaftLogId) -> Result<(), io::Error> {
        self.engine.purge(to_log_id(&log_id)).map_err(storage_error)
    }
}

/// Whether a node that has saved one vote may save `next`. Within a term, it turns to another node
/// only when it learns that this one was elected.
fn may_follow(next: &RaftVote, saved: &RaftVote) -> bool {
    if next.leader_id.term != saved.leader_id.term {
        return next.leader_id.term > saved.leader_id.term;
    }
    let is_same_node = next.leader_id.voted_for == saved.leader_id.voted_for;
    let is_first_vote = saved.leader_id.voted_for == NO_NODE;
    is_same_node || is_first_vote || next.committed
}
/// Queues a journal operation and waits until it is durable.
async fn durable(queue: impl FnOnce(Done) -> Result<(), StorageError>) -> Result<(), io::Error> {
    let (sender, receiver) = oneshot::channel();
    queue(Box::new(move |result| drop(sender.send(result)))).map_err(storage_error)?;
    let result = receiver
        .await
        .map_err(|_| io::Error::other("the journal stopped before the write was durable"))?;
    result.map_err(storage_error)
}

/// The payload limit of one read, in bytes. A larger frame is returned on its own.
pub const READ_BYTES: usize = 1 << 20;

/// The read side of the log.
#[derive(Clone)]
pub struct LogReader {
    engine: Engine,
    /// Set when a read fails on damage that was not repaired. openraft then stops, but keeps only
    /// the text of the error.
    met_damage: Arc<AtomicBool>,
    /// How long the reads for a follower have waited for a repair, since one last succeeded.
    waited_for_repair: Duration,
}

impl LogReader {
    pub(crate) fn new(engine: Engine) -> Self {
        Self {
            engine,
            met_damage: Arc::default(),
            waited_for_repair: Duration::ZERO,
        }
    }

    /// Intersects `range` with the log and returns it as [start, end).
    fn clamp(&self, range: &impl RangeBounds<u64>) -> (LogIndex, LogIndex) {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let state = self.engine.log_state();
        let first = state.last_purged.map_or(0, |purged| purged.index.0 + 1);
        let past_last = state.last.map_or(0, |last| last.index.0 + 1);
        (LogIndex(start.max(first)), LogIndex(end.min(past_last)))
    }

    fn holds(&self, index: LogIndex) -> bool {
        let (start, end) = self.clamp(&(index.0..=index.0));
        start < end
    }

    /// Reads a prefix of the entries [start, end). The result is empty only if no such entry
    /// exists.
    fn read_some(&self, start: LogIndex, end: LogIndex) -> Result<Vec<Entry>, io::Error> {
        if start >= end {
            return Ok(Vec::new());
        }
        let read_bytes = tuned("raft.read_bytes", READ_BYTES);
        let frames = match self.engine.read_frames(start, end, read_bytes) {
            // After a truncation there are none, even if a new leader has sent `start` again since.
            Ok(frames) => frames,
            Err(_) if !self.holds(start) => return Ok(Vec::new()),
            Err(error) => return Err(storage_error(error)),
        };
        let is_start = |frame: &Frame| frame.log_id().index == start;
        assert!(
            frames.first().is_none_or(is_start),
            "a read of the journal begins at its start, {start}"
        );
        frames
            .into_iter()
            .map(|frame| Entry::from_frame(frame).map_err(io::Error::other))
            .collect()
    }

    /// Like [`Self::read_some`], but reads the disk only on a blocking thread.
    async fn read_once(&self, start: LogIndex, end: LogIndex) -> Result<Vec<Entry>, io::Error> {
        disk_reads::read(self, move |reader| reader.read_some(start, end)).await
    }

    /// Like [`Self::read_once`], but waits for a damaged frame to be repaired.
    async fn read_repaired(&self, start: LogIndex, end: LogIndex) -> Result<Vec<Entry>, io::Error> {
        let read = when_repaired(REPAIR_TIMEOUT, || self.read_once(start, end), cause).await;
        read.inspect_err(|error| self.note_failure(error))
    }

    /// Like [`Self::read_repaired`], but spreads the wait over many calls, which return no entries.
    async fn read_for_follower(
        &mut self,
        start: LogIndex,
        end: LogIndex,
    ) -> Result<Vec<Entry>, io::Error> {
        let read = when_repaired(BRIEF_REPAIR_WAIT, || self.read_once(start, end), cause).await;
        let Err(error) = read else {
            self.waited_for_repair = Duration::ZERO;
            return read;
        };
        self.waited_for_repair += BRIEF_REPAIR_WAIT;
        if is_repairable(cause(&error)) && self.waited_for_repair < REPAIR_TIMEOUT {
            return Ok(Vec::new());
        }
        self.note_failure(&error);
        Err(error)
    }

    fn note_failure(&self, error: &io::Error) {
        if cause(error).is_some_and(|cause| cause.damage().is_some()) {
            self.met_damage.store(true, Ordering::SeqCst);
        }
    }

    fn last_of_term(&self, first: LogId, last: LogId) -> Result<LogId, io::Error> {
        let mut low = first;
        let mut high = last.index.0;
        // Invariant: `low` belongs to the term, and no entry above `high` does.
        while low.index.0 < high {
            let middle = low.index.0 + (high - low.index.0).div_ceil(2);
            let log_id = self.log_id(middle)?;
            if log_id.term == first.term {
                low = log_id;
            } else {
                high = middle - 1;
            }
        }
        Ok(low)
    }

    fn log_id(&self, index: u64) -> Result<LogId, io::Error> {
        self.engine.log_id(LogIndex(index)).ok_or_else(|| {
            io::Error::other(format!(
                "the journal has no entry {index} between its first and its last"
            ))
        })
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + std::fmt::Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut start, end) = self.clamp(&range);
        let mut entries = Vec::new();
        while start < end {
            let part = self.read_repaired(start, end).await?;
            if part.is_empty() {
                break;
            }
            start = LogIndex(start.0 + part.len() as u64);
            entries.extend(part);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.engine.vote().map(to_raft_vote))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let (first, end) = self.clamp(&(start..end));
        // A stream that a seeding has replaced may still ask for purged entries. Later ones would
        // leave a gap in its request. Without any, openraft sends a heartbeat.
        if first.0 != start {
            return Ok(Vec::new());
        }
        self.read_for_follower(first, end).await
    }

    /// Yields the entries without their records. openraft uses this stream only to feed the state
    /// machine, and buffers it whatever its size. So the state machine reads the records itself.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + std::fmt::Debug + OptionalSend,
    {
        let (start, end) = self.clamp(&range);
        let chunks = stream::try_unfold((self.clone(), start), move |(reader, start)| async move {
            let chunk = reader.read_repaired(start, end).await?;
            if chunk.is_empty() {
                return Ok(None);
            }
            let next = LogIndex(start.0 + chunk.len() as u64);
            if next < end {
                // Heartbeats keep flowing while a long backlog is read.
                tokio::task::yield_now().await;
            }
            let entries = stream::iter(chunk.into_iter().map(without_record).map(Ok));
            io::Result::Ok(Some((entries, (reader, next))))
        });
        chunks.try_flatten()
    }

    /// The last log id of each leader in the range: a binary search for the end of each term.
    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<RaftLogId>,
    ) -> Result<Vec<RaftLogId>, io::Error> {
        let last = to_log_id(range.end());
        let mut first = to_log_id(range.start());
        let mut keys = Vec::new();
        loop {
            let end = self.last_of_term(first, last)?;
            keys.push(to_raft_log_id(end));
            if end.index >= last.index {
                return Ok(keys);
            }
            first = self.log_id(end.index.0 + 1)?;
        }
    }
}

/// Keeps the log id, and a membership, with which openraft answers the caller that proposed it.
fn without_record(mut entry: Entry) -> Entry {
    entry.frame = None;
    if matches!(entry.body, EntryBody::Normal(_)) {
        entry.body = EntryBody::Blank;
    }
    entry
}

/// How long the consensus waits for the repair of a page or frame.
pub(crate) const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between two checks for new or repaired damage.
pub(crate) const REPAIR_POLL: Duration = Duration::from_millis(100);

/// How long one read for a follower waits for a repair.
const BRIEF_REPAIR_WAIT: Duration = Duration::from_millis(200);

fn is_repairable(error: Option<StorageError>) -> bool {
    matches!(
        error,
        Some(StorageError::DamagedPage { .. } | StorageError::DamagedFrame { .. })
    )
}

/// Retries `work` for up to `timeout` while it fails on damage that `cluster::repair` may fix.
pub(crate) async fn when_repaired<T, E, F: Future<Output = Result<T, E>>>(
    timeout: Duration,
    work: impl Fn() -> F,
    damage: impl Fn(&E) -> Option<StorageError>,
) -> Result<T, E> {
    let end = Instant::now() + timeout;
    loop {
        let error = match work().await {
            Err(error) => error,
            done => return done,
        };
        if !is_repairable(damage(&error)) || Instant::now() >= end {
            return Err(error);
        }
        drop(error);
        tokio::time::sleep(REPAIR_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use calamus_disk::RealDisk;
    use calamus_disk::ids::PageNumber;
    use calamus_engine::journal::{Frame, FrameKind, Payload};

    use super::*;
    use crate::tests::support;

    async fn engine_with_four_entries(directory: &tempfile::TempDir) -> Engine {
        let identity = support::identity(1, "n", "h:1");
        let engine = support::create(
            Arc::new(RealDisk::new()),
            &directory.path().join("n"),
            &identity,
        );
        let mut chain = engine.last_chain();
        let frames = (0..4).map(|index| {
            let payload = Payload::new(bytes::Bytes::from_static(b"pages"));
            let frame = Frame::encode(
                FrameKind::Record,
                LogId::new(1, index),
                None,
                chain,
                payload,
            );
            chain = frame.chain();
            frame
        });
        let frames: Vec<Frame> = frames.collect();
        durable(|done| engine.append(frames, done))
            .await
            .expect("durable");
        engine
    }

    #[tokio::test]
    async fn the_entries_that_wait_to_be_applied_hold_no_frames() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut reader = LogReader::new(engine_with_four_entries(&directory).await);
        let stream = reader.entries_stream(1..).await;
        let entries: Vec<Entry> = stream.try_collect().await.expect("readable");
        let indexes: Vec<u64> = entries.iter().map(|entry| entry.log_id.index()).collect();
        assert_eq!(indexes, [1, 2, 3]);
        for entry in entries {
            assert!(entry.frame.is_none());
            assert!(matches!(entry.body, EntryBody::Blank));
        }
    }

    #[tokio::test]
    async fn a_read_that_races_with_a_truncation_returns_fewer_entries() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let engine = engine_with_four_entries(&directory).await;
        let mut reader = LogReader::new(engine.clone());
        let (start, end) = reader.clamp(&(2..4));
        assert_eq!(reader.read_some(start, end).expect("there").len(), 2);
        let mut streaming = reader.clone();
        let stream = streaming.entries_stream(2..4).await;
        durable(|done| engine.cut_after(Some(LogId::new(1, 1)), done))
            .await
            .expect("durable");
        // These reads chose their range before the truncation.
        assert_eq!(reader.read_some(start, end).expect("no error").len(), 0);
        assert_eq!(futures::StreamExt::count(stream).await, 0);
        assert_eq!(
            reader
                .try_get_log_entries(1..4)
                .await
                .expect("readable")
                .len(),
            1
        );
    }

    fn damaged() -> StorageError {
        StorageError::DamagedPage {
            file: "data".into(),
            offset: 0,
            page: PageNumber(0),
            what: "rot".into(),
        }
    }

    /// Returns the result and the number of attempts, if attempt number `repaired` succeeds.
    async fn tried(
        timeout: Duration,
        repaired: u32,
        error: StorageError,
    ) -> (Result<(), StorageError>, u32) {
        let tries = Cell::new(0);
        let work = || async {
            tries.set(tries.get() + 1);
            if tries.get() == repaired {
                Ok(())
            } else {
                Err(error.clone())
            }
        };
        let ended = when_repaired(timeout, work, |error: &StorageError| Some(error.clone())).await;
        (ended, tries.get())
    }

    #[tokio::test]
    async fn damage_is_retried_until_it_is_repaired_or_the_timeout_expires() {
        let (ended, tries) = tried(REPAIR_TIMEOUT, 3, damaged()).await;
        assert!(ended.is_ok() && tries == 3);
        let (ended, tries) = tried(2 * REPAIR_POLL, u32::MAX, damaged()).await;
        assert!(matches!(ended, Err(StorageError::DamagedPage { .. })) && tries > 1);
        let (ended, tries) = tried(
            REPAIR_TIMEOUT,
            u32::MAX,
            StorageError::Poisoned("gone".into()),
        )
        .await;
        assert!(ended.is_err() && tries == 1, "other errors are not retried");
    }
}
