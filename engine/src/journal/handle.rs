//! [`Journal`]: the interface that the engine and the consensus use.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::histogram::Distribution;
use calamus_disk::ids::{JournalPosition, LogId, LogIndex};
use calamus_disk::{Disk, DiskFile};

use crate::journal::format::{FRAME_HEADER_BYTES, Frame, LogEnd, MAX_PAYLOAD_BYTES, span};
use crate::journal::shared::{Shared, Signal};
use crate::journal::state::{Done, InOrder, Job, JournalState, JournalStats};
use crate::journal::writer::SegmentWriter;
use crate::journal::{JournalMode, JournalOptions, reader, spare, tasks};
use crate::pool::Pool;
use crate::space::Reserve;
use crate::space::retry::{Retrier, Shortage};
use crate::sync::{Condvar, Mutex, thread};

/// Which thread drains the queue in threaded mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drainer {
    Thread,
    Caller,
}

/// A handle to the journal. Cloning is cheap, and dropping the last handle closes the journal.
#[derive(Clone)]
pub struct Journal {
    inner: Arc<JournalOwner>,
}

struct JournalOwner {
    shared: Arc<Shared>,
    /// Held while a thread finishes the work, so that every other close waits for it.
    finishing: Mutex<()>,
}

impl Journal {
    /// Starts a journal that was just created or opened. In threaded mode, it runs on `pool`.
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: JournalOptions,
        state: JournalState,
        writer: SegmentWriter,
        pool: &Arc<Pool>,
    ) -> Result<Self, StorageError> {
        let has_tasks = options.mode == JournalMode::Threaded;
        let retrier = writer.retrier.clone();
        let mark_file = writer.mark_file.clone();
        let shared = Arc::new(Shared {
            disk,
            directory: directory.to_path_buf(),
            options,
            is_frugal: has_tasks && pool.is_shared(),
            geometry: writer.geometry,
            state: Mutex::new(state),
            writer: Mutex::new(writer),
            wake: Signal::default(),
            spare_wake: Signal::default(),
            progress: Condvar::new(),
            retrier,
            mark_file,
        });
        let owner = JournalOwner {
            shared,
            finishing: Mutex::default(),
        };
        let journal = Self {
            inner: Arc::new(owner),
        };
        if has_tasks {
            tasks::start(journal.shared(), pool)
                .map_err(|error| StorageError::io(directory, 0, "start a thread for", &error))?;
        }
        Ok(journal)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    fn queue(&self, put: impl FnOnce(&mut JournalState)) -> Result<(), StorageError> {
        let mut state = self.shared().state.lock();
        state.ensure_open()?;
        put(&mut state);
        Ok(())
    }

    /// Drains the queue on this thread, or wakes the writer task.
    pub(crate) fn dispatch(&self, drainer: Drainer) {
        let shared = self.shared();
        if drainer == Drainer::Caller || shared.options.mode == JournalMode::Inline {
            shared.drain();
        } else {
            shared.wake.notify_one();
        }
    }

    /// The largest payload that [`Self::append`] accepts. A frame must fit into one segment.
    #[must_use]
    pub fn max_payload_bytes(&self) -> usize {
        let capacity =
            usize::try_from(self.shared().geometry.fresh_capacity()).unwrap_or(usize::MAX);
        (capacity - FRAME_HEADER_BYTES).min(MAX_PAYLOAD_BYTES)
    }

    /// Queues frames, which are readable at once. Calls `done` when all of them are durable.
    ///
    /// # Errors
    /// If the journal is stopped, closed or damaged, or a frame does not fit into a segment.
    /// Nothing is queued then, and `done` is not called.
    ///
    /// # Panics
    /// If the frames do not continue the log, by index, term or chain value.
    pub fn append(&self, frames: Vec<Frame>, done: Done) -> Result<(), StorageError> {
        self.queue_append(frames, done)?;
        self.dispatch(Drainer::Thread);
        Ok(())
    }

    /// Like [`Self::queue_append`], for a caller that dispatches only now and then.
    pub(crate) fn queue_lazily(&self, frames: Vec<Frame>) -> Result<(), StorageError> {
        self.shared().state.lock().is_lazy = true;
        self.queue_append(frames, Box::new(drop))
    }

    /// Like [`Self::append`], but the caller must call [`Self::dispatch`] afterwards.
    pub(crate) fn queue_append(&self, frames: Vec<Frame>, done: Done) -> Result<(), StorageError> {
        let shared = self.shared();
        let capacity = shared.geometry.fresh_capacity();
        let too_large = frames
            .iter()
            .find(|frame| span(frame.frame_bytes()) > capacity);
        if let Some(frame) = too_large {
            let what = format!(
                "frame {} has {} bytes, a segment holds {capacity}",
                frame.log_id(),
                frame.frame_bytes()
            );
            return Err(StorageError::with_kind(
                &shared.directory,
                "append",
                ErrorKind::InvalidInput,
                what,
            ));
        }
        if let Some(damage) = &shared.state.lock().damaged {
            return Err(damage.clone());
        }
        self.queue(|state| state.append(frames, done))
    }

    /// Queues a job. It runs after all earlier frames are durable and before any later frame is
    /// written. If the job fails, the journal stops.
    ///
    /// # Errors
    /// If the journal is stopped or closed. Then neither `job` nor `done` is called.
    pub fn run_in_order(&self, job: InOrder, done: Done) -> Result<(), StorageError> {
        self.queue(|state| state.enqueue(Job::InOrder(job), Some(done)))?;
        self.dispatch(Drainer::Thread);
        Ok(())
    }

    /// Waits until everything queued so far is durable. Writes it on this thread, unless another
    /// thread is writing.
    ///
    /// # Errors
    /// If the journal is stopped or closed, or stops meanwhile.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.run_and_wait(Box::new(|| Ok(())), Drainer::Caller)
    }

    /// Like [`Self::run_in_order`], but waits for the outcome.
    pub(super) fn run_and_wait(&self, job: InOrder, drainer: Drainer) -> Result<(), StorageError> {
        let (done, wait) = super::completion();
        self.queue(|state| state.enqueue(Job::InOrder(job), Some(done)))?;
        self.dispatch(drainer);
        wait()
    }

    /// Truncates the journal after `last`; `None` empties a journal that starts at index 0. The
    /// frames become unreadable at once. Calls `done` when the truncation is durable.
    ///
    /// # Errors
    /// If the journal is stopped or closed. Nothing is truncated then, and `done` is not called.
    ///
    /// # Panics
    /// If `last` is neither a retained frame nor the frame just before those.
    pub fn cut_after(&self, last: Option<LogId>, done: Done) -> Result<(), StorageError> {
        self.queue_truncation(last, done)?;
        self.dispatch(Drainer::Thread);
        Ok(())
    }

    /// Like [`Self::cut_after`], but the caller must call [`Self::dispatch`] afterwards.
    pub(crate) fn queue_truncation(
        &self,
        last: Option<LogId>,
        done: Done,
    ) -> Result<(), StorageError> {
        self.queue(|state| state.truncate_after(last, done))
    }

    /// Recycles the segments that hold only durable frames up to `upto`, unless a truncation is
    /// pending. Returns the last frame purged so far.
    ///
    /// # Errors
    /// If the journal is stopped or closed. In inline mode, also on I/O errors.
    pub fn purge(&self, upto: LogIndex) -> Result<Option<LogId>, StorageError> {
        let shared = self.shared();
        let start = {
            let mut state = shared.state.lock();
            state.ensure_open()?;
            let gone = state.purge(upto);
            if !gone.is_empty() {
                let waiting = state.spares.purged.back();
                assert!(
                    waiting.is_none_or(|waiting| waiting.number < gone[0].number),
                    "segments are removed oldest first"
                );
                state.spares.purged.extend(gone);
                shared.spare_wake.notify_all();
            }
            state.index.start().previous
        };
        if shared.options.mode == JournalMode::Inline {
            spare::housekeep_all(shared)?;
        }
        Ok(start)
    }

    /// Queues an attest block, which records how far the journal is durable. The journal does this
    /// automatically when it is idle and when it closes.
    ///
    /// # Errors
    /// If the journal is stopped or closed.
    pub fn attest(&self) -> Result<(), StorageError> {
        self.queue(JournalState::attest)?;
        self.dispatch(Drainer::Thread);
        Ok(())
    }

    /// The end of the log before the first retained frame.
    #[must_use]
    pub fn first_kept(&self) -> LogEnd {
        self.shared().state.lock().index.start()
    }

    /// The end of the log before the frame at `next`, unless that frame is purged.
    pub(crate) fn end_before(&self, next: LogIndex) -> Option<LogEnd> {
        self.shared().state.lock().index.end_before(next)
    }

    /// The last appended frame, which may still be queued or already purged.
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.shared().state.lock().index.end().previous
    }

    /// The chain value after the last appended frame.
    #[must_use]
    pub fn last_chain(&self) -> u64 {
        self.shared().state.lock().index.end().chain
    }

    /// The last durable frame. A truncation lowers it at once.
    #[must_use]
    pub fn durable(&self) -> Option<LogId> {
        self.shared().state.lock().durable
    }

    /// The log id at `index`: of a retained frame, or of the frame just before those.
    #[must_use]
    pub fn log_id(&self, index: LogIndex) -> Option<LogId> {
        self.shared().state.lock().index.log_id(index)
    }

    /// The chain value after the frame at `index`. Known for the same frames as [`Self::log_id`].
    #[must_use]
    pub fn chain(&self, index: LogIndex) -> Option<u64> {
        self.shared().state.lock().index.chain(index)
    }

    /// The position of the frame at `index`; `None` if it is not retained or not yet written.
    #[must_use]
    pub fn position(&self, index: LogIndex) -> Option<JournalPosition> {
        let entry = self.shared().state.lock().index.get(index)?;
        (entry.position != JournalPosition(0)).then_some(entry.position)
    }

    /// Reads the frames in `from..until_exclusive`, up to `max_bytes` in total or to the end of the
    /// journal. The first frame is returned whatever its size. Frames read from disk are verified.
    ///
    /// # Errors
    /// `NotFound` if `from` is purged, `DamagedFrame` if verification fails, and I/O errors.
    pub fn read(
        &self,
        from: LogIndex,
        until_exclusive: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, StorageError> {
        self.read_from(reader::ReadFrom::Disk, from, until_exclusive, max_bytes)
    }

    /// Like [`Self::read`], with a choice of where large runs of frames come from.
    pub(crate) fn read_from(
        &self,
        source: reader::ReadFrom,
        from: LogIndex,
        until_exclusive: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, StorageError> {
        reader::read(self.shared(), from, until_exclusive, max_bytes, source)
    }

    /// The position of the first retained segment.
    #[must_use]
    pub(crate) fn first_position(&self) -> JournalPosition {
        let state = self.shared().state.lock();
        state.geometry.position(state.segments[0].number, 0)
    }

    /// Enables retries: on a full disk, writes now draw on `reserve` and then wait. See
    /// [`crate::space::retry`].
    pub(crate) fn enable_retries(&self, reserve: Arc<Reserve>) {
        let shared = self.shared();
        let waits = shared.options.mode == JournalMode::Threaded;
        shared.retrier.begin(reserve, waits);
    }

    /// The retry policy for writes in [`Self::run_in_order`] jobs.
    pub(crate) fn retrier(&self) -> Arc<Retrier> {
        self.shared().retrier.clone()
    }

    /// Sets whether space is short. While it is, the journal deletes surplus spare segments.
    ///
    /// # Errors
    /// I/O errors, in inline mode.
    pub(crate) fn set_short_of_space(&self, short: bool) -> Result<(), StorageError> {
        let shared = self.shared();
        {
            let mut state = shared.state.lock();
            state.spares.short_of_space = short;
            if !state.spares.has_task() {
                return Ok(());
            }
            shared.spare_wake.notify_all();
        }
        if shared.options.mode == JournalMode::Inline {
            spare::housekeep_all(shared)
        } else {
            Ok(())
        }
    }

    /// An upper bound on the bytes of new segments that the pending frames and `bytes` more would
    /// need.
    pub(crate) fn space_needed(&self, bytes: u64) -> u64 {
        self.shared().state.lock().space_needed(bytes)
    }

    /// An upper bound on the bytes of the frames after `last`, including pending frames.
    pub(crate) fn bytes_after(&self, last: Option<LogId>) -> u64 {
        self.shared().state.lock().bytes_after(last)
    }

    /// Whether the writer is waiting for space, file handles or memory.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.waits_for().is_some()
    }

    /// The resource that the writer is waiting for, if any.
    #[must_use]
    pub fn waits_for(&self) -> Option<Shortage> {
        self.shared().retrier.waits_for()
    }

    /// Counters and sizes.
    #[must_use]
    pub fn stats(&self) -> JournalStats {
        self.shared().state.lock().stats()
    }

    /// How long each group took to write and sync, in microseconds.
    #[must_use]
    pub fn sync_times(&self) -> Distribution {
        self.shared().state.lock().sync_times.read()
    }

    /// Bytes of frames that are not durable yet.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.shared().state.lock().pending_bytes()
    }

    /// The age of the oldest unfinished job.
    #[must_use]
    pub fn oldest_pending(&self) -> Option<Duration> {
        self.shared()
            .state
            .lock()
            .oldest_pending()
            .map(|since| since.elapsed())
    }

    /// How long jobs have waited without any progress of the writer. `None` if no job waits.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        let since = self.shared().state.lock().stalled_since()?;
        Some(since.elapsed())
    }

    /// The files of the retained segments. A segment leaves this list before it is recycled.
    pub(crate) fn segment_files(&self) -> Vec<Arc<dyn DiskFile>> {
        let state = self.shared().state.lock();
        let segments = state.segments.iter();
        segments.map(|segment| segment.file.clone()).collect()
    }

    /// Why the journal stopped, if it did.
    #[must_use]
    pub fn poisoned(&self) -> Option<StorageError> {
        self.shared().state.lock().poisoned.clone()
    }

    /// Drains the queue, attests the end and stops the tasks. Later jobs are rejected. When
    /// called from a callback, it does not wait for the queue.
    pub fn close(&self) {
        self.inner.close();
    }
}

impl JournalOwner {
    fn close(&self) {
        let shared = &self.shared;
        let this_thread = thread::current().id();
        let within_callback = {
            let mut state = shared.state.lock();
            let is_open = !state.closing && state.poisoned.is_none();
            if is_open {
                state.attest();
            }
            state.closing = true;
            state.drainer == Some(this_thread)
        };

        shared.retrier.end();
        shared.spare_wake.notify_all();
        shared.progress.notify_all();
        if shared.options.mode == JournalMode::Inline {
            shared.drain();
        } else if within_callback {
            tasks::stop_spares(shared);
        } else {
            let _finishing = self.finishing.lock();
            tasks::finish(shared);
        }
    }
}

impl Drop for JournalOwner {
    fn drop(&mut self) {
        self.close();
    }
}

const _: fn() = || {
    fn shared_between_threads<T: Send + Sync>() {}
    shared_between_threads::<Journal>();
};
