//! What the journal's handles and tasks share: the locks, the wake-ups, and the way to stop.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;

use crate::journal::JournalOptions;
use crate::journal::format::Geometry;
use crate::journal::high_water::MarkFile;
use crate::journal::state::{Completions, JournalState, panicked};
use crate::journal::writer::SegmentWriter;
use crate::pool::TaskSlot;
use crate::space::retry::Retrier;
use crate::sync::{Condvar, Mutex, MutexGuard, WaitTimeoutResult};

/// The data that the journal's handles and tasks share.
pub(super) struct Shared {
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub options: JournalOptions,
    /// Whether it is one of many on its pool, and so saves memory and space at the cost of speed.
    pub is_frugal: bool,
    pub geometry: Geometry,
    pub state: Mutex<JournalState>,
    /// Locked before `state`, never after it.
    pub writer: Mutex<SegmentWriter>,
    /// Wakes the writer task, and a closing thread that waits for a drain.
    pub wake: Signal,
    /// Wakes the spare task, and a writer that waits for a spare.
    pub spare_wake: Signal,
    /// Tails wait here for committed, durable frames.
    pub progress: Condvar,
    /// Retries I/O during a shortage of space, file handles or memory. Shared with `writer`.
    pub retrier: Arc<Retrier>,
    /// Shared with `writer`.
    pub mark_file: Arc<MarkFile>,
}

impl Shared {
    /// Stops the journal. Fails `completions` first, then all queued jobs.
    pub fn poison(&self, error: &StorageError, mut completions: Completions) {
        tracing::error!(%error, directory = %self.directory.display(), "the journal stops");
        let mut later = self.state.lock().poison(error);
        self.spare_wake.notify_all();
        self.progress.notify_all();
        completions.complete(Err(error));
        later.complete(Err(error));
    }
}

/// Stops the journal if one of its tasks or a draining caller panics, so that every callback still
/// runs.
pub(super) struct PoisonOnPanic<'a>(pub &'a Shared);

impl PoisonOnPanic<'_> {
    /// `thread::panicking` cannot replace this: a thread may commit successfully while it unwinds.
    pub fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        self.0.poison(&panicked(), Completions::default());
    }
}

/// A condition variable that also wakes a task.
#[derive(Default)]
pub(super) struct Signal {
    threads: Condvar,
    pub task: TaskSlot,
}

impl Signal {
    pub fn notify_one(&self) {
        self.threads.notify_one();
        self.task.wake();
    }

    pub fn notify_all(&self) {
        self.threads.notify_all();
        self.task.wake();
    }

    pub fn wait(&self, state: &mut MutexGuard<'_, JournalState>) {
        self.threads.wait(state);
    }

    pub fn wait_for(
        &self,
        state: &mut MutexGuard<'_, JournalState>,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        self.threads.wait_for(state, timeout)
    }
}
