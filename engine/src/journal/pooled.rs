//! Runs the work of the journal's two threads as steps on a [`Pool`].
//!
//! The steps call what the threads call, so the bytes, their order and the crashes are the same.
//! Whatever would wake a thread wakes its task, through a [`Signal`]. The thread that closes the
//! journal ends both tasks, and then does what the threads do at their end.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, MutexGuard, WaitTimeoutResult};

use crate::journal::spare;
use crate::journal::state::JournalState;
use crate::journal::writer::{self, IDLE, PoisonOnPanic, Shared};
use crate::pool::{Pool, TaskSlot};

/// Whenever the queue is empty, applied frames are evicted until the cache has this size.
const RESTING_CACHE_BYTES: usize = 384 << 10;

/// A condition variable that also wakes a task.
#[derive(Default)]
pub(super) struct Signal {
    threads: Condvar,
    task: TaskSlot,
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

impl Shared {
    pub fn is_pooled(&self) -> bool {
        self.wake.task.is_set()
    }
}

pub(super) fn start(shared: &Arc<Shared>, pool: &Arc<Pool>) -> std::io::Result<()> {
    shared.wake.task.set(pool.add(shared, write)?);
    shared.spare_wake.task.set(pool.add(shared, tend_spares)?);
    Ok(())
}

/// Ends the tasks of a journal that is closing, and finishes their work on this thread.
pub(super) fn finish(shared: &Shared) {
    shared.wake.task.stop();
    shared.spare_wake.task.stop();
    writer::run(shared);
    writer::run_spares(shared);
}

/// Drains the queue, and attests the end when the journal is idle.
fn write(shared: &Shared) -> Option<Duration> {
    // `finish` takes over. A drain would wake this step again and again.
    if shared.state.lock().closing {
        return None;
    }
    shared.drain();
    let mut state = shared.state.lock();
    let durable = state.durable.map(|durable| durable.index);
    let applied = durable.min(state.committed);
    state.cache.evict_to(RESTING_CACHE_BYTES, applied);
    if state.poisoned.is_some() || !state.unattested {
        return None;
    }
    if !state.is_idle_for(IDLE) {
        return Some(IDLE);
    }
    state.attest();
    drop(state);
    shared.drain();
    None
}

/// Does one job on the spares. The end of that job wakes this step again.
fn tend_spares(shared: &Shared) -> Option<Duration> {
    if shared.state.lock().closing {
        return None;
    }
    let guard = PoisonOnPanic(shared);
    spare::run_task(shared);
    guard.disarm();
    None
}
