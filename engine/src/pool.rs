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
//! One more thread, the *keeper*, starts the workers and watches timers. It runs no step. All
//! threads end with the last task. No other lock is taken under the pool's.
//!
//! A timer costs the keeper two wake-ups, and a busy journal sets one twenty times a second. So a
//! resident worker with nothing else to do watches the timer of its last step itself. If it is
//! woken for any other reason, it first gives that timer to the keeper. So a step that blocks
//! delays no timer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::sync::thread::ThreadId;
use crate::sync::{Condvar, Mutex, MutexGuard, thread};

/// How long an idle worker waits for a task. A write every few seconds thus starts no thread.
const LINGER: Duration = Duration::from_millis(if cfg!(test) { 500 } else { 5000 });
/// The pause after the system has refused a thread.
const SPAWN_RETRY: Duration = Duration::from_millis(20);

/// Returns the time after which it wants to run again, if any.
type Step = dyn Fn() -> Option<Duration> + Send + Sync;
type TaskId = u64;

/// When a task is to be woken. It is void once it has fired, or the task has ended or has an
/// earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due: Instant,
    task: TaskId,
}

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
    /// The timers that the keeper watches.
    timers: BTreeSet<Timer>,
    /// Where each idle worker waits. The last one gets the next task.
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

    /// Sets the task's timer, unless it has an earlier one. Some thread must watch the result.
    fn set_timer(&mut self, task: TaskId, delay: Duration) -> Option<Timer> {
        let entry = self.tasks.get_mut(&task)?;
        let due = Instant::now() + delay;
        let timer = Timer { due, task };
        if entry.timer.is_some_and(|earlier| earlier <= timer) {
            return None;
        }
        if let Some(later) = entry.timer.replace(timer) {
            self.timers.remove(&later);
        }
        Some(timer)
    }

    /// The task that `timer` is to wake, unless the timer is void.
    fn owner_of(&mut self, timer: Timer) -> Option<&mut Entry> {
        let entry = self.tasks.get_mut(&timer.task)?;
        (entry.timer == Some(timer)).then_some(entry)
    }
}

struct Entry {
    step: Arc<Step>,
    /// It is in `ready`, or goes there when its running step ends.
    is_woken: bool,
    /// It is in `timers`, or a worker watches it.
    timer: Option<Timer>,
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
            timer: None,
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
        let builder = thread::Builder::new().name(name.into());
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

    fn give_to_keeper(&self, state: &mut PoolState, timer: Timer) {
        if state.owner_of(timer).is_none() {
            return;
        }
        state.timers.insert(timer);
        if state.timers.first() == Some(&timer) {
            self.keeper_wake.notify_one();
        }
    }

    fn fire(&self, state: &mut PoolState, timer: Timer) {
        if let Some(entry) = state.owner_of(timer) {
            entry.timer = None;
            self.wake(state, timer.task);
        }
    }

