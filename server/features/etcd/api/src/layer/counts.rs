//! What the layer counts for the host's metrics.

use std::sync::atomic::AtomicU64;

use calamus_disk::histogram::Histogram;

/// What a node's [layer](crate::EtcdLayer) has done while the node led. Work is counted before its
/// commit, so the next leader may count the last of it again.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LeaderCounts {
    /// The leases that have expired.
    pub expired_leases: AtomicU64,
    /// The time of the last compaction, in seconds since 1970; 0 before the first.
    pub compacted_at_seconds: AtomicU64,
    /// The changes that were removed from the history.
    pub swept_changes: AtomicU64,
    /// The time of each part of that removal, in milliseconds.
    pub sweep_millis: Histogram,
    /// The time from each compaction to the end of its removal, in milliseconds. Compactions that
    /// overlap count as one.
    pub compaction_millis: Histogram,
}
