//! The engine's locks, atomics and threads under shuttle's scheduler. Only `tests/threads` uses this.
//!
//! Shuttle runs all its threads on one real thread, and switches between them only where it is asked
//! to. So the atomics and locks of `std` in this file are plain variables.
//!
//! Shuttle's own wrapper of `parking_lot` is for version 0.12, and has neither a condition variable
//! nor a reentrant lock. So this file gives `lock_api` its raw types, as `parking_lot` does.

#![expect(unsafe_code, reason = "the traits of `lock_api` are unsafe")]

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::lock_api;

pub(crate) use lock_api::{ArcMutexGuard, WaitTimeoutResult};
pub(crate) use shuttle::sync::{atomic, mpsc};
pub(crate) use shuttle::thread;

pub(crate) type RawMutex = RawLock<true>;
pub(crate) type Mutex<T> = lock_api::Mutex<RawMutex, T>;
pub(crate) type MutexGuard<'a, T> = lock_api::MutexGuard<'a, RawMutex, T>;
pub(crate) type ReentrantMutex<T> = lock_api::ReentrantMutex<RawMutex, ThreadIds, T>;
pub(crate) type RwLock<T> = lock_api::RwLock<RawLock<true>, T>;
pub(crate) type RecursiveRwLock<T> = lock_api::RwLock<RawLock<false>, T>;
pub(crate) type Condvar = lock_api::Condvar<RawCondvar>;

/// With two parts, threads both share a part and use different ones. More would only add steps.
pub(crate) const fn shards(_wanted: usize) -> usize {
    2
}

/// A number for the calling thread. It is the same whenever a schedule is repeated.
pub(crate) fn number_thread() -> usize {
    thread::current().id().into()
}

/// Lets the scheduler choose the next thread.
fn switch() {
    thread::sleep(Duration::ZERO);
}

/// The threads that wait for a change of something.
struct Waiters(parking_lot::Mutex<Vec<Waker>>);

shuttle::lazy_static! {
    /// Each schedule has its own.
    static ref CLOCK_WAITERS: Waiters = Waiters::new();
}

/// Ends the waits whose deadline has passed. A test calls it after it has advanced its clock. No wait
/// times out otherwise, so a lost wake-up is a deadlock.
pub fn notice_time() {
    CLOCK_WAITERS.wake();
}

impl Waiters {
    const fn new() -> Self {
        Self(parking_lot::Mutex::new(Vec::new()))
    }

    fn wake(&self) {
        for waker in self.0.lock().drain(..) {
            waker.wake();
        }
    }

    /// Blocks until `attempt` succeeds. Returns `false` if `deadline` passes first.
    fn wait(&self, deadline: Option<Instant>, attempt: impl Fn() -> bool) -> bool {
        if attempt() {
            return true;
        }
        // The first use of this static may switch threads, so it precedes the next attempt.
        let clock = deadline.map(|_| &*CLOCK_WAITERS);
        shuttle::future::block_on(std::future::poll_fn(|context| {
            if attempt() {
                return Poll::Ready(true);
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Poll::Ready(false);
            }
            for waiters in clock.into_iter().chain([self]) {
                waiters.0.lock().push(context.waker().clone());
            }
            Poll::Pending
        }))
    }
}

/// A lock for one writer or many readers. With `WRITERS_FIRST`, a waiting writer keeps new readers
/// out, as in `parking_lot`.
pub struct RawLock<const WRITERS_FIRST: bool> {
    readers: AtomicUsize,
    has_writer: AtomicBool,
    waiting_writers: AtomicUsize,
    waiters: Waiters,
}

impl<const WRITERS_FIRST: bool> RawLock<WRITERS_FIRST> {
    const fn new() -> Self {
        Self {
            readers: AtomicUsize::new(0),
            has_writer: AtomicBool::new(false),
            waiting_writers: AtomicUsize::new(0),
            waiters: Waiters::new(),
        }
    }

