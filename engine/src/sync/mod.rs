//! The locks, atomics and threads that the engine uses.
//!
//! These are the types of `parking_lot` and `std`, under their own names. Only the feature `shuttle`
//! replaces them, with types whose every operation lets a test choose the next thread. See
//! `docs/internals/threads.md`.

#[cfg(feature = "shuttle")]
mod scheduled;

#[cfg(not(feature = "shuttle"))]
pub(crate) use ordinary::*;
#[cfg(feature = "shuttle")]
pub use scheduled::*;

#[cfg(not(feature = "shuttle"))]
mod ordinary {
    pub(crate) use std::sync::{atomic, mpsc};
    pub(crate) use std::{thread, thread_local};

    pub(crate) use parking_lot::{
        ArcMutexGuard, Condvar, Mutex, MutexGuard, RawMutex, RecursiveRwLock, ReentrantMutex,
        RwLock, WaitTimeoutResult,
    };

    /// The number of parts of a sharded lock that should have `wanted` parts.
    pub(crate) const fn shards(wanted: usize) -> usize {
        wanted
    }

    /// A number for the calling thread, which asks once. Threads get consecutive numbers.
    pub(crate) fn number_thread() -> usize {
        static NEXT: atomic::AtomicUsize = atomic::AtomicUsize::new(0);
        NEXT.fetch_add(1, atomic::Ordering::Relaxed)
    }
}
