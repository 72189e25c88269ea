//! Threads, their waits, and clocks.

use std::ffi::{c_int, c_long, c_void};
use std::time::Duration;

use libc::{clockid_t, pthread_attr_t, pthread_t, timespec};

use super::process::fill_at_random;
use super::{duration_of, replace, returned};
use crate::scheduler::{self, Signal};
use crate::sockets::Outcome;
use crate::{call, fairness, now, shown_now};

/// What the monotonic clock shows at the start. Programs subtract from it.
const UPTIME_AT_START: Duration = Duration::from_secs(1_000_000);

replace! {
    fn pthread_create(
        handle: *mut pthread_t,
        attributes: *const pthread_attr_t,
        start: extern "C" fn(*mut c_void) -> *mut c_void,
        argument: *mut c_void,
    ) -> c_int {
        let work = move || {
            start(argument);
        };
        let created = call(|kernel| kernel.spawn(kernel.current_process(), work));
        // SAFETY: the caller passes a place for the handle.
        unsafe { handle.write(created) };
        0
    }

    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
        let thread = call(|kernel| kernel.handles[&handle]);
        if !call(|kernel| kernel.has_ended(thread)) {
            scheduler::wait(Signal::End(thread), None);
        }
        0
    }

    fn sched_yield() -> c_int {
        scheduler::offer_turn();
        0
    }

    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        let shown = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
                call(|kernel| kernel.machine_of(kernel.current_process()).wall_clock())
            }
            libc::CLOCK_MONOTONIC_RAW => UPTIME_AT_START + shown_now(),
            _ => UPTIME_AT_START + now() + fairness::clock_error(),
        };
        let shown = timespec {
            tv_sec: shown.as_secs().cast_signed(),
            tv_nsec: shown.subsec_nanos().into(),
        };
        // SAFETY: the caller passes a place for the time.
        unsafe { time.write(shown) };
        0
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        // SAFETY: the caller passes a time.
        let time = unsafe { &*time };
        scheduler::wait(Signal::None, Some(deadline_of(time, false)));
        0
    }

    fn clock_nanosleep(
        clock: clockid_t,
        flags: c_int,
        time: *const timespec,
        left: *mut timespec,
    ) -> c_int {
        assert_eq!(clock, libc::CLOCK_MONOTONIC, "sleeps use the monotonic clock");
        // SAFETY: the caller passes a time.
        let time = unsafe { &*time };
        let is_absolute = flags & libc::TIMER_ABSTIME != 0;
        scheduler::wait(Signal::None, Some(deadline_of(time, is_absolute)));
        0
    }

    fn syscall(
        number: c_long,
        first: usize,
        second: usize,
        third: usize,
        fourth: usize,
        fifth: usize,
        sixth: usize,
    ) -> c_long
    where (matches!(number, libc::SYS_futex | libc::SYS_getrandom | libc::SYS_io_uring_setup)) {
        if number == libc::SYS_io_uring_setup {
            // Its writes would end in real time.
            returned(Err(libc::ENOSYS))
        } else if number == libc::SYS_getrandom {
            // SAFETY: the arguments are a buffer and its length.
            unsafe { fill_at_random(first as *mut u8, second) as c_long }
        } else {
            // SAFETY: the arguments are those of `futex`.
            returned(unsafe { futex(first, second as c_int, third as u32, fourth as _) })
        }
    }
}

/// The simulated time at which a wait ends. An absolute time is one of the monotonic clock.
fn deadline_of(time: &timespec, is_absolute: bool) -> Duration {
    if is_absolute {
        duration_of(time).saturating_sub(UPTIME_AT_START)
    } else {
        now().saturating_add(duration_of(time))
    }
}

/// # Safety
/// For a wait, `address` must be that of a `u32`, and `timeout` must be null or valid.
unsafe fn futex(
    address: usize,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> Outcome<c_long> {
    let operation = operation & !libc::FUTEX_PRIVATE_FLAG;
    if operation == libc::FUTEX_WAKE {
        let woken = call(|kernel| kernel.signal(Signal::Futex(address), value as usize));
        if woken > 0 {
            scheduler::offer_turn();
        }
        return Ok(woken as c_long);
    }

    let is_absolute = match operation {
        libc::FUTEX_WAIT => false,
        libc::FUTEX_WAIT_BITSET => true,
        _ => panic!("the futex operation {operation} is not simulated"),
    };
    // SAFETY: the caller vouches for the address, and no other thread runs.
    let current = unsafe { (address as *const u32).read_volatile() };
    if current != value {
        return Err(libc::EAGAIN);
    }
    // SAFETY: the caller vouches for the timeout.
    let timeout = unsafe { timeout.as_ref() };
    let deadline = timeout.map(|time| deadline_of(time, is_absolute));
    if scheduler::wait(Signal::Futex(address), deadline) {
        Ok(0)
    } else {
        Err(libc::ETIMEDOUT)
    }
}
