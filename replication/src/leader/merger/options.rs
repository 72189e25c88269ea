//! The merger's settings, and the reasons for their defaults.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use calamus_engine::journal::MAX_PAYLOAD_BYTES;
use calamus_engine::replica::FailPoints;

use crate::leader::execute::Limits;
use crate::leader::sessions::SessionLimits;

/// A source of wall time, in microseconds since 1970.
#[derive(Clone)]
pub struct WallClock(pub Arc<dyn Fn() -> u64 + Send + Sync>);

impl WallClock {
    /// The machine's clock.
    #[must_use]
    pub fn system() -> Self {
        Self(Arc::new(|| {
            let since = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
        }))
    }

    /// The time now.
    #[must_use]
    pub fn micros(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// The merger's options.
#[derive(Clone, Debug)]
pub struct MergerOptions {
    /// The size limits of a transaction.
    pub limits: Limits,
    /// The maximum number of batches in flight. Four keep the journals busy while the next batch
    /// accumulates. More would only make the batches smaller.
    pub pipeline_batches: usize,
    /// No batch begins while this many record bytes are in flight. Every node holds them in memory.
    pub pipeline_bytes: usize,
    /// A batch ends when its requests reach this size, in bytes. It is large enough to amortise a
    /// sync, and small enough that a follower can write one batch while it receives the next.
    pub batch_bytes: usize,
    /// The maximum record size, in bytes. A transaction that exceeds it on its own is rejected.
    pub record_bytes: usize,
    /// The capacity of the queue, in bytes. Clients wait while it is full.
    pub queue_bytes: usize,
    /// No batch begins while read-only answers of this many bytes await confirmation.
    pub held_result_bytes: usize,
    /// The timeout of a transaction that does not set one.
    pub default_timeout: Duration,
    /// The retry delay for the quorum round that follows a refusal.
    pub settle_pause: Duration,
    /// The clock that timestamps records.
    pub clock: WallClock,
    /// Replaces the monotonic clock.
    #[cfg(test)]
    pub(crate) uptime: Option<WallClock>,
    /// The limits of sessions.
    pub sessions: SessionLimits,
    /// How often the leader checks for expired sessions.
    pub expiry_interval: Duration,
    /// Faults to inject, so that tests can prove that they detect them. The default comes from
    /// `CALAMUS_MUTANTS`.
    ///
    /// | name | fault |
    /// | --- | --- |
    /// | `staged_kept_after_refusal` | staged batches survive a refusal, and staging continues on top of them |
    /// | `merger_panics` | the merger panics at its first batch |
    /// | `session_result_not_in_batch` | the outcome of a session transaction is stored one batch late |
    /// | `forwarded_copy_in_later_term` | a forwarded transaction runs regardless of the term that it names |
    /// | `failed_guard_from_staged_state` | read-only answers are sent without confirmation |
    #[cfg(any(test, feature = "mutants"))]
    pub fail_points: FailPoints,
}

impl Default for MergerOptions {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            pipeline_batches: 4,
            pipeline_bytes: 32 << 20,
            batch_bytes: 1 << 20,
            record_bytes: MAX_PAYLOAD_BYTES,
            queue_bytes: 64 << 20,
            held_result_bytes: 64 << 20,
            default_timeout: Duration::from_secs(10),
            settle_pause: Duration::from_millis(10),
            clock: WallClock::system(),
            #[cfg(test)]
            uptime: None,
            sessions: SessionLimits::default(),
            expiry_interval: Duration::from_secs(1),
            #[cfg(any(test, feature = "mutants"))]
            fail_points: FailPoints::from_environment(),
        }
    }
}

impl MergerOptions {
    pub(super) fn fail_points(&self) -> FailPoints {
        #[cfg(any(test, feature = "mutants"))]
        return self.fail_points;
        #[cfg(not(any(test, feature = "mutants")))]
        FailPoints::from_environment()
    }
}
