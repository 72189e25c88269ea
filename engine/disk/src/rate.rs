//! A limit on bytes per second. It reads no clock and never sleeps, so both threads and async tasks
//! can use it.

use std::time::Duration;

/// Schedules transfers one after another at a fixed rate. Idle time earns no burst.
///
/// `now` is always the time since a fixed moment of the caller's choice.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    /// When the last reserved transfer ends.
    busy_until: Duration,
}

impl RateLimiter {
    /// Creates a limiter. A rate of 0 means no limit.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            busy_until: Duration::ZERO,
        }
    }

    /// How long a transfer of `bytes` takes at this rate.
    #[must_use]
    pub fn time_for(&self, bytes: u64) -> Duration {
        let nanos = (u128::from(bytes) * 1_000_000_000)
            .checked_div(self.bytes_per_second.into())
            .unwrap_or(0);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Reserves time for a transfer of `bytes`. Returns how long to wait before starting it.
    pub fn reserve(&mut self, bytes: u64, now: Duration) -> Duration {
        let wait = self.backlog(now);
        self.busy_until = (now + wait).saturating_add(self.time_for(bytes));
        wait
    }

    /// How long it takes until all reserved transfers have ended.
    #[must_use]
    pub fn backlog(&self, now: Duration) -> Duration {
        if self.bytes_per_second == 0 {
            Duration::ZERO
        } else {
            self.busy_until.saturating_sub(now)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_queue_up_and_idle_time_earns_no_burst() {
        let seconds = Duration::from_secs;
        let mut limiter = RateLimiter::new(1_000);
        assert_eq!(limiter.reserve(2_000, seconds(0)), seconds(0));
        assert_eq!(limiter.reserve(1_000, seconds(0)), seconds(2));
        assert_eq!(limiter.reserve(1_000, seconds(1)), seconds(2));
        assert_eq!(limiter.backlog(seconds(1)), seconds(3));
        assert_eq!(limiter.reserve(1_000, seconds(100)), seconds(0));
        assert_eq!(limiter.reserve(1_000, seconds(100)), seconds(1));
    }

    #[test]
    fn a_rate_of_zero_never_waits() {
        let mut limiter = RateLimiter::new(0);
        for now in [5, 5, 4].map(Duration::from_secs) {
            assert_eq!(limiter.reserve(u64::MAX, now), Duration::ZERO);
        }
    }
}
