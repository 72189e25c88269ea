//! A clock that moves only when a test moves it. So a schedule can be repeated, and no timeout hides
//! a lost wake-up.

#![expect(unsafe_code, reason = "it replaces a function of the C library")]

use std::cell::Cell;
use std::time::Duration;

thread_local! {
    /// The time of the schedule that runs on this real thread, if any.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Gives the calling real thread this clock, or sets it back.
pub fn reset() {
    NOW.set(Some(Duration::from_secs(1_000_000)));
}

/// Advances the clock, and ends the waits that have timed out.
pub fn advance(time: Duration) {
    let now = NOW.get().expect("a schedule is running");
    NOW.set(Some(now + time));
    calamus_engine::sync::notice_time();
}

/// The linker takes this function instead of the C library's, so `Instant` and `SystemTime` call it.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> i32 {
    let Some(now) = NOW.get() else {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as i32;
    };
    let now = libc::timespec {
        tv_sec: now.as_secs() as i64,
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: the caller promises that.
    unsafe { time.write(now) };
    0
}
