//! A held lock that can go straight to the thread that has waited longest.
//!
//! A plain release lets the same thread take the lock again before a waiting one has woken up. That
//! is faster, but a thread that does so in a loop keeps the others out.

use std::ops::{Deref, DerefMut};

use crate::sync::MutexGuard;

pub(super) struct Turn<'a, T> {
    /// `Some` until the turn is dropped.
    guard: Option<MutexGuard<'a, T>>,
    hands_over: bool,
}

impl<'a, T> Turn<'a, T> {
    pub(super) fn new(guard: MutexGuard<'a, T>) -> Self {
        Turn {
            guard: Some(guard),
            hands_over: false,
        }
    }

    /// When this turn ends, a waiting thread gets the lock.
    pub(super) fn hand_over_at_end(&mut self) {
        self.hands_over = true;
    }
}

impl<T> Drop for Turn<'_, T> {
    fn drop(&mut self) {
        if self.hands_over
            && let Some(guard) = self.guard.take()
        {
            MutexGuard::unlock_fair(guard);
        }
    }
}

impl<T> Deref for Turn<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.guard.as_ref().expect("the lock is held")
    }
}

impl<T> DerefMut for Turn<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.guard.as_mut().expect("the lock is held")
    }
}
