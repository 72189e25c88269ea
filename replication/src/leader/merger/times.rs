//! The sizes and times of batches, and the log line for a slow one.

use std::time::Duration;

use calamus_disk::histogram::Histogram;
use tokio::time::Instant;

use crate::timings::{SlowLog, millis};

/// The histograms of all batches that this node has proposed. Times are in microseconds.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct BatchTimes {
    /// The transactions in a batch.
    pub txns: Histogram,
    /// The bytes of its record.
    pub bytes: Histogram,
    /// How long its oldest transaction waited for it to begin.
    pub waited: Histogram,
    /// How long it took to execute and seal.
    pub ran: Histogram,
    /// The time from its proposal to its outcome: a quorum has synced it, and this node has applied
    /// it.
    pub replicated: Histogram,
    /// Which batches are logged as slow.
    pub slow: SlowLog,
}

/// The moments in the life of one batch.
#[derive(Clone, Copy)]
pub(super) struct Moments {
    /// When its oldest transaction arrived.
    pub arrived: Instant,
    pub began: Instant,
    pub proposed: Instant,
}

impl BatchTimes {
    /// Records a batch that has just got its outcome. `synced` tells how long this node's own sync
    /// took, if it is over.
    pub(super) fn record(
        &self,
        at: Moments,
        txns: usize,
        bytes: usize,
        synced: impl FnOnce() -> Option<Duration>,
    ) {
        let waited = at.began - at.arrived;
        let ran = at.proposed - at.began;
        let replicated = at.proposed.elapsed();
        self.txns.record(txns as u64);
        self.bytes.record(bytes as u64);
        self.waited.record_time(waited);
        self.ran.record_time(ran);
        self.replicated.record_time(replicated);
        let took = waited + ran + replicated;
        if let Some(left_out) = self.slow.admit(took) {
            tracing::warn!(
                took_ms = millis(took),
                waited_ms = millis(waited),
                ran_ms = millis(ran),
                synced_ms = synced().map(millis),
                replicated_ms = millis(replicated),
                txns,
                bytes,
                left_out,
                "slow write"
            );
        }
    }
}
