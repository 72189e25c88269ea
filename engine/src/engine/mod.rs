//! The engine: the open directory of one node.
//!
//! The engine knows nothing of consensus. Its caller executes batches on the leader, appends
//! frames, and applies the committed frames in order. The engine provides durability, page
//! versions, checkpoints and recovery.
//!
//! | module | job |
//! | --- | --- |
//! | `open`, `recovery` | create a directory; open it after a shutdown or a crash |
//! | `paths`, `error` | the names of its files; why it cannot be opened |
//! | `write`, `memory` | the write path: check free space and memory, begin a batch, append, apply |
//! | `prefetch` | load the pages of batches and frames side by side |
//! | `driver` | let an event loop write the journal |
//! | `log`, `tail` | save the vote; read, truncate and follow the log |
//! | `checkpoint` | copy applied pages into the data file |
//! | `purge` | recycle the journal before the checkpoint, unless it is pinned |
//! | `fitting` | keep the journal within its share of a small disk |
//! | `background` | run checkpoints when they are due |
//! | `presence` | notice files that are deleted while they are open |
//! | `shared` | let many engines share threads, memory and disk space |
//! | [`scrub`] | find and repair damage on disk |

mod background;
pub(crate) mod checkpoint;
mod driver;
mod error;
mod fitting;
mod log;
mod memory;
mod open;
mod options;
mod paths;
mod prefetch;
mod presence;
mod purge;
#[doc(hidden)]
pub mod recovery;
pub mod scrub;
mod shared;
mod tail;
mod write;

#[cfg(test)]
mod engine_test;
#[cfg(test)]
mod failure_test;
#[cfg(test)]
mod full_disk_test;
#[cfg(test)]
mod memory_test;
#[cfg(test)]
mod open_test;
#[cfg(test)]
mod pacing_test;
#[cfg(test)]
mod prefetch_test;
#[cfg(test)]
mod presence_test;
#[cfg(test)]
mod purge_bounds_test;
#[cfg(test)]
mod purge_test;
#[cfg(test)]
pub(crate) mod rig_test;
#[cfg(test)]
mod shortage_test;
#[cfg(test)]
pub(crate) mod sim_rig_test;
#[cfg(test)]
mod small_disk_test;
#[cfg(test)]
mod space_test;
#[cfg(test)]
mod tail_test;
#[cfg(test)]
mod vote_test;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::histogram::Distribution;
use calamus_disk::ids::{DatabaseId, Generation, LogId, RaftId, Timeline};
use calamus_disk::{Disk, WriteQueue};

pub use checkpoint::CheckpointReport;
pub use driver::JournalDriver;
pub use error::OpenError;
pub use log::{LogState, Vote};
pub(crate) use log::{StoredVote, VOTE_SLOT_BYTES};
pub(crate) use open::{
    StoreResources, open_store, read_meta, remove_other_generations, take_lock, take_read_lock,
};
pub use options::EngineOptions;
pub(crate) use paths::Paths;
#[doc(hidden)]
pub use prefetch::Prefetch;
pub use purge::{Pin, PinError, PinInfo};
pub use recovery::report::RecoveryReport;
pub use shared::SharedResources;
#[doc(hidden)]
#[deprecated(note = "use `SharedResources`")]
pub use shared::SharedResources as Commons;
pub use tail::{JournalTail, TailCloser, TailError, TailNext};

use crate::engine::scrub::ScrubStatus;
use crate::pool::Pool;
use crate::space::retry::Shortage;
use crate::space::sizes::Sizes;
use crate::space::{Reserve, Space};
use crate::store::CurrentStore;
use crate::store::damage::DamageCounts;
use crate::store::meta::{NodeIdentity, NodeMeta};
use crate::store::slots::SlotFile;
use crate::store::versions::ReaderInfo;
use crate::store::{AppliedState, Counters, PageCache, Store};
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Mutex, MutexGuard, RecursiveRwLock, ReentrantMutex};
use crate::txn::ReadTxn;

/// An open directory. Handles are cheap to clone, and dropping the last one closes the directory.
/// It can be opened again once every reader and batch is dropped too.
#[derive(Clone)]
pub struct Engine {
    pub(crate) core: Arc<Core>,
    _tasks: Arc<background::BackgroundTasks>,
}

/// The file `node.meta`. Its value has a lock of its own, so that readers do not wait for a sync.
pub(crate) struct MetaFile {
    slots: Mutex<SlotFile>,
    durable: Mutex<NodeMeta>,
}

