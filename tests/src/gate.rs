//! A gate that blocks disk operations while it is closed.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::boundary_disk::Hook;

/// The timeout for a thread to reach the gate. It allows for a slow, loaded machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Blocks threads while closed. A new gate is open.
#[derive(Default)]
pub struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    closed: bool,
    /// The number of blocked threads.
    waiting: usize,
}

/// Reopens the gate when dropped, even if a test fails or returns early. Otherwise the blocked
/// threads, and the engine's shutdown, would hang forever.
pub struct Closed<'a>(&'a Gate);

impl Gate {
    /// Closes the gate until the returned guard is dropped.
    #[must_use]
    pub fn close(&self) -> Closed<'_> {
        self.state.lock().closed = true;
        Closed(self)
    }

    fn pass(&self) {
        let mut state = self.state.lock();
        state.waiting += 1;
        self.changed.notify_all();
        while state.closed {
            self.changed.wait(&mut state);
        }
        state.waiting -= 1;
    }

    /// Waits until a thread blocks at the gate.
    ///
    /// # Panics
    /// If no thread arrives within a minute.
    pub fn wait_for_arrival(&self) {
        let end = Instant::now() + LIMIT;
        let mut state = self.state.lock();
        while state.waiting == 0 {
            let waited = self.changed.wait_until(&mut state, end);
            assert!(!waited.timed_out(), "no thread reached the gate");
        }
    }

    /// Returns a hook that passes every sync of a journal segment through the gate.
    #[must_use]
    pub fn at_journal_syncs(self: &Arc<Self>) -> Hook {
        let gate = self.clone();
        Arc::new(move |operation: &'static str, path: &Path| {
            if operation == "sync" && path.extension().is_some_and(|extension| extension == "seg") {
                gate.pass();
            }
        })
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.state.lock().closed = false;
        self.0.changed.notify_all();
    }
}
