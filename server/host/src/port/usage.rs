//! The counters of what one client holds. `limits` judges them.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use calamus_memory::Client;

/// The unread HTTP pages of one address. A browser asks for about twenty at once.
const PAGES: usize = 64;

/// What one client holds.
#[derive(Default)]
pub struct Usage {
    pub(super) connections: AtomicUsize,
    pub(super) calls: AtomicUsize,
    pub(super) streams: AtomicUsize,
    pub(super) waits_for_election: AtomicUsize,
    pub(super) request_bytes: AtomicUsize,
    /// Set by the first call.
    pub(super) memory: OnceLock<Arc<Client>>,
    pages: AtomicUsize,
}

impl Usage {
    /// Whether anything but the table refers to it. Unread answers outlive their calls.
    pub(super) fn is_in_use(self: &Arc<Self>) -> bool {
        if Arc::strong_count(self) > 1 {
            return true;
        }
        self.memory
            .get()
            .is_some_and(|client| Arc::strong_count(client) > 1)
    }

    /// Counts a request for an HTTP page; `None` if this address has too many unread.
    pub fn begin_page(self: &Arc<Self>) -> Option<PageTicket> {
        let before = self.pages.fetch_add(1, Relaxed);
        let ticket = PageTicket(self.clone());
        (before < PAGES).then_some(ticket)
    }
}

/// One page's share of its address's usage.
pub struct PageTicket(Arc<Usage>);

impl PageTicket {
    /// Counts the page until the transport drops its content.
    pub fn send(self, message: Bytes) -> Bytes {
        Bytes::from_owner(Unsent {
            message,
            _held: self,
        })
    }
}

impl Drop for PageTicket {
    fn drop(&mut self) {
        self.0.pages.fetch_sub(1, Relaxed);
    }
}

struct Unsent {
    message: Bytes,
    _held: PageTicket,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}
