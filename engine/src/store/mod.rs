//! [`Store`]: the data file, page versions, journal, and applied and staged state of one generation.
//!
//! ```text
//!   batch --seal--> staged ==append, quorum==> apply --publish--> applied --checkpoint--> data file
//!                     |                          |
//!                     +-- drop_staged            +-- decode (a frame that is not the head of the staged batches)
//! ```
//!
//! Invariant, asserted wherever these positions move:
//! `checkpointed <= target <= min(applied, durable here)`.
//!
//! | file | job |
//! | --- | --- |
//! | `record` | the bytes that describe one batch |
//! | `apply` | staged batches, and applying committed frames |
//! | `versions`, `patch` | which content of a page each reader sees |
//! | `cache` | verified pages of the data file, in memory |
//! | `tails` | the last bytes of long values, in memory |
//! | `readers` | the registry of open snapshots |
//! | `data_file`, `page_tables`, `damage` | verified reads and writes of pages |
//! | `copy_out` | frames and raw pages for peers and backups |
//! | `new_file` | fills and verifies a data file during a restore or seeding |
//! | `meta`, `slots` | `node.meta`, and the two-slot file that holds it |
//! | `marks` | finds the frame that follows a txn id |
//! | `lanes` | a lock sharded by thread |
//!
//! Readers and batches may outlive the engine's handles, so the store owns the directory lock.
//! Otherwise a second engine could overwrite pages that a reader has mapped, and two writers could
//! attest one journal. The journal closes earlier, with the engine's last handle, because readers
//! need only pages.
//!
//! Lock order: the batch lock, `head`, the reader registry, a shard of the version table. The batch
//! lock allows one open batch. It is also held to decode a record or drop staged versions, so pages
//! never change under an open batch.
//!
//! # The memory limit for page versions
//!
//! | share of the limit in use | effect |
//! | --- | --- |
//! | 50 % | a checkpoint starts, and turns the versions that it writes into cached pages; faster writers are slowed to its speed |
//! | 100 % | new batches wait for a checkpoint, unless a reader blocks it |
//! | 125 % | a follower delays further frames for a checkpoint |
//! | 150 % | blocking readers expire |
//!
//! A reader *blocks* checkpoints if its snapshot is the finished checkpoint and the applied state
//! is newer. Any other reader lets the next checkpoint advance to its snapshot. So slow checkpoints
//! stall writers but not readers, while a slow reader expires instead of stalling writers. An
//! expired reader may still hold slices of the map. Until it is dropped, writers wait and
//! eventually fail.
//!
//! Staged versions count too. Waiting cannot deadlock: the waiter holds no lock and no open batch,
//! and other threads apply, drop and checkpoint. If commits stop, the wait times out. The limit is
//! checked only when a batch begins, so a single batch may exceed it.

mod apply;
mod cache;
mod copy_out;
pub mod damage;
mod data_file;
mod lanes;
mod marks;
pub mod meta;
mod new_file;
mod page_tables;
pub(crate) mod patch;
mod readers;
pub mod record;
pub mod slots;
mod tails;
pub mod versions;

#[cfg(test)]
mod apply_test;
#[cfg(test)]
mod cache_test;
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
mod snapshots_test;
#[cfg(test)]
mod tables_test;
#[cfg(test)]
mod versions_test;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::Disk;
use calamus_disk::ids::{Digest, Generation, LogId, PageNumber, TxnId};

use crate::journal::{Journal, LogEnd};
use crate::store::lanes::{AllLanes, Lanes};
use crate::store::versions::{Image, ReaderInfo, Readers, VersionTable};
use crate::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use crate::sync::{Condvar, Mutex};
use crate::tree::alloc::{Allocator, Compaction};
use crate::tree::btree::{PageRef, PageSource, ReadError, SplitPolicy, Tail};
use crate::tree::page::Page;
use crate::tree::page::superblock::Superblock;

pub(crate) use apply::image_at;
pub use apply::{Applied, ApplyError, BatchId, Head, Published, StagedBatch, StagedState};
pub(crate) use cache::PageCache;
pub(crate) use data_file::{DataFile, offset_of};
pub(crate) use marks::{Mark, Marks};
pub(crate) use new_file::{DigestError, NewPages, SyncSink, digest_of_file, verified_checksum};

