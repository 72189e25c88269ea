//! Counts values by their order of magnitude, cheaply enough for every call and every sync.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The number of buckets. Bucket `n` holds the values above 2^(n-1), up to 2^n; the last also holds
/// all larger ones.
pub const BUCKETS: usize = 32;

/// A histogram that many threads may record into.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum: AtomicU64,
}

impl Histogram {
    /// Counts a value.
    pub fn record(&self, value: u64) {
        let bucket = (u64::BITS - value.saturating_sub(1).leading_zeros()) as usize;
        self.buckets[bucket.min(BUCKETS - 1)].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    /// Counts a time, in microseconds.
    pub fn record_time(&self, time: Duration) {
        self.record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// The counts so far.
    #[must_use]
    pub fn read(&self) -> Distribution {
        let buckets = self.buckets.each_ref().map(|bucket| bucket.load(Relaxed));
        Distribution {
            buckets,
            sum: self.sum.load(Relaxed),
        }
    }
}

/// The counts of a [`Histogram`] at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// The number of values in each of the [`BUCKETS`].
    pub buckets: [u64; BUCKETS],
    /// The sum of all values.
    pub sum: u64,
}

impl Distribution {
    /// The number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The values that were recorded after `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Distribution) -> Distribution {
        let buckets =
            std::array::from_fn(|at| self.buckets[at].saturating_sub(earlier.buckets[at]));
        Distribution {
            buckets,
            sum: self.sum.saturating_sub(earlier.sum),
        }
    }

    /// Estimates the value below which `share` (0 to 1) of all values lie, within a factor of two.
    /// `None` without values.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut rank = share * self.count() as f64;
        for (bucket, count) in (0..).zip(self.buckets) {
            if count == 0 {
                continue;
            }
            let count = count as f64;
            if rank <= count {
                return Some(2f64.powi(bucket - 1) * (1.0 + rank / count));
            }
            rank -= count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        for (value, bucket) in [
            (0, 0),
            (1, 0),
            (2, 1),
            (3, 2),
            (1024, 10),
            (1025, 11),
            (u64::MAX, BUCKETS - 1),
        ] {
            let histogram = Histogram::default();
            histogram.record(value);
            assert_eq!(
                (histogram.read().buckets[bucket], histogram.read().sum),
                (1, value)
            );
        }
    }

    #[test]
    fn quantiles_cover_only_the_values_since_a_reading() {
        let histogram = Histogram::default();
        (0..1000).for_each(|_| histogram.record(3));
        let earlier = histogram.read();
        (1..=1024).for_each(|value| histogram.record(value));
        let recent = histogram.read().since(&earlier);
        assert_eq!(
            [0.5, 0.75, 1.0].map(|share| recent.quantile(share)),
            [512.0, 768.0, 1024.0].map(Some)
        );
        assert_eq!(earlier.since(&earlier).quantile(0.5), None);
    }
}
