//! The combined rate limit of a node's seed streams, which leaves disk bandwidth for writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use calamus_engine::replica::RateLimiter;
use parking_lot::Mutex;

/// A rate limit that several streams share.
pub struct Pace {
    limiter: Mutex<RateLimiter>,
    created: Instant,
    streams: AtomicU64,
}

impl Pace {
    /// Creates a limit of `bytes_per_second`; 0 means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        let limiter = Mutex::new(RateLimiter::new(bytes_per_second));
        Self {
            limiter,
            created: Instant::now(),
            streams: AtomicU64::new(0),
        }
    }

    /// Counts a new or resumed stream.
    pub(crate) fn begins(&self) {
        self.streams.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of streams so far.
    pub(crate) fn streams(&self) -> u64 {
        self.streams.load(Ordering::Relaxed)
    }

    /// Reserves `bytes` and returns how long to wait before sending them. Unused capacity does not
    /// accumulate.
    #[must_use]
    pub fn wait(&self, bytes: u64, now: Instant) -> Duration {
        self.limiter
            .lock()
            .reserve(bytes, now.saturating_duration_since(self.created))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn streams_share_the_rate_and_nothing_is_saved_up() {
        let pace = Pace::new(1_000);
        let now = Instant::now();
        let seconds = Duration::from_secs;
        assert_eq!(pace.wait(2_000, now), seconds(0));
        assert_eq!(pace.wait(1_000, now), seconds(2), "after the first");
        assert_eq!(pace.wait(1_000, now + seconds(1)), seconds(2), "after both");
        assert_eq!(pace.wait(1_000, now + seconds(100)), seconds(0));
        assert_eq!(
            pace.wait(1_000, now + seconds(100)),
            seconds(1),
            "the pause before was not saved up"
        );
        assert_eq!(Pace::new(0).wait(u64::MAX, now), seconds(0));
    }
}
