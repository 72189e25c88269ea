//! A batch: the transactions that are merged into one frame, executed one after the other.
//!
//! Going back within a batch: to where the open transaction began, or to a savepoint in it.
//!
//! Both are a [`Mark`]. What pages were is kept in an undo log, of which a mark is a length: going back puts back, from the
//! newest on, what was noted behind it. A page is noted once between two marks, by a count of its `Arc`; the copy is made
//! when it is written to next. So a mark costs what the table of open trees and the allocator's summaries take, and each
//! page that is touched behind it costs one copy, which counts towards the batch's memory until the transaction ends.
//!
//! What is gone back over leaves no trace: pages, page numbers, the allocator, trees, names, operations and where their
//! values stand are what they would be had it never been done, and the record comes out the same, byte for byte. Only the
//! count of tree mutations goes on: it says what was executed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use calamus_disk::ids::{Digest, PageNumber, Timeline, TxnId};
use parking_lot::ArcMutexGuard;

use super::error::BatchError;
use super::operations::{InTree, Pending, PendingValue};
use super::pages::{BatchPages, PagesMark};
use super::trees::{OpenTrees, TreeNames};
use crate::journal::frame::MAX_PAYLOAD_BYTES;
use crate::space::Footprint;
use crate::store::Store;
use crate::store::record::RECORD_HEADER_BYTES;
use crate::tree::btree::{PageRef, PageSource, ReadError};
use crate::tree::page::PAGE_BYTES;
use crate::tree::page::superblock::Superblock;

/// How much larger than its record the changed pages of a batch may be in memory. The record of a page that changed in a
/// few bytes is a hundredth of the page; what is between is a matter of memory, not of the journal.
pub const PAGES_PER_RECORD: usize = 4;

/// An open batch. Only one is open at a time; dropping it drops what it did.
///
/// Each transaction runs between [`Self::begin_txn`] and [`Self::commit_txn`] or [`Self::rollback_txn`].
pub struct Batch {
    pub(super) store: Arc<Store>,
    pub(super) pages: BatchPages,
    pub(super) trees: OpenTrees,
    pub(super) superblock: Superblock,
    pub(super) digest: Digest,
    pub(super) builds_on: TxnId,
    pub(super) last_txn: TxnId,
    pub(super) operations: Vec<Pending>,
    pub(super) names: TreeNames,
    pub(super) in_tree: InTree,
    /// The operations that took their value into themselves since the open transaction began, oldest first.
    pub(super) kept: Vec<usize>,
    pub(super) operation_bytes: usize,
    pub(super) record_limit: usize,
    pub(super) open: Option<OpenTxn>,
    /// Who has the batch may only use the open transaction, and not end it.
    pub(super) lent: bool,
    /// The method that tried to, since it was lent.
    pub(super) misused: Option<&'static str>,
    /// Last, so that it is released last.
    pub(super) exclusive: ArcMutexGuard<parking_lot::RawMutex, ()>,
}

impl Batch {
    /// Opens a batch on the newest staged state; waits while another is open.
    pub(crate) fn begin(store: Arc<Store>) -> Result<Self, BatchError> {
        let exclusive = store.batch_lock.lock_arc();
        let (builds_on, superblock, digest) = store.head.lock().newest();
        let allocator = store.newest_allocator()?;
        let pages = BatchPages::new(store.clone(), builds_on, allocator, superblock.page_count);
        let trees = OpenTrees::new(superblock.trees);
        let mut batch = Self {
            store,
            pages,
            trees,
            superblock,
            digest,
            builds_on,
            last_txn: builds_on,
            operations: Vec::new(),
            names: TreeNames::default(),
            in_tree: InTree::default(),
            kept: Vec::new(),
            operation_bytes: 0,
            record_limit: 0,
            open: None,
            lent: false,
            misused: None,
            exclusive,
        };
        batch.limit_record(MAX_PAYLOAD_BYTES);
        Ok(batch)
    }

    /// Lets the record begin another timeline. Whoever has the state that this batch builds on takes it for void: only the
    /// directory in which it is made may have it applied.
    pub(crate) fn begin_timeline(&mut self, timeline: Timeline) {
        self.superblock.timeline = timeline;
    }