/// Counters since the store was opened.
#[derive(Default, Debug)]
pub struct Counters {
    /// Executed changes to trees. Stays 0 on followers.
    pub tree_mutations: AtomicU64,
    /// Records that did not build on the applied state.
    pub void_records: AtomicU64,
    /// Finished checkpoints.
    pub checkpoints: AtomicU64,
    /// Records published from staged versions.
    pub published_records: AtomicU64,
    /// Records decoded from their bytes.
    pub decoded_records: AtomicU64,
    /// The page versions of other engines that count against this one's limit.
    pub(crate) charged_for_others_bytes: AtomicUsize,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

/// The limits of a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// The memory limit for page versions: see the [module documentation](self).
    pub version_bytes: usize,
    /// How a page splits.
    pub split_policy: SplitPolicy,
}

/// The location of a generation.
pub(crate) struct Home {
    pub(crate) generation: Generation,
    /// The generation's subdirectory.
    pub(crate) directory: PathBuf,
    /// The lock on the node's directory.
    pub(crate) lock: Arc<dyn Send + Sync>,
}

/// An open generation.
pub struct Store {
    pub(crate) generation: Generation,
    pub(crate) directory: PathBuf,
    pub(crate) data: DataFile,
    pub(crate) versions: VersionTable,
    pub(crate) readers: Readers<View>,
    pub(crate) head: Mutex<Head>,
    pub(crate) batch_lock: Arc<Mutex<()>>,
    /// Serves the decoding of all records, so that none has to clear a page for it.
    preview: Mutex<patch::Preview>,
    pub(crate) journal: Journal,
    pub(crate) counters: Arc<Counters>,
    pub(crate) limits: StoreLimits,
    /// The txn id of the finished checkpoint.
    checkpointed: AtomicU64,
    /// Signalled when versions or staged batches are dropped.
    pub(crate) memory_freed: Condvar,
    pub(crate) memory_lock: Mutex<()>,
    /// Where compaction resumes. Locked under the batch lock.
    pub(crate) compaction: Mutex<Compaction>,
    pub(crate) marks: Marks,
    /// A fault for tests: the next record gets a wrong digest.
    pub(crate) spoils_digest: AtomicBool,
    /// Set once another generation has replaced this one. Dropping the store then deletes its
    /// directory.
    pub(crate) retired: std::sync::OnceLock<Arc<dyn Disk>>,
    /// The last field, so that the directory stays locked until all files are closed.
    _lock: Arc<dyn Send + Sync>,
}

impl Drop for Store {
    fn drop(&mut self) {
        self.journal.close();
        if let Some(disk) = self.retired.get()
            && let Err(error) = disk.remove_dir_all(&self.directory)
        {
            tracing::warn!(%error, "cannot remove a retired generation; the next start removes it");
        }
    }
}

impl Store {
    /// A store whose applied state is `view` and whose finished checkpoint is of `checkpointed`,
    /// with no versions.
    pub(crate) fn new(
        home: Home,
        data: DataFile,
        journal: Journal,
        view: View,
        counters: Arc<Counters>,
        limits: StoreLimits,
        checkpointed: TxnId,
    ) -> Self {
        let Home {
            generation,
            directory,
            lock,
        } = home;
        let view = Arc::new(view);
        Self {
            generation,
            directory,
            data,
            versions: VersionTable::default(),
            readers: Readers::new(view.applied.txn_id, view.clone()),
            head: Mutex::new(Head::new(view)),
            batch_lock: Arc::default(),
            preview: Mutex::new(patch::Preview::new()),
            journal,
            counters,
            limits,
            checkpointed: AtomicU64::new(checkpointed.0),
            memory_freed: Condvar::new(),
            memory_lock: Mutex::new(()),
            compaction: Mutex::default(),
            marks: Marks::default(),
            spoils_digest: AtomicBool::new(false),
            retired: std::sync::OnceLock::new(),
            _lock: lock,
        }
    }

    /// Schedules the generation's files for deletion when the store is dropped.
    pub(crate) fn retire(&self, disk: &Arc<dyn Disk>) {
        // A second call would pass the same disk.
        let _ = self.retired.set(disk.clone());
    }