    fn is_held(&self) -> bool {
        self.has_writer.load(Relaxed) || self.readers.load(Relaxed) > 0
    }

    fn admit_reader(&self) -> bool {
        let gives_way = WRITERS_FIRST && self.waiting_writers.load(Relaxed) > 0;
        if gives_way || self.has_writer.load(Relaxed) {
            return false;
        }
        self.readers.fetch_add(1, Relaxed);
        true
    }

    fn admit_writer(&self) -> bool {
        if self.is_held() {
            return false;
        }
        self.has_writer.store(true, Relaxed);
        true
    }

    fn write_until(&self, deadline: Option<Instant>) -> bool {
        switch();
        self.waiting_writers.fetch_add(1, Relaxed);
        let is_admitted = self.waiters.wait(deadline, || self.admit_writer());
        self.waiting_writers.fetch_sub(1, Relaxed);
        is_admitted
    }

    fn try_write(&self) -> Option<()> {
        switch();
        self.admit_writer().then_some(())
    }

    fn release_writer(&self) {
        self.has_writer.store(false, Relaxed);
        self.waiters.wake();
    }
}

// SAFETY: a writer is admitted only to a lock that is not held, and a reader only to one without a
// writer. No other thread runs between the check and the change.
unsafe impl<const WRITERS_FIRST: bool> lock_api::RawRwLock for RawLock<WRITERS_FIRST> {
    const INIT: Self = Self::new();
    type SharedGuard = ();
    type ExclusiveGuard = ();

    fn lock_shared(&self) {
        switch();
        self.waiters.wait(None, || self.admit_reader());
    }

    fn try_lock_shared(&self) -> Option<()> {
        switch();
        self.admit_reader().then_some(())
    }

    unsafe fn unlock_shared(&self, (): ()) {
        self.readers.fetch_sub(1, Relaxed);
        self.waiters.wake();
    }

    fn lock_exclusive(&self) {
        self.write_until(None);
    }

    fn try_lock_exclusive(&self) -> Option<()> {
        self.try_write()
    }

    unsafe fn unlock_exclusive(&self, (): ()) {
        // Without a switch under the lock, an attempt to read would rarely find it taken.
        switch();
        self.release_writer();
    }

    fn is_locked(&self) -> bool {
        self.is_held()
    }

    fn is_locked_exclusive(&self) -> bool {
        self.has_writer.load(Relaxed)
    }
}

// SAFETY: a mutex is the lock above, with writers only.
unsafe impl lock_api::RawMutex for RawMutex {
    const INIT: Self = Self::new();
    type Guard = ();

    fn lock(&self) {
        self.write_until(None);
    }

    fn try_lock(&self) -> Option<()> {
        self.try_write()
    }

    unsafe fn unlock(&self, (): ()) {
        self.release_writer();
    }

    fn is_locked(&self) -> bool {
        self.is_held()
    }
}

// SAFETY: this is the ordinary release. The fair order is among those that the scheduler may choose.
unsafe impl lock_api::RawMutexFair for RawMutex {
    unsafe fn unlock_fair(&self, (): ()) {
        self.release_writer();
    }
}

// SAFETY: these succeed only where `lock` would have returned.
unsafe impl lock_api::RawMutexTimed for RawMutex {
    type Duration = Duration;
    type Instant = Instant;

    fn try_lock_for(&self, timeout: Duration) -> Option<()> {
        let deadline = Instant::now().checked_add(timeout);
        self.write_until(deadline).then_some(())
    }

    fn try_lock_until(&self, deadline: Instant) -> Option<()> {
        self.write_until(Some(deadline)).then_some(())
    }
}

/// Tells a reentrant lock which thread calls it.
pub struct ThreadIds;

// SAFETY: the threads of a schedule have different numbers.
unsafe impl lock_api::GetThreadId for ThreadIds {
    const INIT: Self = Self;

    fn nonzero_thread_id(&self) -> NonZeroUsize {
        NonZeroUsize::MIN.saturating_add(number_thread())
    }
}

