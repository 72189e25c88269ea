//! A store: the data file, the page versions, the journal and the applied and staged state of one generation.
//!
//! ```text
//!   batch --seal--> staged ==append, quorum==> apply --publish--> applied --checkpoint--> data file
//!                     |                          |
//!                     +-- drop_staged            +-- decode (a frame that is not the head of the staged batches)
//! ```
//!
//! The order of pointers, asserted where they move: `checkpointed <= target <= min(applied, durable here)`.
//!
//! A store is shared by the engine's handles and by every reader and batch, which may outlive them. So the lock of the
//! node's directory belongs to the store too: another process, or this one, opens the directory only when nobody can
//! reach this store any more. Were it opened earlier, its checkpoints would write pages under the slices that a reader
//! holds, and its journal would be attested by two. The journal is closed with the engine's last handle: behind that
//! nobody can append, and what a reader needs of the store is pages.
//!
//! Locks, in the order in which they are taken: the batch lock (one open batch; also held to drop staged versions and to
//! decode, so that an open batch never sees pages change under it), then `head`, then the readers' registry, then a
//! shard of the version table.
//!
//! The applied state, in a few numbers.
//!
//! The bound on memory for page versions, and who gives way when it is reached.
//!
//! | versions take | what happens |
//! | --- | --- |
//! | half of the bound | a checkpoint starts, which will drop what it has written |
//! | all of it | no batch begins until a checkpoint has caught up, unless a reader is in the way |
//! | one and a half times | readers that are in the way are expired |
//!
//! A reader is *in the way* when the finished checkpoint is its snapshot and the applied state is newer: then no
//! checkpoint can go on until it is dropped. Any other reader holds up nothing: the next checkpoint goes to its snapshot
//! and drops everything up to there, what only this reader sees included. So where checkpoints are the bottleneck,
//! writers wait and readers live; where a reader is, writers do not wait for it, and it is expired. An expired reader
//! that is still held, since it may hold slices of the map, makes writers wait, and in the end refuses them.
//!
//! Staged versions count like applied ones. Waiting for memory cannot hold up what frees it: whoever waits holds no lock
//! and has no batch open, staged batches are applied or dropped by others, and what is applied a checkpoint writes. If
//! nothing commits any more, the wait ends in an error. A batch is let in whole: a single one may take more than the
//! bound, once nothing else is held.
//!
//! The store in use: asked for by every operation, changed when a seed takes its place.

mod apply;
pub mod damage;
mod data_file;
mod lanes;
mod marks;
pub mod meta;
mod new_file;
mod page_tables;
pub mod record;
pub mod slots;
pub mod versions;

#[cfg(test)]
mod apply_test;
#[cfg(test)]
mod meta_test;
#[cfg(test)]
mod new_file_test;
#[cfg(test)]
mod readers_test;
#[cfg(test)]
mod record_test;
#[cfg(test)]
mod slots_test;
#[cfg(test)]
mod versions_test;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use calamus_disk::Disk;
use calamus_disk::ids::{Digest, Generation, LogId, PageNumber, Timeline, TxnId};
use parking_lot::{Condvar, Mutex};

use crate::journal::{Journal, LogEnd};
use crate::store::lanes::{AllLanes, Lanes};
use crate::store::record::RecordHeader;
use crate::store::versions::{Image, ReaderInfo, Readers, VersionTable};
use crate::tree::alloc::Allocator;
use crate::tree::btree::{PageRef, PageSource, ReadError, SplitPolicy};
use crate::tree::page::superblock::Superblock;
use crate::txn::Compaction;

pub(crate) use apply::image_at;
pub use apply::{Applied, ApplyError, BatchId, Head, Published, StagedBatch, StagedState};
pub(crate) use data_file::{DataFile, offset_of};
pub(crate) use marks::{Mark, Marks};
pub(crate) use new_file::{AtOnce, NewPages, NoProof, carried, digest_of_file};
pub(crate) use page_tables::PageSums;

/// What a store counts; plain numbers since it was opened.
#[derive(Default, Debug)]
pub struct Counters {
    /// Changes to trees made by executing operations: 0 on a node that only follows.
    pub tree_mutations: AtomicU64,
    /// Records that did not build on the applied state.
    pub void_records: AtomicU64,
    /// Finished checkpoints.
    pub checkpoints: AtomicU64,
    /// Records published from staged versions.
    pub published_records: AtomicU64,
    /// Records decoded from their bytes.
    pub decoded_records: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

/// Bounds that a store keeps.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// The bound on the bytes of versions: see `store/memory.rs`.
    pub version_bytes: usize,
    /// How a page splits.
    pub split_policy: SplitPolicy,
}

/// Where a generation stands.
pub(crate) struct Home {
    pub(crate) generation: Generation,
    /// Its own, within the node's.
    pub(crate) directory: PathBuf,
    /// Of the node's directory.
    pub(crate) lock: Arc<dyn Send + Sync>,
}

