//! How far each watcher has come, for the metrics.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use slab::Slab;

#[derive(Default)]
pub struct Positions(Mutex<Slab<Arc<AtomicU64>>>);

impl Positions {
    /// Adds a watcher, which has no lag until it has a position.
    pub fn register(self: &Arc<Self>) -> Passed {
        let txn_id = Arc::new(AtomicU64::new(u64::MAX));
        let key = self.0.lock().insert(txn_id.clone());
        Passed {
            key,
            txn_id,
            all: self.clone(),
        }
    }

    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub fn oldest(&self) -> Option<u64> {
        self.0
            .lock()
            .iter()
            .map(|(_, txn_id)| txn_id.load(Relaxed))
            .min()
    }
}

/// The last transaction that one watcher has sent or skipped. Dropping it removes the watcher.
pub struct Passed {
    key: usize,
    txn_id: Arc<AtomicU64>,
    all: Arc<Positions>,
}

impl Passed {
    pub fn set(&self, txn_id: u64) {
        self.txn_id.store(txn_id, Relaxed);
    }
}

impl Drop for Passed {
    fn drop(&mut self) {
        self.all.0.lock().remove(self.key);
    }
}
