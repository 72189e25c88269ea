//! What a client knows about elections.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;
use tokio::time::Instant;

/// What a client knows about elections. Its slow calls share each look at the cluster.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    /// The newest term that is known to have a leader.
    term: AtomicU64,
    /// For each address: when the last look ended, and the term of the leader that has replaced the
    /// node.
    pub(super) looks: Mutex<HashMap<String, (Instant, Option<u64>)>>,
}

impl Elections {
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    pub fn note_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::Relaxed);
    }
}
