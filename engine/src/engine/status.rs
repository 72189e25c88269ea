//! The engine's counters and gauges.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::Generation;

use super::Engine;
use super::log::journal_distance;
use crate::engine::scrub::ScrubStatus;
use crate::space::Space;
use crate::space::patience::Shortage;
use crate::store::damage::DamageCounts;
use crate::store::versions::ReaderInfo;

/// Counters and gauges. Sizes are in bytes. Counters start at 0 when the engine opens.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EngineStatus {
    /// The generation in use.
    pub generation: Generation,
    /// Length of the data file in pages, as of the applied state.
    pub page_count: u64,
    /// Free pages in the data file; `None` if this node has executed nothing since it last decoded a record.
    pub free_pages: Option<u64>,
    /// Journal kept on disk.
    pub journal_bytes: u64,
    /// Groups that the journal wrote; each is one write and one sync.
    pub journal_groups: u64,
    /// Bytes that the journal wrote.
    pub journal_bytes_written: u64,
    /// Page versions in memory, staged ones included.
    pub version_bytes: usize,
    /// Records and versions of staged batches.
    pub staged_bytes: usize,
    /// Bytes queued for the journal and not yet durable.
    pub queued_bytes: usize,
    /// Appends, truncations, votes and checkpoints that wait in the journal's queue.
    pub queued_jobs: usize,
    /// How long the oldest queued job has waited.
    pub pending_sync_age: Option<Duration>,
    /// Transactions applied after the finished checkpoint. A checkpoint ends at the oldest reader's snapshot, so an old
    /// reader increases this lag.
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
    /// Whether accepted writes wait for the resource in [`Self::waits_for`], rather than for a stalled sync.
    pub starved: bool,
    /// The resource that the journal waits for: disk space (once the reserve is used up), file descriptors or memory.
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

impl Engine {
    /// Counters and gauges.
    #[must_use]
    pub fn status(&self) -> EngineStatus {
        let core = &self.core;
        let store = core.store();
        let staged = store.staged();
        let checkpoint = core.meta.checkpoint();
        let (page_count, free_pages, applied) = {
            let head = store.head.lock();
            let free = head.allocator.as_ref().map(|allocator| u64::from(allocator.free_pages()));
            (u64::from(head.view.superblock.page_count), free, head.view.applied.clone())
        };
        let journal = store.journal.stats();
        let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let waits_for = store.journal.waits_for();
        let failed = core.failed.lock().clone().or_else(|| store.journal.poisoned());
        EngineStatus {
            generation: store.generation,
            page_count,
            free_pages,
            journal_bytes: journal.bytes_kept,
            journal_groups: journal.groups,
            journal_bytes_written: journal.bytes_written,
            version_bytes: store.versions.bytes(),
            staged_bytes: staged.bytes,
            queued_bytes: journal.queued_bytes,
            queued_jobs: journal.queued_jobs,
            pending_sync_age: store.journal.oldest_pending(),
            checkpoint_lag_txns: applied.txn_id.0.saturating_sub(checkpoint.txn_id.0),
            checkpoint_lag_bytes: journal_distance(&store, checkpoint.log_end().next_index(), applied.log_id)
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
}
