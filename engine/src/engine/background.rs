//! The engine's background threads, and the loop that runs checkpoints and purges when they are
//! due. A guest has tasks on a pool instead of threads.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogId;
use parking_lot::{Condvar, Mutex};

use super::checkpoint::Speed;
use super::log::journal_distance;
use super::{Core, scrub};
use crate::pool::{Pool, TaskSlot};
use crate::space::retry::Shortage;
use crate::space::sizes::LEAST_CHECKPOINT_BYTES;
use crate::store::Store;

/// The delay before a checkpoint that ran out of space is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often the thread polls for events that do not wake it: space becomes free, or a blocking
/// reader closes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Wakes the checkpoint thread.
#[derive(Default)]
pub(crate) struct Bell {
    state: Mutex<BellState>,
    changed: Condvar,
    pub(super) task: TaskSlot,
}

#[derive(Default)]
struct BellState {
    rung: bool,
    stopped: bool,
    /// The number of callers that wait for a checkpoint to finish.
    awaiting: usize,
}

/// Keeps checkpoints at full speed until it is dropped.
pub(crate) struct FullSpeedGuard<'a>(&'a Bell);

impl Drop for FullSpeedGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().awaiting -= 1;
    }
}

impl Bell {
    pub(super) fn ring(&self) {
        self.state.lock().rung = true;
        self.changed.notify_all();
        self.task.wake();
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Waits until the bell rings or the timeout expires. Returns `false` if the thread must stop.
    fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| !state.rung && !state.stopped, timeout);
        state.rung = false;
        !state.stopped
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

    /// Sleeps for `pause`, even if the bell rings. Returns `false` if the thread must stop.
    fn pause(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| !state.stopped, pause);
        !state.stopped
    }
}

/// Joins the threads and closes the journal when the last engine handle is dropped.
pub(super) struct BackgroundThreads {
    core: Arc<Core>,
    checkpoint: Option<JoinHandle<()>>,
    scrub: Option<JoinHandle<()>>,
}

impl BackgroundThreads {
    /// Starts the threads that the options enable.
    pub(super) fn start(core: &Arc<Core>) -> Result<Self, StorageError> {
        let spawn = |name: &str, run: fn(&Core)| {
            let shared = core.clone();
            let thread = std::thread::Builder::new()
                .name(name.into())
                .spawn(move || run(&shared));
            thread
                .map_err(|error| StorageError::io(&core.directory, 0, "start a thread for", &error))
        };
        // Created first, so that a failed spawn closes the journal.
        let mut threads = Self {
            core: core.clone(),
            checkpoint: None,
            scrub: None,
        };
        if !core.options.background {
            return Ok(threads);
        }
        if let Some(pool) = core.pool() {
            start_tasks(core, pool).map_err(|error| {
                StorageError::io(&core.directory, 0, "start a thread for", &error)
            })?;
        } else {
            threads.checkpoint = Some(spawn("checkpoint", run)?);
            if core.options.scrub_bytes_per_second > 0 {
                threads.scrub = Some(spawn("scrub", scrub::run)?);
            }
        }
        Ok(threads)
    }
}

fn start_tasks(core: &Arc<Core>, pool: &Arc<Pool>) -> std::io::Result<()> {
    core.scrub.task.set(pool.add(core, scrub::hurried_step)?);
    core.bell.task.set(pool.add(core, step)?);
    core.bell.ring();
    Ok(())
}

impl Drop for BackgroundThreads {
    fn drop(&mut self) {
        self.core.bell.stop();
        join("checkpoint", self.checkpoint.take());
        self.core.bell.task.stop();
        // Readers may keep the store and its journal alive for much longer.
        self.core.store().journal.close();
        self.core.scrub.stop();
        join("scrub", self.scrub.take());
        self.core.leave_commons();
    }
}

