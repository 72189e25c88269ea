//! What this node leads, and so which nodes get its pulses.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::lead::{Lead, LeadList};
use super::origin::Origin;
use super::send;

/// The sender's thread is the only subscriber of the list. A lead starts it if it does not run.
pub(crate) struct Leads {
    origin: Arc<Origin>,
    last_number: Mutex<u64>,
    list: watch::Sender<LeadList>,
}

impl Leads {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            origin: Arc::new(origin),
            last_number: Mutex::new(0),
            list: watch::Sender::new(LeadList::new()),
        }
    }

    /// Sends pulses to the voters of `lead`, until a while after the guard is dropped.
    pub(crate) fn begin(&self, lead: Lead) -> LeadGuard {
        let mut number = self.last_number.lock();
        *number += 1;
        let _no_end = self.origin.thread_change.lock();
        if self.list.receiver_count() == 0 {
            send::start_thread(Arc::clone(&self.origin), self.list.subscribe());
        }
        self.list.send_modify(|list| {
            list.insert(*number, Arc::new(lead));
        });
        LeadGuard {
            number: *number,
            list: self.list.clone(),
        }
    }
}

/// Ends a lead when dropped.
pub(crate) struct LeadGuard {
    number: u64,
    list: watch::Sender<LeadList>,
}

impl Drop for LeadGuard {
    fn drop(&mut self) {
        self.list.send_modify(|list| {
            list.remove(&self.number);
        });
    }
}