/// Like that of `parking_lot`, it notifies in order of arrival, and never wakes spuriously.
pub struct RawCondvar {
    /// For each waiting thread, whether it is notified.
    queue: parking_lot::Mutex<VecDeque<Arc<AtomicBool>>>,
    waiters: Waiters,
}

impl RawCondvar {
    /// Returns whether the wait has timed out.
    fn sleep(&self, mutex: &RawMutex, deadline: Option<Instant>) -> bool {
        // A thread that notifies without the mutex can come between the caller's check and its wait.
        switch();
        let is_notified = Arc::new(AtomicBool::new(false));
        self.queue.lock().push_back(is_notified.clone());
        mutex.release_writer();

        let timed_out = !self.waiters.wait(deadline, || is_notified.load(Relaxed));
        let is_other = |waiting: &Arc<AtomicBool>| !Arc::ptr_eq(waiting, &is_notified);
        self.queue.lock().retain(is_other);
        mutex.write_until(None);
        timed_out
    }

    fn notify(&self, most: usize) -> usize {
        switch();
        let mut queue = self.queue.lock();
        let count = most.min(queue.len());
        for is_notified in queue.drain(..count) {
            is_notified.store(true, Relaxed);
        }
        self.waiters.wake();
        count
    }
}

// SAFETY: `sleep` joins the queue before it releases the mutex, and returns with the mutex held.
unsafe impl lock_api::RawCondvar for RawCondvar {
    const INIT: Self = Self {
        queue: parking_lot::Mutex::new(VecDeque::new()),
        waiters: Waiters::new(),
    };
    type RawMutex = RawMutex;

    unsafe fn wait(&self, mutex: &RawMutex, (): &mut ()) {
        self.sleep(mutex, None);
    }

    fn notify_one(&self) -> bool {
        self.notify(1) == 1
    }

    fn notify_all(&self) -> usize {
        self.notify(usize::MAX)
    }
}

// SAFETY: as for `wait`.
unsafe impl lock_api::RawCondvarTimed for RawCondvar {
    fn checked_duration_to_instant(timeout: &Duration) -> Option<Instant> {
        Instant::now().checked_add(*timeout)
    }

    unsafe fn wait_until(&self, mutex: &RawMutex, (): &mut (), deadline: &Instant) -> bool {
        self.sleep(mutex, Some(*deadline))
    }
}

/// Like `std::thread_local`, with a value for each of shuttle's threads.
macro_rules! per_thread {
    ($($(#[$attribute:meta])* static $name:ident: $type:ty = $first:expr);+ $(;)?) => {$(
        $(#[$attribute])*
        static $name: $crate::sync::LocalKey<$type> = {
            shuttle::thread_local!(static KEY: $type = $first);
            $crate::sync::LocalKey(&KEY)
        };
    )+};
}
pub(crate) use per_thread as thread_local;

/// Adds the methods for cells that `std` has, and shuttle lacks.
pub(crate) struct LocalKey<T: 'static>(pub(crate) &'static thread::LocalKey<T>);

impl<T> LocalKey<T> {
    pub(crate) fn with<R>(&self, work: impl FnOnce(&T) -> R) -> R {
        self.0.with(work)
    }
}

impl<T: Copy> LocalKey<Cell<T>> {
    pub(crate) fn get(&self) -> T {
        self.with(Cell::get)
    }

    pub(crate) fn set(&self, value: T) {
        self.replace(value);
    }

    pub(crate) fn replace(&self, value: T) -> T {
        self.with(|cell| cell.replace(value))
    }
}

impl<T> LocalKey<RefCell<T>> {
    pub(crate) fn with_borrow<R>(&self, work: impl FnOnce(&T) -> R) -> R {
        self.with(|cell| work(&cell.borrow()))
    }

    pub(crate) fn with_borrow_mut<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        self.with(|cell| work(&mut cell.borrow_mut()))
    }
}