    /// Sets the most that the record may take, in bytes; no frame has more than 16 MiB, or than a segment of the journal
    /// holds. [`Self::seal`] keeps to it. The pages that the batch changes may take [`PAGES_PER_RECORD`] times as much in
    /// memory: an operation that needs more fails with [`BatchError::TooManyPages`].
    pub fn limit_record(&mut self, bytes: usize) {
        let bytes = bytes.min(MAX_PAYLOAD_BYTES);
        self.record_limit = bytes.min(self.store.journal.max_payload_bytes());
        self.pages.limit_memory(PAGES_PER_RECORD * bytes);
    }

    /// The most that the record may take, in bytes.
    #[must_use]
    pub fn record_limit(&self) -> usize {
        self.record_limit
    }

    /// The newest staged transaction that this batch sees of those before it.
    #[must_use]
    pub fn builds_on(&self) -> TxnId {
        self.builds_on
    }

    /// The timeline of the state that this batch builds on.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.superblock.timeline
    }

    /// How many transactions have changed something.
    #[must_use]
    pub fn txns(&self) -> u64 {
        self.last_txn.0 - self.builds_on.0
    }

    /// Whether no transaction has changed anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last_txn == self.builds_on
    }

    /// Fails if the record may come out larger than its limit, by [`Self::record_bytes_bound`].
    pub fn check_record_bound(&self) -> Result<(), BatchError> {
        let (bytes, limit) = (self.record_bytes_bound(), self.record_limit);
        if bytes > limit { Err(BatchError::TooLarge { bytes, limit }) } else { Ok(()) }
    }

    /// What the pages that the batch changed take in memory, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.pages.memory_bytes()
    }

    /// How many pages the batch frees so far. Ending it takes a millisecond for some thousands of them.
    #[must_use]
    pub fn pages_freed(&self) -> u64 {
        self.pages.copies.freed.pages()
    }

    /// An upper bound of the record's size, in bytes. It counts each changed page as a whole one: where many pages
    /// changed a little, the record is far smaller, as [`Self::seal`] finds out.
    #[must_use]
    pub fn record_bytes_bound(&self) -> usize {
        // The superblock, and the branches above the tree of trees' leaves.
        const AT_THE_END: usize = 8 * PAGE_BYTES;
        // A tree that changed gets its new state in place: header, ranges and bytes of that diff.
        const PER_OPEN_TREE: usize = 128;
        RECORD_HEADER_BYTES
            + self.pages.bytes_bound()
            + self.operation_bytes
            + self.trees.count() * PER_OPEN_TREE
            + AT_THE_END
    }

    /// From here on the open transaction is used by others, who may not end it: the methods that would do nothing, and
    /// [`Self::take_back`] tells of it.
    pub(crate) fn lend(&mut self) {
        (self.lent, self.misused) = (true, None);
    }

    /// The end of [`Self::lend`].
    ///
    /// # Errors
    /// [`BatchError::EndedWithin`] if somebody tried to end the transaction. It is open all the same.
    pub(crate) fn take_back(&mut self) -> Result<(), BatchError> {
        self.lent = false;
        self.misused.take().map_or(Ok(()), |method| Err(BatchError::EndedWithin(method)))
    }

    /// Whether the batch is lent; then the method is noted, the first of them.
    fn is_lent(&mut self, method: &'static str) -> bool {
        if self.lent {
            self.misused.get_or_insert(method);
        }
        self.lent
    }

    /// Begins a transaction, and says which id it gets if it changes something.
    ///
    /// # Panics
    /// When one is open.
    pub fn begin_txn(&mut self) -> TxnId {
        if self.is_lent("begin_txn") {
            return self.last_txn.next();
        }
        assert!(self.open.is_none(), "a transaction is open");
        let begin = self.mark(false);
        let pages_in_use = self.pages.in_use();
        self.open = Some(OpenTxn { begin, savepoints: Vec::new(), changed: false, pages_in_use });
        self.last_txn.next()
    }

    /// Ends the transaction; its id if it changed something.
    ///
    /// # Panics
    /// When none is open.
    pub fn commit_txn(&mut self) -> Option<TxnId> {
        if self.is_lent("commit_txn") {
            return None;
        }
        let open = self.open.take().expect("a transaction is open");
        self.pages.forget_marks();
        self.kept.clear();
        if !open.changed {
            return None;
        }
        self.last_txn = self.last_txn.next();
        Some(self.last_txn)
    }

    /// What the open transaction did so far to the space that the database takes.
    ///
    /// # Panics
    /// When none is open.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let open = self.open.as_ref().expect("a transaction is open");
        let done = &self.operations[open.begin.operations..];
        let only_deletes = done.iter().all(|operation| operation.kind.only_frees());
        match open.changed {
            false => Footprint::Nothing,
            true if only_deletes => Footprint::Deletes,
            true if self.pages.in_use() <= open.pages_in_use => Footprint::Keeps,
            true => Footprint::Grows,
        }
    }

    /// Undoes the transaction, and nothing else of the batch.
    ///
    /// # Panics
    /// When none is open.
    pub fn rollback_txn(&mut self) {
        if self.is_lent("rollback_txn") {
            return;
        }
        let open = self.open.take().expect("a transaction is open");
        self.go_back(&open.begin);
        self.pages.forget_marks();
        self.kept.clear();
    }

    /// Remembers where the open transaction stands, so that [`Self::rollback_to`] can undo what it does from here on and
    /// nothing else. Savepoints nest, and go with their transaction.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// database.write(|txn| {
    ///     txn.create_tree("birds")?;
    ///     txn.put("birds", b"heron", b"grey")?;
    ///     let savepoint = txn.savepoint();
    ///     txn.delete("birds", b"heron")?;
    ///     txn.create_tree("fish")?;
    ///     txn.rollback_to(savepoint)?;
    ///     assert!(txn.get("birds", b"heron")?.is_some());
    ///     Ok(())
    /// })?;
    /// assert!(!database.read().trees()?.iter().any(|(name, _)| name == "fish"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    /// When no transaction is open.
    pub fn savepoint(&mut self) -> Savepoint {
        // One count for all batches: so a savepoint of one is none of another.
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let changed = self.open.as_ref().expect("a transaction is open").changed;
        let mark = self.mark(changed);
        let savepoint = Savepoint(NEXT.fetch_add(1, Ordering::Relaxed));
        self.open.as_mut().expect("a transaction is open").savepoints.push((savepoint, mark));
        savepoint
    }

    /// Undoes what the open transaction did since `savepoint`, which stays: it can be gone back to again. Those made
    /// behind it are gone.
    ///
    /// # Errors
    /// [`BatchError::NoSuchSavepoint`] if it was made in another transaction, or behind one that was gone back to. Then
    /// nothing changes.
    ///
    /// # Panics
    /// When no transaction is open.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), BatchError> {
        let mut open = self.open.take().expect("a transaction is open");
        let place = open.savepoints.iter().rposition(|(other, _)| *other == savepoint);
        if let Some(place) = place {
            open.savepoints.truncate(place + 1);
            let mark = &open.savepoints[place].1;
            self.go_back(mark);
            open.changed = mark.changed;
        }
        self.open = Some(open);
        place.map(drop).ok_or(BatchError::NoSuchSavepoint)
    }

    fn mark(&mut self, changed: bool) -> Mark {
        Mark {
            pages: self.pages.mark(),
            trees: self.trees.clone(),
            operations: self.operations.len(),
            kept: self.kept.len(),
            names: self.names.len(),
            operation_bytes: self.operation_bytes,
            changed,
        }
    }

    fn go_back(&mut self, mark: &Mark) {
        self.pages.roll_back_to(&mark.pages);
        self.trees = mark.trees.clone();
        self.in_tree.truncate(&self.operations, mark.operations);
        self.operations.truncate(mark.operations);
        // The tree has the values again that these took into themselves because they were to go from it.
        for place in self.kept.drain(mark.kept..).filter(|place| *place < mark.operations) {
            self.operations[place].value = PendingValue::InTree(None);
            self.in_tree.put_back(&self.operations, place);
        }
        self.names.truncate(mark.names);
        self.operation_bytes = mark.operation_bytes;
    }
}

impl PageSource for Batch {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.pages.page(number)
    }
}

/// A place in an open transaction that it can go back to: see [`Batch::savepoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Savepoint(u64);

/// The state of a batch.
pub(super) struct Mark {
    pages: PagesMark,
    trees: OpenTrees,
    operations: usize,
    /// How many values operations had taken into themselves.
    kept: usize,
    names: usize,
    operation_bytes: usize,
    changed: bool,
}

/// The open transaction.
pub(super) struct OpenTxn {
    begin: Mark,
    /// Those that can be gone back to, oldest first.
    savepoints: Vec<(Savepoint, Mark)>,
    pub(super) changed: bool,
    /// Pages in use when it began.
    pages_in_use: u64,
}
