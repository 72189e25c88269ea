//! A batch: transactions that run one after the other and share one frame of the journal.
//!
//! # Rollback
//!
//! The start of a transaction and each savepoint are a [`BatchMark`]: positions in the undo logs of
//! the pages and of the open trees. A page is logged at most once between two marks, by cloning its
//! `Arc`; the next write then copies it. A put that keeps the size of its cell logs only that cell,
//! and the first insert into a leaf usually logs only its slots and the new cell. Logged pages and
//! parts count towards the batch's memory until the transaction ends.
//!
//! A rollback leaves no trace: the record is byte for byte the same as if the undone operations had
//! never run. Only the mutation counter is not restored, because it counts executed work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use calamus_disk::ids::{Digest, PageNumber, Timeline, TxnId};

use super::error::BatchError;
use super::operations::{Pending, PendingValue, PutIndex};
use super::pages::{BatchPages, PagesMark};
use super::prefetched::Prefetched;
use super::trees::{OpenTrees, TreeNames, TreesMark};
use crate::journal::MAX_PAYLOAD_BYTES;
use crate::space::Footprint;
use crate::store::Store;
use crate::store::record::RECORD_HEADER_BYTES;
use crate::sync::{ArcMutexGuard, RawMutex};
use crate::tree::btree::{PageRef, PageSource, ReadError};
use crate::tree::page::PAGE_BYTES;
use crate::tree::page::superblock::Superblock;

/// How many times larger than the record limit the changed pages of a batch may be in memory. The
/// diff of a small change is a hundredth of its page, so the record limit alone does not bound
/// memory.
pub const PAGES_PER_RECORD: usize = 4;

/// An open batch of transactions. Only one batch is open at a time, and dropping it discards its
/// changes.
///
/// Each transaction runs between [`Self::begin_txn`] and [`Self::commit_txn`] or
/// [`Self::rollback_txn`].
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
    pub(super) puts: PutIndex,
    pub(super) prefetched: Prefetched,
    /// The operations whose values the open transaction copied out of the tree, oldest first.
    /// Needed for rollback.
    pub(super) kept: Vec<usize>,
    pub(super) operation_bytes: usize,
    pub(super) record_limit: usize,
    pub(super) open: Option<OpenTxn>,
    /// Whether an entry may have another version than the id of its transaction.
    pub(super) has_copies: bool,
    has_skipped_txn_ids: bool,
    /// User code holds the batch, and must not begin or end transactions.
    pub(super) lent: bool,
    /// The first forbidden method that was called while the batch was lent.
    pub(super) misused: Option<&'static str>,
    /// The batch lock. Declared last, so that it is released last.
    pub(super) exclusive: ArcMutexGuard<RawMutex, ()>,
}

impl Batch {
    /// Opens a batch on the newest staged state; waits while another is open.
    pub(crate) fn begin(store: Arc<Store>) -> Result<Box<Self>, BatchError> {
        let exclusive = store.batch_lock.lock_arc();
        let (builds_on, superblock, digest) = store.head.lock().newest();
        let allocator = store.newest_allocator()?;
        let pages = BatchPages::new(store.clone(), builds_on, allocator, superblock.page_count);
        let trees = OpenTrees::new(superblock.trees);
        let mut batch = Box::new(Self {
            store,
            pages,
            trees,
            superblock,
            digest,
            builds_on,
            last_txn: builds_on,
            operations: Vec::new(),
            names: TreeNames::default(),
            puts: PutIndex::default(),
            prefetched: Prefetched::default(),
            kept: Vec::new(),
            operation_bytes: 0,
            record_limit: 0,
            open: None,
            has_copies: false,
            has_skipped_txn_ids: false,
            lent: false,
            misused: None,
            exclusive,
        });
        batch.limit_record(MAX_PAYLOAD_BYTES);
        Ok(batch)
    }

    /// Starts a new timeline with this record. Any other node with the same base state treats the
    /// record as void, so only the directory that creates it may apply it.
    pub(crate) fn begin_timeline(&mut self, timeline: Timeline) {
        self.superblock.timeline = timeline;
    }

    /// Leaves the txn ids up to `last` unused. No transaction may follow in this batch.
    pub(crate) fn skip_txn_ids(&mut self, last: TxnId) {
        assert!(
            self.open.is_none() && !self.is_empty(),
            "ids are skipped after the last transaction"
        );
        self.last_txn = self.last_txn.max(last);
        self.has_skipped_txn_ids = true;
    }

    /// Leaves the txn ids up to `last` unused, if the open transaction commits a change. No
    /// transaction may then follow in this batch.
    ///
    /// # Panics
    /// If no transaction is open.
    #[doc(hidden)]
    pub fn skip_txn_ids_at_commit(&mut self, last: TxnId) {
        let open = self.open.as_mut().expect("a transaction is open");
        open.skips_to = Some(last);
    }

