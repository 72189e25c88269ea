//! The newest election that a client knows of.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;

/// A term that has a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Elected {
    pub term: u64,
    /// When the client first heard of it.
    pub heard_at: Instant,
}

/// The term of the leader that the client has last believed. Calls can wait for a later one.
#[derive(Debug)]
pub(crate) struct Elections {
    /// Every attempt reads the term, so it has a copy that needs no lock.
    term: AtomicU64,
    newest: watch::Sender<Elected>,
}

impl Default for Elections {
    fn default() -> Elections {
        let none = Elected {
            term: 0,
            heard_at: Instant::now(),
        };
        Elections {
            term: AtomicU64::new(none.term),
            newest: watch::Sender::new(none),
        }
    }
}

impl Elections {
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Records the term of a leader that the routing believes. Returns whether that is news.
    ///
    /// The term may be lower than before, because a rival promotion can win with a lower term.
    pub fn note_term(&self, term: u64) -> bool {
        self.newest.send_if_modified(|newest| {
            if term == newest.term {
                return false;
            }
            let heard_at = Instant::now();
            *newest = Elected { term, heard_at };
            self.term.store(term, Ordering::Relaxed);
            true
        })
    }

    /// Waits until the client hears of a leader in a later term than `term`. It asks no node.
    pub async fn later_than(&self, term: u64) -> Elected {
        let mut changes = self.newest.subscribe();
        let later = changes.wait_for(|newest| newest.term > term).await;
        *later.expect("the sender outlives this call")
    }
}