impl MetaFile {
    /// Waits for a running update, and blocks other updates until the guard is dropped.
    pub(crate) fn lock(&self) -> MetaGuard<'_> {
        let slots = self.slots.lock();
        MetaGuard {
            slots,
            value: self.durable.lock().clone(),
            durable: &self.durable,
        }
    }

    /// The finished checkpoint. Never waits for the disk.
    fn checkpoint(&self) -> AppliedState {
        self.durable.lock().checkpoint.clone()
    }

    /// The log id of [`Self::checkpoint`].
    fn checkpoint_id(&self) -> Option<LogId> {
        self.durable.lock().checkpoint.log_id
    }
}

/// Exclusive access to `node.meta`.
pub(crate) struct MetaGuard<'a> {
    slots: MutexGuard<'a, SlotFile>,
    durable: &'a Mutex<NodeMeta>,
    pub(crate) value: NodeMeta,
}

impl MetaGuard<'_> {
    /// Changes the value durably.
    ///
    /// After an error, the next start may find the old value or the new one. The caller must then
    /// leave the directory valid for both, and stop. Only after a shortage of resources may a retry
    /// succeed: see [`SlotFile::write`].
    pub(crate) fn update(mut self, change: impl FnOnce(&mut NodeMeta)) -> Result<(), StorageError> {
        change(&mut self.value);
        // Recovery refuses such a file, so it must never be written.
        let NodeMeta {
            checkpoint, target, ..
        } = &self.value;
        assert!(
            checkpoint.log_end().next_index() <= target.log_end().next_index(),
            "the checkpoint {:?} is after its target {:?}",
            checkpoint.log_id,
            target.log_id
        );
        self.slots.write(&self.value.encode())?;
        *self.durable.lock() = self.value;
        Ok(())
    }

    /// Fails if an earlier update failed.
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        self.slots.check()
    }
}

/// The state that all handles and the background tasks share.
pub(crate) struct Core {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) directory: PathBuf,
    pub(crate) options: EngineOptions,
    pub(crate) database_id: DatabaseId,
    pub(crate) meta: MetaFile,
    vote_file: Arc<Mutex<SlotFile>>,
    vote: Mutex<StoredVote>,
    /// Orders the writes of `vote`. A callback that runs under it may still read the vote.
    vote_order: ReentrantMutex<()>,
    pub(crate) store: CurrentStore,
    pub(crate) counters: Arc<Counters>,
    /// Serializes checkpoints, purges and generation switches.
    pub(crate) maintenance: Mutex<()>,
    /// Whether a checkpoint is writing pages.
    checkpointing: AtomicBool,
    /// Set while a checkpoint writes pages. No other lock is taken under it.
    brake: Mutex<Option<checkpoint::brake::Brake>>,
    /// Whether the last checkpoint ran out of space.
    checkpoint_found_no_space: AtomicBool,
    checkpoint_observers: Mutex<Vec<Box<dyn Fn() + Send + Sync>>>,
    /// Bytes of frames applied since `apply` last woke the checkpoint task.
    applied_bytes: AtomicU64,
    /// Whether a seed receiver is building a new generation.
    pub(crate) seeding: AtomicBool,
    pub(crate) pins: purge::Pins,
    /// The last frame that the consensus layer allows the engine to purge.
    purge_allowed: Mutex<Option<LogId>>,
    /// Set if there is no consensus layer. Then `purge_allowed` is ignored.
    standalone: AtomicBool,
    pub(crate) wakeup: Arc<background::CheckpointWakeup>,
    /// The queue of the [`JournalDriver`], while there is one.
    write_queue: RecursiveRwLock<Option<Arc<dyn WriteQueue>>>,
    space_budget: Mutex<write::SpaceBudget>,
    /// The sizes of the options, as last fitted to the disk. No other lock is taken under it.
    sizes: Mutex<Sizes>,
    /// Held while the sizes are fitted, so that an older measurement never replaces a newer one.
    fitting: Mutex<()>,
    /// The last time that writers waited for space.
    space_wait: Mutex<Option<fitting::SpaceWait>>,
    /// Disk space set aside for writes that are already accepted.
    pub(crate) reserve: Arc<Reserve>,
    /// The first permanent failure. Nothing is written to the data file after it.
    pub(crate) failed: Mutex<Option<StorageError>>,
    scrub: scrub::Scrub,
    /// Runs the journal, the checkpoints and the scrub.
    pub(crate) pool: Arc<Pool>,
    /// Secondary engines share that of the default engine.
    pub(crate) cache: Option<Arc<PageCache>>,
    secondary: Option<shared::Secondary>,
    /// Set in a secondary engine, and in a default engine once it has opened a secondary one.
    member: OnceLock<shared::LedgerMember>,
    /// The directory lock, shared with the stores. It is the last field, so that it outlives every
    /// open file.
    pub(crate) lock: Arc<dyn Send + Sync>,
}