    /// Whether the batch must be sealed before the next transaction.
    #[doc(hidden)]
    #[must_use]
    pub fn has_skipped_txn_ids(&self) -> bool {
        self.has_skipped_txn_ids
    }

    /// Limits the size of the record; [`Self::seal`] enforces the limit. It is capped at 16 MiB and
    /// at the capacity of a journal segment.
    ///
    /// Changed pages may use [`PAGES_PER_RECORD`] times as much memory. An operation that needs
    /// more fails with [`BatchError::TooManyPages`].
    pub fn limit_record(&mut self, bytes: usize) {
        let bytes = bytes.min(MAX_PAYLOAD_BYTES);
        self.record_limit = bytes.min(self.store.journal.max_payload_bytes());
        self.pages.limit_memory(PAGES_PER_RECORD * bytes);
    }

    /// Lowers the limit of the record to `bytes`, and leaves the limit of memory as it is.
    pub fn lower_record_limit(&mut self, bytes: usize) {
        self.record_limit = self.record_limit.min(bytes);
    }

    /// Allocates the lists for so many small transactions, so that they need not grow.
    #[doc(hidden)]
    pub fn reserve(&mut self, txns: usize) {
        /// A layer usually changes a key, and records that in a tree of its own.
        const OPERATIONS_PER_TXN: usize = 2;
        let operations = OPERATIONS_PER_TXN * txns;
        self.operations.reserve(operations);
        self.puts.reserve(&self.operations, operations);
        self.pages.copies.dirty.reserve(txns);
    }

    /// The maximum size of the record, in bytes.
    #[must_use]
    pub fn record_limit(&self) -> usize {
        self.record_limit
    }

    /// The last transaction of the staged state that this batch builds on.
    #[must_use]
    pub fn builds_on(&self) -> TxnId {
        self.builds_on
    }