/// One generation, open.
pub struct Store {
    pub(crate) generation: Generation,
    pub(crate) directory: PathBuf,
    pub(crate) data: DataFile,
    pub(crate) versions: VersionTable,
    pub(crate) readers: Readers<View>,
    pub(crate) head: Mutex<Head>,
    pub(crate) batch_lock: Arc<Mutex<()>>,
    pub(crate) journal: Journal,
    pub(crate) counters: Arc<Counters>,
    pub(crate) limits: StoreLimits,
    /// The txn id of the finished checkpoint.
    checkpointed: AtomicU64,
    /// Signalled when versions were dropped or staged batches left: whoever waits for memory looks again.
    pub(crate) memory_freed: Condvar,
    pub(crate) memory_lock: Mutex<()>,
    /// Where the moving of pages from the end of the file goes on. Taken with the batch lock held.
    pub(crate) compaction: Mutex<Compaction>,
    /// States that the journal passed through.
    pub(crate) marks: Marks,
    /// What removes the directory when the last user of this store goes, once another generation has taken its place.
    pub(crate) retired: std::sync::OnceLock<Arc<dyn Disk>>,
    /// Last: a reader or a batch that outlives its engine still uses the files, and nobody else may meanwhile.
    _lock: Arc<dyn Send + Sync>,
}

impl Drop for Store {
    fn drop(&mut self) {
        self.journal.close();
        if let Some(disk) = self.retired.get()
            && let Err(error) = disk.remove_dir_all(&self.directory)
        {
            tracing::warn!(%error, "a generation that is out of use goes at the next start");
        }
    }
}

impl Store {
    /// A store whose applied state is `view` and whose finished checkpoint is of `checkpointed`, with no versions.
    pub(crate) fn new(
        home: Home,
        data: DataFile,
        journal: Journal,
        view: View,
        counters: Arc<Counters>,
        limits: StoreLimits,
        checkpointed: TxnId,
    ) -> Self {
        let Home { generation, directory, lock } = home;
        let view = Arc::new(view);
        Self {
            generation,
            directory,
            data,
            versions: VersionTable::default(),
            readers: Readers::new(view.applied.txn_id, view.clone()),
            head: Mutex::new(Head::new(view)),
            batch_lock: Arc::default(),
            journal,
            counters,
            limits,
            checkpointed: AtomicU64::new(checkpointed.0),
            memory_freed: Condvar::new(),
            memory_lock: Mutex::new(()),
            compaction: Mutex::default(),
            marks: Marks::default(),
            retired: std::sync::OnceLock::new(),
            _lock: lock,
        }
    }

    /// Another generation has taken this one's place: its files go with its last user.
    pub(crate) fn retire(&self, disk: &Arc<dyn Disk>) {
        // A second call says the same.
        let _ = self.retired.set(disk.clone());
    }

    /// The page as a snapshot shows it. The snapshot must be registered, or the batch lock held.
    pub(crate) fn page_at(&self, number: PageNumber, snapshot: TxnId) -> Result<PageRef<'_>, ReadError> {
        match self.versions.newest_at(number, snapshot) {
            Some(Image::Page(page)) => Ok(PageRef::Version(page)),
            Some(Image::Free) => Ok(PageRef::Version(Arc::from(crate::tree::page::Page::zeroed()))),
            None => Ok(self.data.read(number)?),
        }
    }

    /// The checksum that the page carries in a snapshot, 0 for a free one; who asks makes sure of the snapshot as for
    /// [`Self::page_at`]. The page is read only where this process neither wrote nor read it before: to free a page, nobody needs
    /// to look at it.
    ///
    /// Where there is no version, the file holds the page as the snapshot shows it, and the table of sums says what the file holds:
    /// a checkpoint enters what it wrote before it drops the versions.
    pub(crate) fn checksum_at(&self, number: PageNumber, snapshot: TxnId) -> Result<u64, ReadError> {
        if let Some(image) = self.versions.newest_at(number, snapshot) {
            return Ok(image.checksum());
        }
        match self.data.sums().get(number) {
            Some(checksum) => Ok(checksum),
            None => Ok(self.data.read(number)?.checksum()),
        }
    }

    /// The page as the map has it, if every snapshot that may be read sees it there.
    pub(crate) fn page_at_hand(&self, number: PageNumber) -> Option<&crate::tree::page::Page> {
        if self.versions.has_any(number) { None } else { self.data.page_at_hand(number) }
    }

    /// The allocator of a state.
    pub(crate) fn load_allocator(&self, view: &View) -> Result<Allocator, ReadError> {
        let source = SnapshotPages { store: self, snapshot: view.applied.txn_id };
        Allocator::load(&source, view.superblock.page_count)
    }
}

/// The pages of a snapshot, for whoever makes sure that it stays.
pub(crate) struct SnapshotPages<'a> {
    pub(crate) store: &'a Store,
    pub(crate) snapshot: TxnId,
}

