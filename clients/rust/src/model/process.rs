//! Tells a forked child from its parent.
//!
//! A child inherits the next sequence of each session. If both sent the same transaction under that
//! number, the cluster would run it once, and report success to both. A child that drops what it
//! has inherited must also leave the parent's session and locks alone.

use rand::SeedableRng;
use rand::rngs::{SmallRng, SysRng};

/// The process that has created a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(u32);

#[cfg(test)]
thread_local! {
    /// Lets a test continue as if it were a forked child.
    pub(crate) static IS_CHILD: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl Process {
    pub fn current() -> Process {
        #[cfg(test)]
        if IS_CHILD.get() {
            return Process(u32::MAX);
        }
        Process(std::process::id())
    }

    pub fn is_current(self) -> bool {
        self == Process::current()
    }
}

/// A generator with a seed from the system. The thread's generator would give all forked children
/// the same numbers.
pub(crate) fn fresh_rng() -> SmallRng {
    SmallRng::try_from_rng(&mut SysRng).expect("the system has random numbers")
}
