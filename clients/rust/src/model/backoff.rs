//! The delay before a retry.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Exponential backoff between attempts. The upper bound of the delay doubles from `first` to
/// `most`. Jitter keeps clients that failed together from retrying together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The upper bound of the first delay.
    pub first: Duration,
    /// The upper bound of every delay.
    pub most: Duration,
}

impl Default for Backoff {
    /// From 10 ms, about the duration of an immediate election, to 500 ms, the minimum election
    /// timeout.
    fn default() -> Self {
        Backoff {
            first: Duration::from_millis(10),
            most: Duration::from_millis(500),
        }
    }
}

impl Backoff {
    /// The delay after `failures` consecutive failures (at least 1): between half the bound and the
    /// bound.
    pub(crate) fn wait(&self, failures: u32, rng: &mut impl Rng) -> Duration {
        let doublings = failures.saturating_sub(1).min(20);
        let bound = self.first.saturating_mul(1 << doublings).min(self.most);
        bound.mul_f64(rng.random_range(0.5..=1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn delays_double_with_jitter_up_to_the_maximum() {
        let mut rng = rand::rngs::SmallRng::seed_from_u64(7);
        let backoff = Backoff {
            first: Duration::from_millis(10),
            most: Duration::from_millis(100),
        };
        let mut distinct = std::collections::BTreeSet::new();
        for failures in 1..40 {
            let bound =
                Duration::from_millis(10 << (failures - 1).min(4)).min(Duration::from_millis(100));
            let wait = backoff.wait(failures, &mut rng);
            assert!(
                wait <= bound && wait >= bound / 2,
                "{failures}: {wait:?} of {bound:?}"
            );
            distinct.insert(wait);
        }
        assert!(distinct.len() > 30, "waits must differ: {distinct:?}");
    }
}
