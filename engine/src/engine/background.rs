//! The engine's background tasks, and the step that runs checkpoints and purges when they are due.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogId;

use super::checkpoint::Speed;
use super::log::journal_distance;
use super::{Core, scrub};
use crate::pool::TaskSlot;
use crate::space::retry::Shortage;
use crate::space::sizes::LEAST_CHECKPOINT_BYTES;
use crate::store::Store;
use crate::sync::{Condvar, Mutex};

/// The delay before a checkpoint that ran out of space is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often the task polls for events that do not wake it: space becomes free, or a blocking
/// reader closes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Wakes the checkpoint task, and ends its pauses.
#[derive(Default)]
pub(crate) struct CheckpointWakeup {
    state: Mutex<WakeupState>,
    changed: Condvar,
    pub(super) task: TaskSlot,
}

#[derive(Default)]
struct WakeupState {
    stopped: bool,
    /// The number of callers that wait for a checkpoint to finish.
    awaiting: usize,
}

/// Keeps checkpoints at full speed until it is dropped.
pub(crate) struct FullSpeedGuard<'a>(&'a CheckpointWakeup);

impl Drop for FullSpeedGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().awaiting -= 1;
    }
}

impl CheckpointWakeup {
    pub(super) fn wake(&self) {
        self.task.wake();
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Declares that the caller waits for the running checkpoint.
    pub(crate) fn await_checkpoint(&self) -> FullSpeedGuard<'_> {
        self.state.lock().awaiting += 1;
        self.changed.notify_all();
        FullSpeedGuard(self)
    }

    /// Whether a caller or a shutdown waits for the running checkpoint.
    pub(super) fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        state.stopped || state.awaiting > 0
    }

    /// Sleeps for `pause`, or until the checkpoint is awaited.
    pub(super) fn pause_checkpoint(&self, pause: Duration) {
        self.changed.wait_while_for(
            &mut self.state.lock(),
            |state| !state.stopped && state.awaiting == 0,
            pause,
        );
    }

    /// Sleeps for `pause`, even if the task is woken. Returns `false` if the task must stop.
    fn pause(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| !state.stopped, pause);
        !state.stopped
    }
}

/// Ends the tasks and closes the journal when the last engine handle is dropped.
pub(super) struct BackgroundTasks {
    core: Arc<Core>,
}

impl BackgroundTasks {
    /// Starts the tasks that the options enable.
    pub(super) fn start(core: &Arc<Core>) -> Result<Self, StorageError> {
        // Created first, so that a failure closes the journal.
        let tasks = Self { core: core.clone() };
        if core.options.background {
            start_tasks(core).map_err(|error| {
                StorageError::io(&core.directory, 0, "start a thread for", &error)
            })?;
        }
        Ok(tasks)
    }
}

fn start_tasks(core: &Arc<Core>) -> std::io::Result<()> {
    core.wakeup.task.set(core.pool.add(core, step)?);
    core.wakeup.wake();
    scrub::start(core)
}

impl Drop for BackgroundTasks {
    fn drop(&mut self) {
        self.core.wakeup.stop();
        self.core.wakeup.task.stop();
        // Readers may keep the store and its journal alive for much longer.
        self.core.store().journal.close();
        self.core.scrub.stop();
        // A running pass would keep the directory locked.
        self.core.scrub.task.stop();
        self.core.close_secondary();
    }
}

/// The step of the checkpoint task. After a failure, the engine rejects writers and reports it in its
/// status.
fn step(core: &Core) -> Option<Duration> {
    let is_stopped = core.wakeup.state.lock().stopped;
    if is_stopped || core.failed.lock().is_some() {
        return None;
    }
    let mut polls = false;
    fail_on_panic(core, || {
        polls = run_round(core) && core.needs_polling();
    });
    polls.then_some(POLL_INTERVAL)
}

fn fail_on_panic(core: &Core, work: impl FnOnce()) {
    if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(work)) {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        let text = text
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_default();
        core.fail(&StorageError::Poisoned(format!(
            "a checkpoint panicked: {text}"
        )));
    }
}