    /// The size of the database's pages in use, with the changes of this batch so far.
    #[doc(hidden)]
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.pages.in_use() * PAGE_BYTES as u64
    }

    /// The timeline of the state that this batch builds on.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.superblock.timeline
    }

    /// The number of transactions that changed something.
    #[must_use]
    pub fn txns(&self) -> u64 {
        self.last_txn.0 - self.builds_on.0
    }

    /// Whether no transaction has changed anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last_txn == self.builds_on
    }

    /// Fails if [`Self::record_bytes_bound`] exceeds the record limit.
    pub fn check_record_bound(&self) -> Result<(), BatchError> {
        let bytes = self.record_bytes_bound();
        let limit = self.record_limit;
        if bytes > limit {
            Err(BatchError::TooLarge { bytes, limit })
        } else {
            Ok(())
        }
    }

    /// The memory that the changed pages use, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.pages.memory_bytes()
    }

    /// The number of pages freed so far. Sealing takes about a millisecond per few thousand freed
    /// pages.
    #[must_use]
    pub fn pages_freed(&self) -> u64 {
        self.pages.copies.freed.pages()
    }

    /// An upper bound of the record's size, in bytes. It counts each changed page in full, so the
    /// record of many small changes is far smaller.
    #[must_use]
    pub fn record_bytes_bound(&self) -> usize {
        // Sealing changes the superblock and the branches of the tree of trees.
        const AT_THE_END: usize = 8 * PAGE_BYTES;
        // The diff that updates the state of a changed tree in place.
        const PER_OPEN_TREE: usize = 128;
        RECORD_HEADER_BYTES
            + self.pages.bytes_bound()
            + self.operation_bytes
            + self.trees.count() * PER_OPEN_TREE
            + AT_THE_END
    }

    /// Call before handing the batch to user code. Methods that begin or end a transaction then do
    /// nothing, and [`Self::take_back`] reports the attempt.
    pub(crate) fn lend(&mut self) {
        self.lent = true;
        self.misused = None;
    }

    /// Reverts [`Self::lend`].
    ///
    /// # Errors
    /// [`BatchError::EndedWithin`] if user code tried to end the transaction, which is still open.
    pub(crate) fn take_back(&mut self) -> Result<(), BatchError> {
        self.lent = false;
        match self.misused.take() {
            Some(method) => Err(BatchError::EndedWithin(method)),
            None => Ok(()),
        }
    }

    /// Returns whether the batch is lent, and if so records the first misuse.
    fn is_lent(&mut self, method: &'static str) -> bool {
        if self.lent {
            self.misused.get_or_insert(method);
        }
        self.lent
    }

    /// Begins a transaction. Returns the id that it gets if it changes something.
    ///
    /// # Panics
    /// If a transaction is open.
    pub fn begin_txn(&mut self) -> TxnId {
        if self.is_lent("begin_txn") {
            return self.last_txn.next();
        }
        assert!(self.open.is_none(), "a transaction is open");
        let begin = self.mark(false);
        let pages_in_use = self.pages.in_use();
        self.open = Some(OpenTxn {
            begin,
            savepoints: Vec::new(),
            changed: false,
            pages_in_use,
            skips_to: None,
        });
        self.last_txn.next()
    }

    /// Ends the transaction and keeps its changes in the batch. Returns its id if it changed
    /// something.
    ///
    /// # Panics
    /// If no transaction is open.
    pub fn commit_txn(&mut self) -> Option<TxnId> {
        if self.is_lent("commit_txn") {
            return None;
        }
        let open = self.open.take().expect("a transaction is open");
        self.pages.forget_marks();
        self.trees.forget_marks();
        self.kept.clear();
        if !open.changed {
            return None;
        }
        let txn_id = self.last_txn.next();
        self.last_txn = txn_id;
        if let Some(last) = open.skips_to {
            self.skip_txn_ids(last);
        }
        Some(txn_id)
    }

    /// What the open transaction has done, and not undone.
    pub(super) fn operations_of_txn(&self) -> &[Pending] {
        let open = self.open.as_ref().expect("a transaction is open");
        &self.operations[open.begin.operations..]
    }

    /// The effect of the open transaction on the size of the database.
    ///
    /// # Panics
    /// If no transaction is open.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let open = self.open.as_ref().expect("a transaction is open");
        let done = self.operations_of_txn();
        let only_deletes = done.iter().all(|operation| operation.kind.only_frees());
        if !open.changed {
            Footprint::Nothing
        } else if only_deletes {
            Footprint::Deletes
        } else if self.pages.in_use() <= open.pages_in_use {
            Footprint::Keeps
        } else {
            Footprint::Grows
        }
    }

    /// Rolls the open transaction back. Earlier transactions of the batch are unaffected.
    ///
    /// # Panics
    /// If no transaction is open.
    pub fn rollback_txn(&mut self) {
        if self.is_lent("rollback_txn") {
            return;
        }
        let open = self.open.take().expect("a transaction is open");
        self.restore(&open.begin);
        self.pages.forget_marks();
        self.trees.forget_marks();
        self.kept.clear();
    }

    /// Creates a savepoint for [`Self::rollback_to`]. Savepoints nest, and end with their
    /// transaction.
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
    /// assert!(database.read().tree_info("fish")?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    /// If no transaction is open.
    pub fn savepoint(&mut self) -> Savepoint {
        // A global counter, so that one batch never accepts a savepoint of another.
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let changed = self.open.as_ref().expect("a transaction is open").changed;
        let mark = self.mark(changed);
        let savepoint = Savepoint(NEXT.fetch_add(1, Ordering::Relaxed));
        let open = self.open.as_mut().expect("a transaction is open");
        open.savepoints.push((savepoint, mark));
        savepoint
    }

    /// Undoes the changes since `savepoint`. The savepoint stays valid, and later savepoints are
    /// discarded.
    ///
    /// # Errors
    /// [`BatchError::NoSuchSavepoint`] if it was discarded or belongs to another transaction.
    /// Nothing changes then.
    ///
    /// # Panics
    /// If no transaction is open.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), BatchError> {
        let mut open = self.open.take().expect("a transaction is open");
        let place = open
            .savepoints
            .iter()
            .rposition(|(other, _)| *other == savepoint);
        let Some(place) = place else {
            self.open = Some(open);
            return Err(BatchError::NoSuchSavepoint);
        };

        open.savepoints.truncate(place + 1);
        let (_, mark) = &open.savepoints[place];
        self.restore(mark);
        open.changed = mark.changed;
        self.open = Some(open);
        Ok(())
    }

    fn mark(&mut self, changed: bool) -> BatchMark {
        BatchMark {
            pages: self.pages.mark(),
            trees: self.trees.mark(),
            operations: self.operations.len(),
            kept: self.kept.len(),
            names: self.names.len(),
            operation_bytes: self.operation_bytes,
            changed,
        }
    }

    fn restore(&mut self, mark: &BatchMark) {
        self.pages.roll_back_to(&mark.pages);
        self.trees.roll_back_to(&mark.trees);
        self.puts.truncate(&self.operations, mark.operations);
        self.operations.truncate(mark.operations);
        // The values that were saved after the mark are in the tree again.
        for place in self.kept.drain(mark.kept..) {
            if place < mark.operations {
                self.operations[place].value = PendingValue::InTree(None);
                self.puts.put_back(&self.operations, place);
            }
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

/// A point that an open transaction can roll back to: see [`Batch::savepoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Savepoint(u64);

/// A state of the batch that a rollback can restore.
pub(super) struct BatchMark {
    pages: PagesMark,
    trees: TreesMark,
    operations: usize,
    /// The length of `Batch::kept`.
    kept: usize,
    names: usize,
    operation_bytes: usize,
    changed: bool,
}

/// The open transaction.
pub(super) struct OpenTxn {
    begin: BatchMark,
    /// The valid savepoints, oldest first.
    savepoints: Vec<(Savepoint, BatchMark)>,
    pub(super) changed: bool,
    /// Pages in use when it began.
    pages_in_use: u64,
    skips_to: Option<TxnId>,
}
