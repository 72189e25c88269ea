//! Durations as the protocol has them.

use std::time::Duration;

/// Rounds up, so that nothing expires early.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