impl Core {
    pub(crate) fn store(&self) -> Arc<Store> {
        self.store.get()
    }

    /// Records a permanent failure, unless one is recorded already, and wakes the writers that wait
    /// for memory.
    pub(crate) fn fail(&self, error: &StorageError) {
        self.failed.lock().get_or_insert_with(|| error.clone());
        self.store().notify_memory();
    }
}

impl Engine {
    /// The first error that stopped the engine's journal, checkpoints or maintenance, if any.
    #[must_use]
    pub fn failure(&self) -> Option<StorageError> {
        let failed = self.core.failed.lock().clone();
        failed.or_else(|| self.core.store().journal.poisoned())
    }

    /// The identity of this node.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.core.meta.durable.lock().identity.clone()
    }

    /// Durably changes the node's listen address and advertised address.
    pub fn set_addresses(&self, listen: &str, advertise: &str) -> Result<(), StorageError> {
        self.core.reserve.retry(|| {
            self.core.meta.lock().update(|meta| {
                listen.clone_into(&mut meta.identity.listen);
                advertise.clone_into(&mut meta.identity.advertise);
            })
        })
    }

    /// Durably changes the node's raft id. To its cluster, the directory is then another node.
    ///
    /// # Errors
    /// If `node.meta` cannot be written.
    pub fn set_raft_id(&self, raft_id: RaftId) -> Result<(), StorageError> {
        self.core.reserve.retry(|| {
            self.core
                .meta
                .lock()
                .update(|meta| meta.identity.raft_id = raft_id)
        })
    }

    /// The id of the database, which never changes.
    #[must_use]
    pub fn database_id(&self) -> DatabaseId {
        self.core.database_id
    }

    /// Opens a snapshot of the applied state.
    #[track_caller]
    #[must_use]
    pub fn read(&self) -> ReadTxn {
        ReadTxn::open(self.core.store.for_reader())
    }

    /// The timeline of the database.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.core.store().head.lock().view.superblock.timeline
    }

    /// Measures the disk space. While it is plentiful, engines that share the disk also share a
    /// measurement for a tenth of a second.
    #[must_use]
    pub fn space(&self) -> Space {
        self.core.space(&self.core.store())
    }

    /// Frees space from the reserve until the disk has `bytes` free. Use it for small files outside
    /// the engine that a node needs in order to start.
    pub fn keep_free(&self, bytes: u64) {
        let free = self
            .core
            .disk
            .free_bytes(&self.core.directory)
            .unwrap_or(u64::MAX);
        if free < bytes {
            self.core.reserve.give(bytes - free);
        }
    }

    /// Fits the sizes to the disk, and refills the reserve. If space is short, releases journal
    /// segments that are no longer needed. With `EngineOptions::background`, the engine does this
    /// automatically.
    ///
    /// # Errors
    /// If the disk fails while segments are released.
    pub fn manage_space(&self) -> Result<(), StorageError> {
        self.core.manage_space(&self.core.store())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `manage_space`")]
    pub fn tend_space(&self) -> Result<(), StorageError> {
        self.manage_space()
    }

    /// Counters and gauges.
    #[must_use]
    pub fn status(&self) -> EngineStatus {
        let core = &self.core;
        let store = core.store();
        let staged = store.staged();
        let checkpoint = core.meta.checkpoint();
        let (page_count, free_pages, applied) = {
            let head = store.head.lock();
            let free = head
                .allocator
                .as_ref()
                .map(|allocator| u64::from(allocator.free_pages()));
            (
                u64::from(head.view.superblock.page_count),
                free,
                head.view.applied.clone(),
            )
        };
        let journal = store.journal.stats();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let waits_for = store.journal.waits_for();
        let failed = core
            .failed
            .lock()
            .clone()
            .or_else(|| store.journal.poisoned());
        EngineStatus {
            generation: store.generation,
            page_count,
            free_pages,
            journal_bytes: journal.bytes_kept,
            journal_groups: journal.groups,
            journal_bytes_written: journal.bytes_written,
            sync_times: store.journal.sync_times(),
            version_bytes: store.versions.bytes(),
            cached_bytes: store.data.cached_bytes(),
            page_reads: store.data.page_reads(),
            staged_bytes: staged.bytes,
            queued_bytes: journal.queued_bytes,
            queued_jobs: journal.queued_jobs,
            pending_sync_age: store.journal.oldest_pending(),
            stalled_for: store.journal.stalled_for(),
            checkpoint_lag_txns: applied.txn_id.0.saturating_sub(checkpoint.txn_id.0),
            checkpoint_lag_bytes: log::journal_distance(
                &store,
                checkpoint.log_end().next_index(),
                applied.log_id,
            )
            .unwrap_or(0),
            checkpoints: count(&core.counters.checkpoints),
            tree_mutations: count(&core.counters.tree_mutations),
            void_records: count(&core.counters.void_records),
            published_records: count(&core.counters.published_records),
            decoded_records: count(&core.counters.decoded_records),
            space: core.space(&store),
            starved: waits_for.is_some(),
            waits_for,
            readers: store.readers.count(),
            oldest_reader: store.readers.oldest(),
            damage: store.data.register().counts(),
            scrub: self.scrub_status(),
            failed: failed.map(|error| error.to_string()),
        }
    }

    /// Stops the background tasks, flushes the journal's queue, and attests the end of the
    /// journal.
    pub fn close(&self) {
        self.core.wakeup.stop();
        self.core.scrub.stop();
        self.core.store().journal.close();
        self.core.close_secondary();
    }

    /// After [`Self::close`], frees the disk space that the journal has prepared for later frames.
    ///
    /// # Errors
    /// If the engine is open, its journal has failed, or the disk fails. The directory stays valid.
    pub fn shrink_closed(&self) -> Result<(), StorageError> {
        self.core.store().journal.shrink_closed()
    }

    /// The bytes of the pages in use, with those of staged batches. A follower reads the allocation
    /// bitmaps for it. If one is damaged, all pages count as used.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.core.store().used_bytes()
    }
}

