//! A lock sharded by thread, for data that many threads read and few change.
//!
//! Frequent operations lock only their thread's lane, so threads do not share cache lines. Global
//! operations lock all lanes in order, which is as exclusive as a single lock.

use std::sync::Arc;

use crate::sync::{Mutex, MutexGuard, number_thread, shards, thread_local};

/// More than the concurrent readers on most machines. Threads that share a lane merely contend for
/// its lock.
const LANES: usize = shards(16);

/// One lane, aligned to two cache lines because processors fetch them in pairs.
#[repr(align(128))]
pub struct Lane<T>(Mutex<T>);

impl<T> Lane<T> {
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock()
    }
}

pub struct Lanes<T>([Arc<Lane<T>>; LANES]);

fn my_number() -> usize {
    thread_local!(static MINE: usize = number_thread() % LANES);
    MINE.with(|number| *number)
}

impl<T> Lanes<T> {
    /// Initializes each lane with `make`.
    pub fn new(make: impl Fn() -> T) -> Self {
        Self(std::array::from_fn(|_| Arc::new(Lane(Mutex::new(make())))))
    }

    /// The lane of this thread.
    pub fn mine(&self) -> &Arc<Lane<T>> {
        &self.0[my_number()]
    }

    pub fn lock_all(&self) -> AllLanes<'_, T> {
        AllLanes {
            lanes: self,
            guards: std::array::from_fn(|number| self.0[number].lock()),
        }
    }
}

/// Holds the locks of all lanes.
pub struct AllLanes<'a, T> {
    lanes: &'a Lanes<T>,
    guards: [MutexGuard<'a, T>; LANES],
}

impl<'a, T> AllLanes<'a, T> {
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.guards.iter().map(|guard| &**guard)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.guards.iter_mut().map(|guard| &mut **guard)
    }

    /// This thread's lane and its value.
    pub fn mine(&mut self) -> (&'a Arc<Lane<T>>, &mut T) {
        let number = my_number();
        (&self.lanes.0[number], &mut *self.guards[number])
    }
}
