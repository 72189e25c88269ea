//! The engine's part of the write path.
//!
//! 1. [`Engine::admit`] and its variants check that the disk has space. [`crate::space`] explains
//!    the levels and limits.
//! 2. On the leader, [`Engine::begin_batch`] begins a batch. Sealing the batch stages its pages and
//!    returns its record. *A crash here* leaves nothing on disk.
//! 3. [`Engine::append`] queues the record's frame in the journal, on the leader and on each
//!    follower. *A crash before the callback* leaves, after recovery, the whole frame or nothing.
//!    After the callback the frame is durable.
//! 4. Once the frame is committed, [`Engine::apply`] makes its pages visible. It writes nothing to
//!    disk. *After a crash,* the frame is applied again from the log.
//!
//! A checkpoint copies the pages into the data file later.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;

use super::{Core, Engine};
use crate::journal::Frame;
use crate::journal::{Done, Drainer, Journal, MAX_PAYLOAD_BYTES};
use crate::space::retry::Shortage;
use crate::space::{DiskFull, Footprint, Space, SpaceLevel, SpaceOptions};
use crate::store::{Applied, AppliedState, ApplyError, StagedState, Store};
use crate::txn::{Batch, BatchError};

/// Space kept for the consensus layer's own entries, which skip admission. Each has a few hundred
/// bytes. A journal with small segments keeps less.
fn consensus_bytes(store: &Store) -> u64 {
    const MOST_BYTES: u64 = 1 << 20;
    MOST_BYTES.min(store.journal.next_allocation_bytes() / 16)
}

/// How long a [`SpaceBudget`] is valid.
const BUDGET_LIFETIME: Duration = Duration::from_millis(100);

impl Engine {
    /// Begins a batch on the newest staged state. Waits while another batch is open. Also waits
    /// while page versions exceed their memory limit and a checkpoint can free some.
    ///
    /// # Errors
    /// Those of [`Self::wait_for_memory`].
    pub fn begin_batch(&self) -> Result<Batch, BatchError> {
        self.wait_for_memory()?;
        Ok(*self.begin_on(self.core.store())?)
    }

    /// Like [`Self::begin_batch`], but returns `None` instead of waiting for memory. The caller can
    /// then wait with [`Self::wait_for_memory`].
    ///
    /// # Errors
    /// If a checkpoint has failed, or the newest state cannot be read.
    pub fn try_begin_batch(&self) -> Result<Option<Batch>, BatchError> {
        Ok(self.try_begin_boxed_batch()?.map(|batch| *batch))
    }

    /// Like [`Self::try_begin_batch`]. Each move of a batch without its box copies a kilobyte.
    #[doc(hidden)]
    pub fn try_begin_boxed_batch(&self) -> Result<Option<Box<Batch>>, BatchError> {
        let store = self.core.store();
        if !self.has_memory(&store)? {
            return Ok(None);
        }
        self.begin_on(store).map(Some)
    }

    /// Drops every staged batch, so that the next batch builds on the applied state. Waits for an
    /// open batch to end.
    pub fn drop_staged(&self) {
        self.core.store().drop_staged();
    }

    /// Flips a bit in the digest of the next record, as faulty memory would. It has an effect only
    /// in a process whose environment can set fail points.
    #[doc(hidden)]
    pub fn spoil_next_digest(&self) {
        let store = self.core.store();
        store.spoils_digest.store(true, Ordering::Relaxed);
    }

    /// The number and size of the staged batches.
    #[must_use]
    pub fn staged(&self) -> StagedState {
        self.core.store().staged()
    }

    /// The chain value after the last frame. The next frame is encoded with it.
    #[must_use]
    pub fn last_chain(&self) -> u64 {
        self.core.store().journal.last_chain()
    }

    /// Queues frames at the end of the log. They are readable at once, and durable when `done`
    /// runs.
    ///
    /// # Panics
    /// If the frames do not continue the log.
    pub fn append(&self, frames: Vec<Frame>, done: Done) -> Result<(), StorageError> {
        let journal = self.enqueue(|journal| journal.queue_append(frames, done))?;
        // A callback may append again.
        match &*self.core.write_queue.read() {
            Some(queue) => journal.advance(queue),
            None => journal.dispatch(Drainer::Thread),
        }
        self.core.report_write();
        Ok(())
    }

