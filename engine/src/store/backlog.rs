//! Patches that wait for a page of the data file.
//!
//! Random puts into a large database change a new page each time. As whole versions, these pages
//! would fill the memory after a few thousand puts, and each put would cost a checkpoint one page.
//! So once versions take a quarter of their limit, a small change to a page that is only in the file
//! joins that page's *backlog*. A follower that knows the page's checksum does not even read it.
//! The checkpoint writes it once for all its patches, and `rebuild` puts it together for a reader.
//!
//! A backlog holds every change of its page since the finished checkpoint, up to the page's first
//! whole version. When it grows to most of a page, the next change makes such a version.

use std::sync::Arc;

use calamus_disk::ids::TxnId;

use crate::store::patch::Patch;
use crate::tree::page::{PAGE_BYTES, Page};

/// A longer backlog would save too little memory.
const MAX_BACKLOG_BYTES: usize = PAGE_BYTES / 4 * 3;
/// The memory of an empty backlog with its place in the version table, roughly.
const BACKLOG_OVERHEAD_BYTES: usize = 384;
/// The same for an entry: its place in the list, and what the allocator rounds up.
const ENTRY_OVERHEAD_BYTES: usize = 80;

/// What one batch has changed in the page.
#[derive(Clone)]
pub(crate) struct Entry {
    /// The batch's last transaction.
    pub(crate) txn_id: TxnId,
    /// The checksum of the page after the patch.
    pub(crate) checksum: u64,
    pub(crate) patch: Patch,
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.patch.len()
    }
}

/// The patches of one page.
#[derive(Clone, Default)]
pub(crate) struct Backlog {
    /// Ascending by txn id.
    entries: Vec<Entry>,
    entry_bytes: usize,
    /// Another node's copy, which stands in for a damaged page of the file.
    pub(crate) substitute: Option<Arc<Page>>,
}

impl Backlog {
    /// The memory that it takes.
    pub(super) fn bytes(&self) -> usize {
        BACKLOG_OVERHEAD_BYTES + self.entry_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.entry_bytes >= MAX_BACKLOG_BYTES
    }

    /// # Panics
    /// If the entry is not the newest.
    pub(super) fn push(&mut self, entry: Entry) {
        let last = self.entries.last().map(|last| last.txn_id);
        assert!(last < Some(entry.txn_id), "a backlog ascends");
        self.entry_bytes += entry.bytes();
        self.entries.push(entry);
    }

    /// Drops the entries whose txn id is `gone`.
    pub(super) fn drop_if(&mut self, gone: impl Fn(TxnId) -> bool) {
        if self.entries.first().is_some_and(|first| gone(first.txn_id)) {
            // It may lack the patches that go.
            self.substitute = None;
        }
        self.entries.retain(|entry| !gone(entry.txn_id));
        self.entries.shrink_to(2 * self.entries.len());
        self.entry_bytes = self.entries.iter().map(Entry::bytes).sum();
    }

    /// The checksum of the page at `snapshot`; `None` if that sees none of the patches.
    pub(super) fn checksum_at(&self, snapshot: TxnId) -> Option<u64> {
        let newest = self.entries.iter().rfind(|entry| entry.txn_id <= snapshot);
        newest.map(|entry| entry.checksum)
    }

    /// Writes the patches up to `snapshot` into `page`.
    pub(super) fn apply_to(&self, page: &mut Page, snapshot: TxnId) {
        for entry in &self.entries {
            if entry.txn_id <= snapshot {
                entry.patch.apply_to(page);
            }
        }
    }

    /// Starts to load the patches into the CPU cache.
    pub(super) fn prefetch(&self) {
        for entry in &self.entries {
            entry.patch.prefetch();
        }
    }
}

/// A page as one snapshot sees it: the file's bytes, and the first patches of its backlog.
pub(crate) struct Deferred {
    pub(crate) backlog: Arc<Backlog>,
    pub(super) snapshot: TxnId,
    /// The checksum that the result must have.
    pub(crate) checksum: u64,
}
