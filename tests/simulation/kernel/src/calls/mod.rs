//! The functions of the C library that a simulated thread must not reach.
//!
//! Each has the contract of its manual page, as far as the standard library, tokio and their
//! dependencies rely on it. The callers guarantee what that page demands of pointers. Variadic
//! functions are declared with their longest list of arguments, which Linux passes in the same
//! registers on x86-64 and on AArch64.
//!
//! If the product begins to use another function that tells it something of the real machine,
//! `--twice` reports differing traces, and the function belongs here.

mod descriptors;
mod process;
mod threads;

use std::ffi::c_int;
use std::time::Duration;

use super::sockets::Outcome;

/// Defines functions of the C library. A fiber runs the body if the condition holds. Every other
/// call goes to the real function.
macro_rules! replace {
    ($(
        $(#[$attribute:meta])*
        fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty
        $(where ($condition:expr))? $body:block
    )*) => {$(
        $(#[$attribute])*
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            use std::sync::atomic::{AtomicPtr, Ordering};
            static REAL: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());

            if $crate::fiber::is_fiber() $(&& $condition)? {
                #[allow(unreachable_code, reason = "`execvp` does not return")]
                return $body;
            }
            let mut real = REAL.load(Ordering::Relaxed);
            if real.is_null() {
                let name = concat!(stringify!($name), "\0");
                // SAFETY: the name ends with a zero.
                real = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
                assert!(!real.is_null(), "the C library has no {name}");
                REAL.store(real, Ordering::Relaxed);
            }
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            // SAFETY: the real function has this signature, and gets the caller's arguments.
            unsafe { std::mem::transmute::<*mut std::ffi::c_void, Function>(real)($($argument),*) }
        }
    )*};
}
use replace;

/// The value for a C caller: an error becomes -1, and is stored in `errno`.
fn returned<T: From<i8>>(outcome: Outcome<T>) -> T {
    outcome.unwrap_or_else(|errno: c_int| {
        // SAFETY: each thread has an `errno`.
        unsafe { *libc::__errno_location() = errno };
        T::from(-1)
    })
}

fn duration_of(time: &libc::timespec) -> Duration {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanos)
}
