//! Keeps a run from depending on addresses in memory, so that a seed repeats in every build.
//!
//! Now and then, a lock of `parking_lot` is handed straight to a waiter. A timer decides when, and
//! the lock's address selects that timer from a table. The timers start when the table is built,
//! and that happens only during a thread's first wait. So each thread begins with a wait during
//! which the clock shows the far future, and no timer is ever due. The scheduler still lets a waiter
//! win the lock by chance.

use std::cell::Cell;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

const LONGER_THAN_ANY_RUN: Duration = Duration::from_secs(100_000_000);

thread_local! {
    static CLOCK_ERROR: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Each simulated thread calls this first.
pub(super) fn disarm_timers() {
    CLOCK_ERROR.set(LONGER_THAN_ANY_RUN);
    Condvar::new().wait_for(&mut Mutex::new(()).lock(), Duration::ZERO);
    CLOCK_ERROR.set(Duration::ZERO);
}

/// How far the calling thread's monotonic clock is ahead.
pub(super) fn clock_error() -> Duration {
    CLOCK_ERROR.get()
}