    fn remove(&self, state: &mut PoolState, id: TaskId) {
        if let Some(entry) = state.tasks.remove(&id)
            && let Some(timer) = entry.timer
        {
            state.timers.remove(&timer);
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
            } else if let Some(&Timer { due, .. }) = state.timers.first() {
                self.keeper_wake.wait_until(&mut state, due);
            } else {
                self.keeper_wake.wait(&mut state);
            }
        }
        state.has_keeper = false;
    }

    fn wake_due(&self, state: &mut PoolState) {
        let now = Instant::now();
        while let Some(&timer) = state.timers.first()
            && timer.due <= now
        {
            state.timers.pop_first();
            self.fire(state, timer);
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
            match self.run_ready(&mut state) {
                Some(timer) => self.watch(&mut state, &wake, timer),
                None => state.idle.push(wake.clone()),
            }
            self.rest(&mut state, &wake);
            if let Some(place) = state.idle_place(&wake) {
                state.idle.remove(place);
                return;
            }
        }
    }

    /// Runs steps until none is ready. Returns a timer that this worker must watch.
    fn run_ready(&self, state: &mut MutexGuard<'_, PoolState>) -> Option<Timer> {
        while let Some(id) = state.ready.pop_front() {
            let Some(timer) = self.run_step(state, id) else {
                continue;
            };
            if self.is_resident && state.ready.is_empty() {
                return Some(timer);
            }
            self.give_to_keeper(state, timer);
        }
        None
    }

    /// Makes this worker idle, and waits until `timer` is due or the worker is woken.
    fn watch(&self, state: &mut MutexGuard<'_, PoolState>, wake: &Arc<Condvar>, timer: Timer) {
        // Other tasks take this worker last.
        state.idle.insert(0, wake.clone());
        let is_due = wake.wait_until(state, timer.due).timed_out();
        if is_due && let Some(place) = state.idle_place(wake) {
            // This worker is awake already, so it should get the task.
            state.idle.remove(place);
            state.idle.push(wake.clone());
            self.fire(state, timer);
        } else {
            self.give_to_keeper(state, timer);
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

    /// Returns the timer that the step has set, which no thread watches yet.
    fn run_step(&self, state: &mut MutexGuard<'_, PoolState>, id: TaskId) -> Option<Timer> {
        let entry = state.tasks.get_mut(&id)?;
        entry.is_woken = false;
        let step = entry.step.clone();
        let other = state.running.insert(id, thread::current().id());
        assert!(other.is_none(), "a task runs on one thread at a time");
        // A step that panics stops its own engine, and must stop no other.
        let run = || std::panic::catch_unwind(AssertUnwindSafe(&*step));
        let outcome = MutexGuard::unlocked(state, run);
        state.running.remove(&id);

        let Some(entry) = state.tasks.get(&id) else {
            self.step_ended.notify_all();
            return None;
        };
        if entry.is_woken {
            state.ready.push_back(id);
        }
        match outcome {
            Ok(Some(delay)) => state.set_timer(id, delay),
            Ok(None) | Err(_) => None,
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
        let Some(Task { pool, id }) = self.0.get() else {
            return;
        };
        let mut state = pool.state.lock();
        if let Some(timer) = state.set_timer(*id, delay) {
            pool.give_to_keeper(&mut state, timer);
        }
    }

    /// Ends the task. Waits for a running step, unless that step is the caller.
    pub(crate) fn stop(&self) {
        let Some(Task { pool, id }) = self.0.get() else {
            return;
        };
        let this_thread = thread::current().id();
        let mut state = pool.state.lock();
        pool.remove(&mut state, *id);
        pool.step_ended.wait_while(&mut state, |state| {
            let runner = state.running.get(id);
            runner.is_some_and(|runner| *runner != this_thread)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);

    /// A task whose step reports that it runs, and blocks until the test gives it its result.
    struct Puppet {
        task: TaskSlot,
        runs: Receiver<()>,
        results: Sender<Option<Duration>>,
        _subject: Arc<Subject>,
    }

    type Subject = (Sender<()>, Mutex<Receiver<Option<Duration>>>);

    impl Puppet {
        fn on(pool: &Arc<Pool>) -> Self {
            let (report, runs) = channel();
            let (results, given) = channel();
            let subject = Arc::new((report, Mutex::new(given)));
            let step = |(report, given): &Subject| {
                report.send(()).ok()?;
                given.lock().recv().ok()?
            };
            let task = TaskSlot::default();
            task.set(pool.add(&subject, step).unwrap());
            Self {
                task,
                runs,
                results,
                _subject: subject,
            }
        }

        fn await_step(&self) {
            self.runs.recv_timeout(PATIENCE).expect("the step runs");
        }

        fn end_step(&self, again_after: Duration) {
            self.await_step();
            self.results.send(Some(again_after)).unwrap();
        }
    }

    fn await_state(pool: &Pool, holds: impl Fn(&PoolState) -> bool) {
        let began = Instant::now();
        while !holds(&pool.state.lock()) {
            assert!(began.elapsed() < PATIENCE, "the state never came");
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_resident_task_repeats_without_the_keeper() {
        let pool = Pool::resident();
        // This keeps the keeper from being started.
        pool.state.lock().has_keeper = true;
        let [repeated, other] = [Puppet::on(&pool), Puppet::on(&pool)];
        await_state(&pool, |state| state.idle.len() == 2);

        repeated.task.wake();
        for _ in 0..20 {
            repeated.end_step(Duration::from_millis(1));
        }
        repeated.end_step(HOUR);
        await_state(&pool, |state| state.idle.len() == 2);

        other.task.wake();
        other.end_step(Duration::from_millis(1));
        other.await_step();
        let state = pool.state.lock();
        assert!(state.timers.is_empty(), "each worker kept its timer");
    }

    #[test]
    fn a_worker_gives_up_its_timer_before_a_step_and_ends_with_its_task() {
        let pool = Pool::resident();
        let [first, second] = [Puppet::on(&pool), Puppet::on(&pool)];
        for puppet in [&first, &second] {
            await_state(&pool, |state| state.idle.len() == 2);
            puppet.task.wake();
            puppet.end_step(HOUR);
        }
        await_state(&pool, |state| state.idle.len() == 2);

        // This takes the worker that has watched for longer, which is the first task's.
        second.task.wake();
        second.await_step();
        let timers = pool.state.lock().timers.clone();
        let watched_by_keeper: Vec<TaskId> = timers.iter().map(|timer| timer.task).collect();
        assert_eq!(watched_by_keeper, [first.task.0.get().unwrap().id]);

        drop((first, second));
        await_state(&pool, |state| state.workers() == 0 && !state.has_keeper);
    }

    #[test]
    fn a_timer_outlives_the_end_of_another_task_and_yields_to_an_earlier_one() {
        let pool = Pool::resident();
        let [staying, ending] = [Puppet::on(&pool), Puppet::on(&pool)];
        await_state(&pool, |state| state.idle.len() == 2);
        staying.task.wake();
        staying.end_step(HOUR);
        await_state(&pool, |state| state.idle.len() == 2);

        drop(ending);
        await_state(&pool, |state| state.timers.len() == 1);

        staying.task.wake_within(Duration::from_millis(1));
        staying.await_step();
        assert!(pool.state.lock().timers.is_empty());
    }
}