    /// Queues frames that are committed elsewhere, and so need not be durable soon. They are written
    /// at the next [`Self::flush_journal`], or when a checkpoint or a tail needs them. The caller
    /// bounds their size.
    ///
    /// # Errors
    /// If the journal has failed, or a frame does not fit a segment.
    ///
    /// # Panics
    /// If the frames do not continue the log.
    pub fn append_lazily(&self, frames: Vec<Frame>) -> Result<(), StorageError> {
        self.enqueue(|journal| journal.queue_lazily(frames))?;
        Ok(())
    }

    /// Starts to write the queued frames. [`Self::failure`] reports a write that fails.
    pub fn flush_journal(&self) {
        self.core.store().journal.dispatch(Drainer::Thread);
    }

    /// Like [`Self::append`], for a caller that waits for `done`. The calling thread writes the
    /// queue itself, unless another thread is already writing.
    pub(crate) fn append_inline(&self, frames: Vec<Frame>, done: Done) -> Result<(), StorageError> {
        self.queue(Drainer::Caller, |journal| {
            journal.queue_append(frames, done)
        })
    }

    /// Queues a job in the current journal, then has `writer` process the queue.
    pub(super) fn queue(
        &self,
        writer: Drainer,
        put: impl FnOnce(&Journal) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.enqueue(put)?.dispatch(writer);
        Ok(())
    }

    /// Queues a job in the current journal, and returns that journal.
    ///
    /// A new generation copies the old journal, and would miss a job that is queued after the copy.
    /// So the store stays locked while `put` runs. It is unlocked before the write, because
    /// callbacks need the store too.
    fn enqueue(
        &self,
        put: impl FnOnce(&Journal) -> Result<(), StorageError>,
    ) -> Result<Journal, StorageError> {
        self.core.store.with(|store| {
            put(&store.journal)?;
            Ok(store.journal.clone())
        })
    }

    /// Returns when every frame queued so far is durable.
    ///
    /// # Errors
    /// If the journal has failed.
    pub fn sync_journal(&self) -> Result<(), StorageError> {
        self.core.store().journal.sync()
    }