/// Manages the disk space, and runs a checkpoint if one is due. Returns `false` if the engine has
/// closed or failed.
fn run_round(core: &Core) -> bool {
    manage_space(core);
    let mut has_warned = false;
    while core.checkpoint_due(&core.store()) {
        let speed = if core.wants_space(&core.store()) {
            Speed::Full
        } else {
            Speed::Spread
        };
        match core.checkpoint_at(speed) {
            Ok(_) => {
                if has_warned {
                    tracing::warn!("there is space again: the checkpoint is finished");
                }
                break;
            }
            Err(error) if core.failed.lock().is_some() => {
                tracing::error!(%error, "a checkpoint failed");
                return false;
            }
            Err(error) => {
                // Log only the first attempt.
                if !has_warned {
                    tracing::warn!(
                        %error,
                        "a checkpoint finds no space; retrying until space is free"
                    );
                }
                has_warned = true;
                if !core.wakeup.pause(RETRY_DELAY) {
                    return false;
                }
                manage_space(core);
            }
        }
    }
    true
}

impl Core {
    /// See [`super::Engine::manage_space`].
    pub(crate) fn manage_space(&self, store: &Store) -> Result<(), StorageError> {
        self.report_use();
        self.fit_sizes(store);
        let space = self.space(store);
        let sizes = self.sizes();
        let wants_space = self.wants_space(store);
        if let Some(member) = self.member.get() {
            member.note_space(space.level, wants_space);
        }
        store.journal.set_short_of_space(wants_space)?;
        // On a large disk, the purge after the next checkpoint is soon enough.
        if wants_space || sizes.retention_bytes < self.options.retention_bytes {
            let _maintenance = self.maintenance.lock();
            self.purge_journal(store)?;
            store.notify_memory();
        }
        if self.secondary.is_some() {
            // The default engine fills the reserve.
            return Ok(());
        }
        let waits = store.journal.waits_for() == Some(Shortage::Space);
        if waits || self.checkpoint_found_no_space.load(Ordering::Relaxed) {
            // The waiting write needs the free space, or the space is unusable because of a limit
            // on bytes or files.
            return Ok(());
        }
        // Leave enough free for the accepted writes.
        let unneeded = space
            .free_bytes
            .unwrap_or(0)
            .saturating_sub(space.needed_bytes);
        self.reserve
            .fill(unneeded.saturating_sub(sizes.space.low_bytes));
        Ok(())
    }

    /// Whether a checkpoint is due. One that readers would block entirely is never due.
    pub(super) fn checkpoint_due(&self, store: &Store) -> bool {
        store
            .readers
            .checkpoint_snapshot()
            .is_some_and(|reachable| self.due_up_to(store, reachable.applied.log_id))
    }

    fn due_up_to(&self, store: &Store, target: Option<LogId>) -> bool {
        let checkpointed = self.meta.checkpoint().log_end();
        let distance = if self.is_crowded(store, 0) {
            LEAST_CHECKPOINT_BYTES
        } else {
            self.sizes().checkpoint_bytes
        };
        if target <= checkpointed.previous {
            return false;
        }
        let is_short_of_memory = store.charged_bytes() >= self.options.version_bytes_limit / 2;
        if is_short_of_memory || self.is_short_of_space(store) {
            return true;
        }
        journal_distance(store, checkpointed.next_index(), target) >= Some(distance)
    }

    /// The task polls while free space matters, and while a checkpoint would be due without
    /// readers. Closing a reader must be cheap, so it does not wake the task.
    fn needs_polling(&self) -> bool {
        let store = self.store();
        let watches_disk = self.secondary.is_none();
        if watches_disk && (self.reserve.wanted() > 0 || self.wants_space(&store)) {
            return true;
        }
        let applied = store.head.lock().view.applied.log_id;
        self.due_up_to(&store, applied)
    }
}

fn manage_space(core: &Core) {
    // The next poll retries.
    if let Err(error) = core.manage_space(&core.store()) {
        tracing::warn!(%error, "space is short, and unused journal segments cannot be released");
    }
}