/// Counters and gauges. Sizes are in bytes. Counters start at 0 when the engine opens.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EngineStatus {
    /// The generation in use.
    pub generation: Generation,
    /// Length of the data file in pages, as of the applied state.
    pub page_count: u64,
    /// Free pages in the data file; `None` if this node has executed nothing since it last decoded
    /// a record.
    pub free_pages: Option<u64>,
    /// Journal kept on disk.
    pub journal_bytes: u64,
    /// Groups that the journal wrote; each is one write and one sync.
    pub journal_groups: u64,
    /// Bytes that the journal wrote.
    pub journal_bytes_written: u64,
    /// How long each group took to write and sync, in microseconds.
    pub sync_times: Distribution,
    /// Page versions in memory, staged ones included.
    pub version_bytes: usize,
    /// This database's pages in the page cache.
    pub cached_bytes: usize,
    /// Pages that were not in memory, and were read from the data file of this generation.
    pub page_reads: u64,
    /// Records and versions of staged batches.
    pub staged_bytes: usize,
    /// Bytes queued for the journal and not yet durable.
    pub queued_bytes: usize,
    /// Appends, truncations, votes and checkpoints that wait in the journal's queue.
    pub queued_jobs: usize,
    /// How long the oldest queued job has waited.
    pub pending_sync_age: Option<Duration>,
    /// How long jobs have waited since the journal last completed a sync or a job; `None` if no job
    /// waits. On a slow disk this stays near the time of one sync, however many a job waits for.
    pub stalled_for: Option<Duration>,
    /// Transactions applied after the finished checkpoint. A checkpoint ends at the oldest reader's
    /// snapshot, so an old reader increases this lag.
    pub checkpoint_lag_txns: u64,
    /// Bytes of journal from the finished checkpoint to the applied state.
    pub checkpoint_lag_bytes: u64,
    /// Finished checkpoints.
    pub checkpoints: u64,
    /// Tree changes made by executing operations; 0 on a node that has only been a follower.
    pub tree_mutations: u64,
    /// Records that changed nothing because they did not build on the applied state.
    pub void_records: u64,
    /// Records published from staged versions.
    pub published_records: u64,
    /// Records decoded from their bytes.
    pub decoded_records: u64,
    /// The disk space.
    pub space: Space,
    /// Whether accepted writes wait for the resource in [`Self::waits_for`], rather than for a
    /// stalled sync.
    pub starved: bool,
    /// The resource that the journal waits for: disk space (once the reserve is used up), file
    /// descriptors or memory.
    pub waits_for: Option<Shortage>,
    /// Open readers.
    pub readers: usize,
    /// The oldest open reader.
    pub oldest_reader: Option<ReaderInfo>,
    /// Damage found on disk.
    pub damage: DamageCounts,
    /// The progress of the scrub.
    pub scrub: ScrubStatus,
    /// The failed write or sync that stopped all writing. The node must then leave the consensus.
    pub failed: Option<String>,
}
