//! Paces the scrub so that a pass takes the configured time and stays within the maximum rate.
//!
//! The scrub pauses while the journal or a checkpoint is writing, unless it already lags by
//! [`LAG_PERMILLE`]. It runs at full speed if a caller waits for the pass. [`ScrubPace`] decides
//! from samples alone.

use std::time::Duration;

/// The share of a pass by which the scrub may lag to relieve writers.
const LAG_PERMILLE: u64 = 100;
/// The pause while the disk is busy.
const PAUSE: Duration = Duration::from_millis(20);

/// The longest target of the first pass after a start.
const FIRST_PASS: Duration = Duration::from_secs(3600);

/// The target duration of the pass that follows `passes` complete ones since the start.
///
/// Every start begins a new pass. The first is short, so that a node which restarts every night
/// still completes it.
pub(crate) fn target_after(passes: u64, configured: Duration) -> Duration {
    if passes == 0 {
        configured.min(FIRST_PASS)
    } else {
        configured
    }
}

/// The measurements that [`ScrubPace`] decides on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScrubSample {
    /// Time since the pass began.
    pub(crate) time: Duration,
    /// Whether the journal or a checkpoint has pending writes.
    pub(crate) busy: bool,
    /// Whether a caller waits for the pass.
    pub(crate) awaited: bool,
}

/// The pace of one pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScrubPace {
    total_bytes: u64,
    /// How long the pass takes.
    length: Duration,
}

impl ScrubPace {
    /// Spreads `total_bytes` over the `target` duration, or longer if `max_rate` (bytes per second)
    /// requires it.
    pub(crate) fn new(total_bytes: u64, target: Duration, max_rate: u64) -> Self {
        let shortest = u128::from(total_bytes) * 1_000_000_000 / u128::from(max_rate.max(1));
        let shortest = Duration::from_nanos(u64::try_from(shortest).unwrap_or(u64::MAX));
        Self {
            total_bytes: total_bytes.max(1),
            length: target.max(shortest),
        }
    }

    pub(crate) fn length(&self) -> Duration {
        self.length
    }

    /// The time at which `done_bytes` should have been read.
    fn due_at(&self, done_bytes: u64) -> Duration {
        let done = done_bytes.min(self.total_bytes);
        let nanos = self.length.as_nanos() * u128::from(done) / u128::from(self.total_bytes);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// How long to pause after `done_bytes`; `None` to continue. Call it again after each pause.
    pub(crate) fn wait(&self, done_bytes: u64, sample: &ScrubSample) -> Option<Duration> {
        if sample.awaited {
            return None;
        }
        let due_at = self.due_at(done_bytes);
        if sample.time < due_at {
            return Some(due_at - sample.time);
        }
        let lag = sample.time - due_at;
        let may_lag = lag.as_nanos() < self.length.as_nanos() * u128::from(LAG_PERMILLE) / 1000;
        (sample.busy && may_lag && done_bytes < self.total_bytes).then_some(PAUSE)
    }
}