    /// The page as of `snapshot`. The caller must have registered the snapshot, or hold the batch
    /// lock.
    pub(crate) fn page_at(
        &self,
        number: PageNumber,
        snapshot: TxnId,
    ) -> Result<PageRef<'_>, ReadError> {
        match self.versions.newest_at(number, snapshot) {
            Some(image) => Ok(PageRef::Version(image.into_page())),
            None => Ok(self.data.read(number)?),
        }
    }

    /// Like [`Self::page_at`], but adds nothing to the page cache.
    pub(crate) fn page_once_at(
        &self,
        number: PageNumber,
        snapshot: TxnId,
    ) -> Result<PageRef<'_>, ReadError> {
        match self.versions.newest_at(number, snapshot) {
            Some(image) => Ok(PageRef::Version(image.into_page())),
            None => Ok(self.data.read_once(number)?),
        }
    }

    /// The cached tail of a page that has no version. Every open snapshot then sees the page of the
    /// file, whose checksum is current: see [`Self::checksum_at`].
    #[inline]
    pub(crate) fn cached_tail(&self, number: PageNumber, end: usize) -> Option<Tail> {
        let cache = self.data.cache()?;
        if self.versions.has_any(number) {
            return None;
        }
        cache.tail(number, self.data.checksums().get(number)?, end)
    }

    /// The checksum of [`Self::page_at`], or 0 for a free page. Avoids reading the page if its
    /// checksum is known.
    ///
    /// Without a version, the checksum table is current, because a checkpoint updates it before
    /// dropping versions.
    pub(crate) fn checksum_at(
        &self,
        number: PageNumber,
        snapshot: TxnId,
    ) -> Result<u64, ReadError> {
        if let Some(image) = self.versions.newest_at(number, snapshot) {
            return Ok(image.checksum());
        }
        match self.data.checksums().get(number) {
            Some(checksum) => Ok(checksum),
            None => Ok(self.data.read(number)?.checksum()),
        }
    }

    /// Whether the newest content of a page needs no read call.
    pub(crate) fn is_in_memory(&self, number: PageNumber) -> bool {
        self.versions.has_any(number) || self.data.is_in_memory(number)
    }

    /// Like [`Self::is_in_memory`], but counts as a read of a cached page. So the pages that are read
    /// before it do not evict it.
    pub(crate) fn keep_in_memory(&self, number: PageNumber) -> bool {
        match self.data.cache() {
            Some(cache) => self.versions.has_any(number) || cache.note_read(number),
            None => self.is_in_memory(number),
        }
    }

    /// Starts to load what a search in a page needs first into the CPU cache. Never reads from disk.
    #[inline]
    pub(crate) fn prefetch_for_search(&self, number: PageNumber) {
        if self.versions.has_any(number) {
            self.versions.prefetch_for_search(number);
        } else if let Some(cache) = self.data.cache() {
            cache.prefetch_for_search(number);
        }
    }

    /// Like [`Self::prefetch_for_search`], for pages that a batch will then change.
    pub(crate) fn prefetch_for_changes(&self, numbers: &[PageNumber]) {
        self.versions.prefetch_for_changes(numbers);
        let Some(cache) = self.data.cache() else {
            return;
        };
        for number in numbers {
            if !self.versions.has_any(*number) {
                cache.prefetch_for_search(*number);
            }
        }
    }

    /// The mapped page, if it is verified and has no versions. Never reads from disk.
    pub(crate) fn cached_page(&self, number: PageNumber) -> Option<&Page> {
        if self.versions.has_any(number) {
            None
        } else {
            self.data.mapped_page(number)
        }
    }

    fn load_allocator(&self, view: &View) -> Result<Allocator, ReadError> {
        let source = SnapshotPages {
            store: self,
            snapshot: view.applied.txn_id,
        };
        Allocator::load(&source, view.superblock.page_count)
    }
}

/// The pages of a snapshot that the caller keeps alive.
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
    /// The current membership (opaque to the engine), and the entry that set it.
    pub membership: Option<(LogId, Bytes)>,
    /// The wall time of the last record, in microseconds since 1970.
    pub wall_time_micros: u64,
}

impl AppliedState {
    /// The position in the log after the last applied frame.
    #[must_use]
    pub fn log_end(&self) -> LogEnd {
        LogEnd {
            previous: self.log_id,
            chain: self.chain,
        }
    }
}

/// The state that a snapshot sees.
#[derive(Clone, Debug)]
pub struct View {
    /// The applied state.
    pub applied: AppliedState,
    /// Its page 0.
    pub superblock: Superblock,
}

impl Store {
    /// The bytes that count against the memory limit: the page versions, and a part of those of the
    /// engines that share the limit.
    #[inline]
    pub(crate) fn charged_bytes(&self) -> usize {
        let others = &self.counters.charged_for_others_bytes;
        self.versions.bytes() + others.load(Ordering::Relaxed)
    }

    /// The length of the data file as of the applied state, in bytes.
    pub(crate) fn data_bytes(&self) -> u64 {
        offset_of(PageNumber(self.readers.newest().superblock.page_count))
    }

    /// See [`crate::Engine::used_bytes`].
    pub(crate) fn used_bytes(&self) -> u64 {
        let staged = self.head.lock().allocator.clone();
        let load = || self.load_allocator(self.readers.open().state()).ok();
        match staged.or_else(load) {
            Some(pages) => offset_of(PageNumber(pages.page_count() - pages.free_pages())),
            None => self.data_bytes(),
        }
    }

