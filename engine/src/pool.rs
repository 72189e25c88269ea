//! An elastic pool of threads, on which engines run all their background work.
//!
//! A [`Task`] is a *step* that runs whenever it is woken, on one thread at a time. A task that is
//! woken during its step runs again, so no wake-up is lost.
//!
//! A step may block. Every ready task gets an idle worker or a new one, so it never waits for
//! another task. There are thus about as many workers as tasks that run at once. The worker that
//! became idle last is used first, and the others end after [`LINGER`].
//!
//! A [*resident*](Pool::resident) pool instead keeps one worker for each task. So its tasks never
//! wait for a new thread, and run even while the system refuses threads.
//!
//! One more thread, the *keeper*, starts the workers and watches the timers. It runs no step. All
//! threads end with the last task. No other lock is taken under the pool's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// How long an idle worker waits for a task. A write every few seconds thus starts no thread.
const LINGER: Duration = Duration::from_millis(if cfg!(test) { 500 } else { 5000 });
/// The pause after the system has refused a thread.
const SPAWN_RETRY: Duration = Duration::from_millis(20);

/// Returns the time after which it wants to run again, if any.
type Step = dyn Fn() -> Option<Duration> + Send + Sync;
type TaskId = u64;

#[derive(Default)]
pub(crate) struct Pool {
    state: Mutex<PoolState>,
    keeper_wake: Condvar,
    step_ended: Condvar,
    is_resident: bool,
}

#[derive(Default)]
struct PoolState {
    tasks: BTreeMap<TaskId, Entry>,
    last_id: TaskId,
    ready: VecDeque<TaskId>,
    running: BTreeMap<TaskId, ThreadId>,
    timers: BTreeSet<(Instant, TaskId)>,
    /// Where each idle worker waits, the longest idle first.
    idle: Vec<Arc<Condvar>>,
    /// Workers that were woken or started, and have not looked at `ready` yet.
    coming: usize,
    has_keeper: bool,
}

impl PoolState {
    fn workers(&self) -> usize {
        self.running.len() + self.idle.len() + self.coming
    }

    /// The place in `idle` of the worker that waits on `wake`.
    fn idle_place(&self, wake: &Arc<Condvar>) -> Option<usize> {
        self.idle.iter().position(|idle| Arc::ptr_eq(idle, wake))
    }
}

struct Entry {
    step: Arc<Step>,
    /// It is in `ready`, or goes there when its running step ends.
    is_woken: bool,
    /// Its key in `timers`.
    due: Option<Instant>,
}

impl Pool {
    /// A pool for one engine, whose workers stay. It has no thread before its first task.
    pub(crate) fn resident() -> Arc<Self> {
        Arc::new(Self {
            is_resident: true,
            ..Self::default()
        })
    }

    /// Whether many engines share this pool.
    pub(crate) fn is_shared(&self) -> bool {
        !self.is_resident
    }

