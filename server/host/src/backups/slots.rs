//! Limits the threads that all named databases of a node occupy at one backup target.
//!
//! A thread that waits for a hung target cannot be ended. So each target has slots of its own.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// What a slot is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Work {
    /// A scheduled backup, with its test and expiry.
    Scheduled,
    /// A backup that a client has asked for, which may be a continuous one.
    Requested,
    Listing,
}

impl Work {
    /// How many of these may run at once.
    pub fn limit(self) -> usize {
        match self {
            Work::Scheduled => 4,
            Work::Requested => 64,
            Work::Listing => 8,
        }
    }
}

/// The slots of one node.
#[derive(Default)]
pub struct Slots(Mutex<HashMap<(Work, String), Arc<Semaphore>>>);

impl Slots {
    /// The slots for this work at a configured target.
    pub fn of(&self, work: Work, target: &str) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(work.limit()));
        let key = (work, target.to_owned());
        self.0.lock().entry(key).or_insert_with(new).clone()
    }
}