impl PageSource for SnapshotPages<'_> {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.store.page_at(number, self.snapshot)
    }
}

/// A point in the log, and the state after it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct AppliedState {
    /// The last applied entry; `None` before the first.
    pub log_id: Option<LogId>,
    /// The txn id of the state.
    pub txn_id: TxnId,
    /// The digest of its data pages.
    pub digest: Digest,
    /// The chain value after the last applied frame.
    pub chain: u64,
    /// The membership as of it, opaque, and the entry that set it.
    pub membership: Option<(LogId, Bytes)>,
    /// The wall time of the last record, in microseconds since 1970.
    pub wall_time_micros: u64,
}

impl AppliedState {
    /// The position in the log after the last applied frame.
    #[must_use]
    pub fn log_end(&self) -> LogEnd {
        LogEnd { previous: self.log_id, chain: self.chain }
    }

    /// Whether a record changes this state, which is of `timeline`; else it is void. The one place where that is decided,
    /// when applying, recovering, seeding and checking, on every node alike.
    pub(crate) fn is_changed_by(&self, record: &RecordHeader, timeline: Timeline) -> bool {
        record.builds_on(self) && record.timeline == timeline
    }
}

/// What a snapshot shows: the state and its superblock.
#[derive(Clone, Debug)]
pub struct View {
    /// The state.
    pub applied: AppliedState,
    /// Page 0 of it.
    pub superblock: Superblock,
}

impl Store {
    /// Versions beyond this many bytes expire readers that are in the way.
    fn expiry_bytes(&self) -> usize {
        self.limits.version_bytes.saturating_add(self.limits.version_bytes / 2)
    }

    /// Whether a batch may begin.
    pub(crate) fn has_memory(&self) -> bool {
        let bytes = self.versions.bytes();
        bytes <= self.limits.version_bytes
            || (bytes <= self.expiry_bytes() && self.in_the_way().is_some_and(|reader| !reader.expired))
    }

    /// The reader that holds checkpoints back.
    pub(crate) fn in_the_way(&self) -> Option<ReaderInfo> {
        self.readers.in_the_way(TxnId(self.checkpointed.load(Ordering::Acquire)))
    }

    /// Expires the readers that are in the way, if versions take too much.
    pub(crate) fn relieve(&self) {
        if self.versions.bytes() <= self.expiry_bytes() {
            return;
        }
        for reader in self.readers.expire_in_the_way(TxnId(self.checkpointed.load(Ordering::Acquire))) {
            tracing::warn!(
                snapshot = reader.txn_id.0, age = ?reader.age, opened_at = %reader.place,
                "expired a reader: it holds checkpoints back, and page versions exceed their bound"
            );
        }
    }

    /// A checkpoint of this state is finished, and the versions that it wrote are dropped.
    pub(crate) fn note_checkpoint(&self, txn_id: TxnId) {
        self.checkpointed.store(txn_id.0, Ordering::Release);
        self.relieve();
    }

    /// Tells those who wait for memory to look again.
    pub(crate) fn notify_memory(&self) {
        let _guard = self.memory_lock.lock();
        self.memory_freed.notify_all();
    }
}

/// A store as readers hold it. Each lane has a box of its own around the store: two threads that open readers count
/// references in different cache lines.
pub(crate) type ReadersStore = Arc<Arc<Store>>;

/// The store in use.
pub(crate) struct CurrentStore(Lanes<ReadersStore>);

impl CurrentStore {
    pub(crate) fn new(store: Store) -> Self {
        let store = Arc::new(store);
        Self(Lanes::new(|| Arc::new(store.clone())))
    }

    pub(crate) fn get(&self) -> Arc<Store> {
        Arc::clone(&**self.0.mine().lock())
    }

    /// Does something with the store that no other store replaces before it is done. Must be quick, and must not ask for
    /// the store.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&Store) -> T) -> T {
        work(&self.0.mine().lock())
    }

    /// The store, for a reader.
    pub(crate) fn for_reader(&self) -> ReadersStore {
        self.0.mine().lock().clone()
    }

    /// Keeps everybody from asking for the store until the guard is dropped.
    pub(crate) fn exclusive(&self) -> Exclusive<'_> {
        Exclusive(self.0.lock_all())
    }
}

/// Nobody else asks for the store.
pub(crate) struct Exclusive<'a>(AllLanes<'a, ReadersStore>);

impl Exclusive<'_> {
    /// Puts another store in place.
    pub(crate) fn replace(&mut self, store: Store) {
        let store = Arc::new(store);
        for lane in self.0.iter_mut() {
            *lane = Arc::new(store.clone());
        }
    }
}

#[doc(hidden)]
pub mod ops {
    pub use super::record::{OperationKind, OperationView, ValueAt};
    pub(crate) use super::record::{ValueRef, write_operation as write};
}

pub(crate) use crate::store as current;