    /// Adds a task that runs `step` on `subject`. It does not keep `subject` alive.
    ///
    /// # Errors
    /// If the system refuses the keeper's thread, or that of a resident worker.
    pub(crate) fn add<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        subject: &Arc<T>,
        step: fn(&T) -> Option<Duration>,
    ) -> std::io::Result<Task> {
        let subject = Arc::downgrade(subject);
        let entry = Entry {
            step: Arc::new(move || step(&*subject.upgrade()?)),
            is_woken: false,
            due: None,
        };
        let mut state = self.state.lock();
        if !state.has_keeper {
            self.spawn("pool-keeper", Self::keep)?;
            state.has_keeper = true;
        }
        if self.is_resident && state.workers() <= state.tasks.len() {
            self.spawn("pool", Self::work)?;
            state.coming += 1;
        }
        state.last_id += 1;
        let id = state.last_id;
        state.tasks.insert(id, entry);
        let pool = self.clone();
        Ok(Task { pool, id })
    }

    /// The number of threads, with the keeper.
    #[cfg(test)]
    pub(crate) fn threads(&self) -> usize {
        let state = self.state.lock();
        state.workers() + usize::from(state.has_keeper)
    }

    fn spawn(self: &Arc<Self>, name: &str, body: fn(&Arc<Self>)) -> std::io::Result<()> {
        let pool = self.clone();
        let builder = std::thread::Builder::new().name(name.into());
        builder.spawn(move || body(&pool)).map(drop)
    }

    fn wake(&self, state: &mut PoolState, id: TaskId) {
        let Some(entry) = state.tasks.get_mut(&id) else {
            return;
        };
        let was_woken = std::mem::replace(&mut entry.is_woken, true);
        if was_woken || state.running.contains_key(&id) {
            return;
        }
        state.ready.push_back(id);
        if state.ready.len() <= state.coming {
            return;
        }
        if let Some(worker) = state.idle.pop() {
            state.coming += 1;
            worker.notify_one();
        } else {
            self.keeper_wake.notify_one();
        }
    }

    fn wake_within(&self, state: &mut PoolState, id: TaskId, delay: Duration) {
        let Some(entry) = state.tasks.get_mut(&id) else {
            return;
        };
        let due = Instant::now() + delay;
        if entry.due.is_some_and(|earlier| earlier <= due) {
            return;
        }
        if let Some(later) = entry.due.replace(due) {
            state.timers.remove(&(later, id));
        }
        state.timers.insert((due, id));
        if state.timers.first() == Some(&(due, id)) {
            self.keeper_wake.notify_one();
        }
    }

    fn remove(&self, state: &mut PoolState, id: TaskId) {
        if let Some(entry) = state.tasks.remove(&id)
            && let Some(due) = entry.due
        {
            state.timers.remove(&(due, id));
        }
        if state.tasks.is_empty() {
            self.keeper_wake.notify_one();
        }
        if state.tasks.is_empty() || self.is_resident {
            // They stay in `idle`, and so end unless they are needed.
            for worker in &state.idle {
                worker.notify_one();
            }
        }
    }

    /// The keeper's loop.
    fn keep(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while !state.tasks.is_empty() {
            self.wake_due(&mut state);
            if state.ready.len() > state.coming {
                self.start_worker(&mut state);
            } else if let Some(&(due, _)) = state.timers.first() {
                self.keeper_wake.wait_until(&mut state, due);
            } else {
                self.keeper_wake.wait(&mut state);
            }
        }
        state.has_keeper = false;
    }

    fn wake_due(&self, state: &mut PoolState) {
        let now = Instant::now();
        while let Some(&(due, id)) = state.timers.first()
            && due <= now
        {
            state.timers.pop_first();
            let entry = state.tasks.get_mut(&id);
            entry.expect("a timer ends with its task").due = None;
            self.wake(state, id);
        }
    }

    fn start_worker(self: &Arc<Self>, state: &mut MutexGuard<'_, PoolState>) {
        state.coming += 1;
        let started = MutexGuard::unlocked(state, || self.spawn("pool", Self::work));
        if let Err(error) = started {
            tracing::debug!(%error, "cannot start a thread: a task waits for a busy one");
            if let Some(worker) = state.idle.pop() {
                worker.notify_one();
                return;
            }
            state.coming -= 1;
            self.keeper_wake.wait_for(state, SPAWN_RETRY);
        }
    }

    /// A worker's loop.
    fn work(self: &Arc<Self>) {
        let wake = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            state.coming -= 1;
            while let Some(id) = state.ready.pop_front() {
                self.run_step(&mut state, id);
            }
            state.idle.push(wake.clone());
            self.rest(&mut state, &wake);
            if let Some(place) = state.idle_place(&wake) {
                state.idle.remove(place);
                return;
            }
        }
    }

    /// Waits until a task takes this worker out of `idle`, or the pool no longer needs it.
    fn rest(&self, state: &mut MutexGuard<'_, PoolState>, wake: &Arc<Condvar>) {
        if self.is_resident {
            while state.idle_place(wake).is_some() && state.workers() <= state.tasks.len() {
                wake.wait(state);
            }
        } else if !state.tasks.is_empty() {
            wake.wait_for(state, LINGER);
        }
    }

    fn run_step(&self, state: &mut MutexGuard<'_, PoolState>, id: TaskId) {
        let Some(entry) = state.tasks.get_mut(&id) else {
            return;
        };
        entry.is_woken = false;
        let step = entry.step.clone();
        state.running.insert(id, std::thread::current().id());
        // A step that panics stops its own engine, and must stop no other.
        let run = || std::panic::catch_unwind(AssertUnwindSafe(&*step));
        let outcome = MutexGuard::unlocked(state, run);
        state.running.remove(&id);

        let Some(entry) = state.tasks.get(&id) else {
            self.step_ended.notify_all();
            return;
        };
        if entry.is_woken {
            state.ready.push_back(id);
        }
        if let Ok(Some(delay)) = outcome {
            self.wake_within(state, id, delay);
        }
    }
}

/// A step on a [`Pool`]. After it is dropped, the step does not start again.
pub(crate) struct Task {
    pool: Arc<Pool>,
    id: TaskId,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.pool.remove(&mut self.pool.state.lock(), self.id);
    }
}

/// The place for a task. In an engine without background work it stays empty, and its methods do
/// nothing.
#[derive(Default)]
pub(crate) struct TaskSlot(OnceLock<Task>);

impl TaskSlot {
    /// # Panics
    /// If it is set already.
    pub(crate) fn set(&self, task: Task) {
        let was_empty = self.0.set(task).is_ok();
        assert!(was_empty, "a task is started once");
    }

    /// Makes the step start after this call.
    pub(crate) fn wake(&self) {
        if let Some(Task { pool, id }) = self.0.get() {
            pool.wake(&mut pool.state.lock(), *id);
        }
    }

    /// Wakes the task after `delay`, unless its timer is set to an earlier time.
    pub(crate) fn wake_within(&self, delay: Duration) {
        if let Some(Task { pool, id }) = self.0.get() {
            pool.wake_within(&mut pool.state.lock(), *id, delay);
        }
    }

    /// Ends the task. Waits for a running step, unless that step is the caller.
    pub(crate) fn stop(&self) {
        let Some(Task { pool, id }) = self.0.get() else {
            return;
        };
        let this_thread = std::thread::current().id();
        let mut state = pool.state.lock();
        pool.remove(&mut state, *id);
        pool.step_ended.wait_while(&mut state, |state| {
            let runner = state.running.get(id);
            runner.is_some_and(|runner| *runner != this_thread)
        });
    }
}