fn join(name: &str, thread: Option<JoinHandle<()>>) {
    let Some(thread) = thread else { return };
    if thread.thread().id() == std::thread::current().id() {
        return;
    }
    let ended = thread.join();
    if ended.is_err() {
        tracing::error!("the {name} thread panicked");
    }
}

/// Runs until the engine closes or fails. After a failure, the engine rejects writers and reports
/// it in its status.
fn run(core: &Core) {
    fail_on_panic(core, || checkpoint_when_due(core));
}

/// One round of [`run`], for a guest.
fn step(core: &Core) -> Option<Duration> {
    let is_stopped = core.bell.state.lock().stopped;
    if is_stopped || core.failed.lock().is_some() {
        return None;
    }
    let mut polls = false;
    fail_on_panic(core, || {
        polls = run_round(core, &mut false) && core.needs_polling();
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
            "the checkpoint thread panicked: {text}"
        )));
    }
}

fn checkpoint_when_due(core: &Core) {
    tend_space(core);
    let mut short = false;
    while core.bell.wait(core.longest_sleep()) {
        if !run_round(core, &mut short) {
            return;
        }
    }
}

/// Tends the space, and runs a checkpoint if one is due. `short` says whether a shortage is logged
/// already. Returns `false` if the engine has closed or failed.
fn run_round(core: &Core, short: &mut bool) -> bool {
    tend_space(core);
    while core.checkpoint_due(&core.store()) {
        let speed = if core.wants_room(&core.store()) {
            Speed::Full
        } else {
            Speed::Spread
        };
        match core.checkpoint_at(speed) {
            Ok(_) => {
                if *short {
                    tracing::warn!("there is space again: the checkpoint is finished");
                }
                *short = false;
                break;
            }
            Err(error) if core.failed.lock().is_some() => {
                tracing::error!(%error, "a checkpoint failed");
                return false;
            }
            Err(error) => {
                // Log only the first attempt. Damage is logged where it is found.
                let is_shortage = Shortage::of(&error).is_some();
                if is_shortage && !*short {
                    tracing::warn!(
                        %error,
                        "a checkpoint finds no space; retrying until space is free"
                    );
                }
                *short |= is_shortage;
                if !core.bell.pause(RETRY_DELAY) {
                    return false;
                }
                tend_space(core);
            }
        }
    }
    true
}

impl Core {
    /// See [`super::Engine::tend_space`].
    pub(crate) fn tend_space(&self, store: &Store) -> Result<(), StorageError> {
        self.report_use();
        self.fit_sizes(store);
        let space = self.space(store);
        let sizes = self.sizes();
        let wants_room = self.wants_room(store);
        if let Some(member) = self.member.get() {
            member.note_space(space.level, wants_room);
        }
        store.journal.set_short_of_space(wants_room)?;
        // On a large disk, the purge after the next checkpoint is soon enough.
        if wants_room || sizes.retention_bytes < self.options.retention_bytes {
            let _maintenance = self.maintenance.lock();
            self.purge_journal(store)?;
            store.notify_memory();
        }
        if self.guest.is_some() {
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

    /// How long the thread may sleep if the bell does not ring.
    fn longest_sleep(&self) -> Duration {
        if self.needs_polling() {
            POLL_INTERVAL
        } else {
            Duration::MAX
        }
    }

    /// The thread polls while free space matters, and while a checkpoint would be due without
    /// readers. Closing a reader must be cheap, so it does not ring the bell.
    fn needs_polling(&self) -> bool {
        let store = self.store();
        let watches_disk = self.guest.is_none();
        if watches_disk && (self.reserve.wanted() > 0 || self.wants_room(&store)) {
            return true;
        }
        let applied = store.head.lock().view.applied.log_id;
        self.due_up_to(&store, applied)
    }
}

fn tend_space(core: &Core) {
    // The next poll retries.
    if let Err(error) = core.tend_space(&core.store()) {
        tracing::warn!(%error, "space is short, and unused journal segments cannot be released");
    }
}