    /// Bytes of frames that are queued and not durable.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.core.store().journal.pending_bytes()
    }

    /// Applies the next committed frame, which makes its changes visible to new readers.
    ///
    /// # Errors
    /// After any error this replica cannot continue, and the node must stop.
    ///
    /// # Panics
    /// If the frame does not follow the applied state.
    pub fn apply(&self, frame: &Frame) -> Result<Applied, ApplyError> {
        let store = self.core.store();
        let applied = store.apply(frame)?;
        store.journal.note_committed(frame.log_id().index);
        self.core.report_write();

        // Deciding whether a checkpoint is due takes locks, so wake its task only eight times per
        // interval.
        let Core {
            options,
            applied_bytes,
            wakeup,
            ..
        } = &*self.core;
        let bytes = frame.frame_bytes() as u64;
        let since_wakeup = applied_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let journal_has_grown = since_wakeup >= self.core.sizes().checkpoint_bytes / 8;
        if journal_has_grown || store.charged_bytes() >= options.version_bytes_limit / 2 {
            applied_bytes.store(0, Ordering::Relaxed);
            wakeup.wake();
        }
        Ok(applied)
    }

    /// The applied state.
    #[must_use]
    pub fn applied(&self) -> AppliedState {
        self.core.store().head.lock().view.applied.clone()
    }

    /// Returns the reason if some transactions are rejected for lack of space; its level says which
    /// ones. `in_flight` counts the bytes of frames that are accepted but not yet passed to
    /// [`Self::append`].
    #[must_use]
    pub fn short_of_space(&self, in_flight: u64) -> Option<DiskFull> {
        let store = self.core.store();
        if self.core.has_plenty(&store, in_flight) {
            return None;
        }
        let space = self.core.space_with(&store, in_flight);
        if space.level == SpaceLevel::Normal {
            return None;
        }
        Some(self.core.disk_full(&space))
    }

    /// Whether the disk has space for `bytes` of frames, in addition to all accepted writes. An
    /// append without this check may wait for space indefinitely.
    #[must_use]
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let store = self.core.store();
        let waits = store.journal.waits_for() == Some(Shortage::Space);
        let has_space =
            !waits && (self.core.has_plenty(&store, bytes) || self.core.can_store(&store, bytes));
        if !has_space {
            self.core.wakeup.wake();
        }
        has_space
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_space_for`")]
    #[must_use]
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.has_space_for(bytes)
    }

    /// Whether `bytes` of frames can become durable now, even if their checkpoint must wait for
    /// space. Use it only for the few writes that free space elsewhere.
    #[doc(hidden)]
    #[must_use]
    pub fn has_journal_space_for(&self, bytes: u64) -> bool {
        let store = self.core.store();
        if store.journal.waits_for() == Some(Shortage::Space) {
            return false;
        }
        let segment_bytes = store.journal.space_needed(bytes + consensus_bytes(&store));
        segment_bytes == 0 || self.core.can_store(&store, bytes)
    }

    /// The size of the largest frame that may be made now, in bytes, unless the level rejects it.
    /// It is less than the largest frame of the format only on a small disk. `in_flight` is as for
    /// [`Self::short_of_space`]. Call that first: it notices a disk that has just become small.
    #[must_use]
    pub fn frame_limit(&self, in_flight: u64) -> u64 {
        let store = self.core.store();
        let ordinary = self.core.ordinary_frame_bytes(&store);
        let mut limit = store.journal.max_payload_bytes() as u64;
        if limit == ordinary {
            return limit;
        }
        let available = self.core.free_and_reserve();
        while limit > ordinary && self.core.needed(&store, in_flight + limit) > available {
            limit -= limit / 8;
        }
        limit.max(ordinary)
    }

    /// Checks that the disk has space for a transaction with this footprint and a frame of at most
    /// `bytes`. While space is plentiful, one measurement serves for up to a tenth of a second, or
    /// twice as long among engines that share the disk.
    ///
    /// # Errors
    /// If space is short. The engine then starts a checkpoint, which may free some.
    pub fn admit(&self, footprint: Footprint, bytes: u64) -> Result<(), DiskFull> {
        if footprint == Footprint::Nothing {
            return Ok(());
        }
        let is_in_budget = self.core.space_budget.lock().try_spend(bytes);
        if is_in_budget {
            return Ok(());
        }

        let store = self.core.store();
        let mut space = self.core.space(&store);
        self.core.renew_budget(&store, &space);

        if !self.core.can_store(&store, bytes) {
            space.level = SpaceLevel::Full;
        }
        if space.level.admits(footprint) {
            return Ok(());
        }
        self.core.wakeup.wake();
        space.needed_bytes = self.core.needed(&store, bytes);
        Err(self.core.disk_full(&space))
    }
}

impl Core {
    /// Whether a measurement of the last tenth of a second has left space for `bytes` and for a
    /// frame of the largest size. Each 256 MiB of free space pay for one such answer.
    fn has_plenty(&self, store: &Store, bytes: u64) -> bool {
        let has_run_out =
            self.checkpoint_found_no_space.load(Ordering::Relaxed) || store.journal.is_starved();
        if has_run_out || !self.options.background {
            return false;
        }
        let is_fresh = self.space_budget.lock().is_fresh();
        if !is_fresh {
            self.renew_budget(store, &self.space(store));
        }
        let with_largest = bytes.saturating_add(MAX_PAYLOAD_BYTES as u64);
        self.space_budget.lock().try_spend(with_largest)
    }

    fn renew_budget(&self, store: &Store, space: &Space) {
        if self.options.background && space.level == SpaceLevel::Normal {
            let segments = 2 * store.journal.next_allocation_bytes();
            let mut budget = SpaceBudget::new(space, &self.sizes().space, segments);
            budget.left /= self.engines_on_disk();
            *self.space_budget.lock() = budget;
        }
    }

    /// Free bytes plus the reserve. A disk that cannot report its free space counts as unlimited.
    fn free_and_reserve(&self) -> u64 {
        let free = self.free_bytes().unwrap_or(u64::MAX);
        free.saturating_add(self.reserve.held())
    }

    /// An upper bound on the space that all accepted writes and `bytes` of new frames still need.
    fn needed(&self, store: &Store, bytes: u64) -> u64 {
        let checkpointed = self.meta.checkpoint_id();
        let bytes = bytes + consensus_bytes(store);
        let own = store.journal.space_needed(bytes) + store.journal.bytes_after(checkpointed);
        own + bytes + self.use_of_others().needed_bytes
    }

    /// Whether `bytes` of new frames fit, if need be in the smaller segments of a disk that has just
    /// filled up.
    fn can_store(&self, store: &Store, bytes: u64) -> bool {
        let fits = || self.free_and_reserve() >= self.needed(store, bytes);
        if fits() {
            return true;
        }
        self.fit_sizes(store);
        fits()
    }

    /// The size of the frames that every level but the last has space for.
    fn ordinary_frame_bytes(&self, store: &Store) -> u64 {
        self.sizes()
            .ordinary_frame_bytes
            .min(store.journal.max_payload_bytes() as u64)
    }

    fn disk_full(&self, space: &Space) -> DiskFull {
        let Space {
            level,
            free_bytes,
            reserve_bytes,
            needed_bytes,
            ..
        } = *space;
        DiskFull {
            directory: self.directory.clone(),
            level,
            free_bytes,
            reserve_bytes,
            needed_bytes,
        }
    }

    pub(crate) fn space(&self, store: &Store) -> Space {
        self.space_with(store, 0)
    }

    /// Measures the disk space, counting `in_flight` bytes of frames as accepted.
    ///
    /// Another program may have filled the disk since the sizes were last fitted. The marks and the
    /// ordinary frame of the larger disk would then reject writes that fit, even deletes. So a
    /// shortage counts only if it remains with sizes that fit the disk as it is now.
    pub(super) fn space_with(&self, store: &Store, in_flight: u64) -> Space {
        let space = self.space_by_sizes_in_force(store, in_flight);
        if space.level == SpaceLevel::Normal {
            return space;
        }
        self.space_budget.lock().left = 0;
        self.fit_sizes(store);
        self.space_by_sizes_in_force(store, in_flight)
    }

    fn space_by_sizes_in_force(&self, store: &Store, in_flight: u64) -> Space {
        let needed_bytes = self.needed(store, in_flight);
        let with_ordinary = self.needed(store, in_flight + self.ordinary_frame_bytes(store));
        let for_ordinary = with_ordinary.saturating_sub(needed_bytes);
        let space = Space {
            free_bytes: self.free_bytes(),
            reserve_bytes: self.reserve.held(),
            reserve_wanted_bytes: self.reserve.wanted(),
            needed_bytes,
            ..Space::default()
        };
        let mut space = space.with_level(&self.sizes().space, for_ordinary);
        // A quota or a copy-on-write file system may allow less than the reported free space. So a
        // write that ran out of space overrides the report.
        if store.journal.waits_for() == Some(Shortage::Space) {
            space.level = SpaceLevel::Full;
        } else if self.checkpoint_found_no_space.load(Ordering::Relaxed) {
            space.level = space.level.max(SpaceLevel::DeletesOnly);
        }
        if space.level != SpaceLevel::Normal {
            space.growth_bytes = 0;
        }
        space
    }

    pub(crate) fn is_short_of_space(&self, store: &Store) -> bool {
        self.space(store).level != SpaceLevel::Normal
    }
}

/// Bytes to accept before free space is measured again. A measurement takes a few microseconds,
/// almost as long as a commit that does not wait for the disk.
#[derive(Default)]
pub(super) struct SpaceBudget {
    left: u64,
    measured_at: Option<Instant>,
}

impl SpaceBudget {
    /// A sixteenth of the space above the high mark and `margin`. That is safe: a frame takes its
    /// size in the data file, and at most three times its size plus a segment in the journal.
    fn new(space: &Space, options: &SpaceOptions, margin: u64) -> Self {
        let marks = options
            .reserve_bytes
            .saturating_add(options.high_bytes)
            .saturating_add(margin);
        Self {
            left: space.available_bytes().saturating_sub(marks) / 16,
            measured_at: Some(Instant::now()),
        }
    }

    fn is_fresh(&self) -> bool {
        self.measured_at
            .is_some_and(|at| at.elapsed() < BUDGET_LIFETIME)
    }

    fn try_spend(&mut self, bytes: u64) -> bool {
        if !self.is_fresh() || bytes > self.left {
            return false;
        }
        self.left -= bytes;
        true
    }
}