    fn expiry_bytes(&self) -> usize {
        self.limits
            .version_bytes
            .saturating_add(self.limits.version_bytes / 2)
    }

    /// Whether a batch may begin.
    pub(crate) fn has_memory(&self) -> bool {
        let bytes = self.charged_bytes();
        if bytes <= self.limits.version_bytes {
            return true;
        }
        if bytes > self.expiry_bytes() {
            return false;
        }
        self.in_the_way().is_some_and(|reader| !reader.expired)
    }

    /// The reader that blocks checkpoints, if any.
    pub(crate) fn in_the_way(&self) -> Option<ReaderInfo> {
        let checkpointed = TxnId(self.checkpointed.load(Ordering::Acquire));
        self.readers.in_the_way(checkpointed)
    }

    /// Whether a reader of this snapshot blocks a checkpoint that is overdue. One is due at half the
    /// limit.
    pub(crate) fn is_held_back_by(&self, snapshot: TxnId) -> bool {
        self.charged_bytes() > self.limits.version_bytes / 8 * 5
            && snapshot.0 <= self.checkpointed.load(Ordering::Acquire)
    }

    /// Expires blocking readers if versions use too much memory.
    pub(crate) fn relieve(&self) {
        if self.charged_bytes() <= self.expiry_bytes() {
            return;
        }
        let checkpointed = TxnId(self.checkpointed.load(Ordering::Acquire));
        for reader in self.readers.expire_in_the_way(checkpointed) {
            tracing::warn!(
                snapshot = reader.txn_id.0, age = ?reader.age, opened_at = %reader.place,
                "expired a reader: it holds checkpoints back, and page versions exceed their bound"
            );
        }
    }

    /// Tells the page cache how much memory the versions take now.
    #[inline]
    pub(crate) fn count_versions(&self) {
        if let Some(cache) = self.data.cache() {
            cache.count_versions(|| self.versions.bytes());
        }
    }

    /// Drops the versions of a page that the checkpoint of `txn_id` has written. The written content
    /// goes to the page cache, unless the page has changed again.
    pub(crate) fn mark_clean(&self, number: PageNumber, txn_id: TxnId) {
        let applied = self.readers.newest().applied.txn_id;
        let is_outdated = self.versions.has_changed(number, txn_id, applied);
        match self.versions.newest_at(number, txn_id) {
            Some(Image::Page(page)) if !is_outdated => self.data.cache_written(number, page),
            _ => self.data.uncache(number),
        }
        self.versions.drop_up_to(number, txn_id);
        self.count_versions();
    }

    /// Records that the checkpoint of `txn_id` has finished and dropped its versions.
    pub(crate) fn note_checkpoint(&self, txn_id: TxnId) {
        let before = self.checkpointed.swap(txn_id.0, Ordering::Release);
        assert!(
            before <= txn_id.0,
            "the checkpoint goes back from txn {before} to {txn_id}"
        );
        assert!(
            txn_id <= self.readers.newest().applied.txn_id,
            "the checkpoint of txn {txn_id} is ahead of the applied state"
        );
        self.relieve();
    }

    /// Wakes the threads that wait for memory.
    pub(crate) fn notify_memory(&self) {
        let _guard = self.memory_lock.lock();
        self.memory_freed.notify_all();
    }
}

/// A reader's reference to the store. Each lane has its own outer `Arc`, so threads do not contend
/// for one counter.
pub(crate) type ReadersStore = Arc<Arc<Store>>;

/// The store in use. Every operation fetches it, and seeding replaces it.
pub(crate) struct CurrentStore(Lanes<ReadersStore>);

impl CurrentStore {
    pub(crate) fn new(store: Store) -> Self {
        let store = Arc::new(store);
        Self(Lanes::new(|| Arc::new(store.clone())))
    }

    pub(crate) fn get(&self) -> Arc<Store> {
        Arc::clone(&**self.0.mine().lock())
    }

    /// Runs `work` while the store cannot be replaced. `work` must be quick and must not call back
    /// into `self`.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&Store) -> T) -> T {
        work(&self.0.mine().lock())
    }

    pub(crate) fn for_reader(&self) -> ReadersStore {
        self.0.mine().lock().clone()
    }

    /// Blocks all other access until the guard is dropped.
    pub(crate) fn exclusive(&self) -> Exclusive<'_> {
        Exclusive(self.0.lock_all())
    }
}

/// Exclusive access to a [`CurrentStore`].
pub(crate) struct Exclusive<'a>(AllLanes<'a, ReadersStore>);

impl Exclusive<'_> {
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
}
