//! How old the revisions are, for a retention by age.
//!
//! The leader stores *samples*: a revision, and the [led time](LedTime) at which it was the newest.
//! It stores the led time with them, so that the next leader continues to count. No wall time is
//! used, so a wrong clock compacts nothing early. A leader of an older version stores neither, and
//! its time is not counted.

use std::time::Duration;

use calamus_replication::layer::{LayerError, LayerTxn};
use prost::Message;

use crate::store::{STATE, State, Trees};

const KEY: &[u8] = b"ages";
/// The samples of one retention. History is kept for up to the time between two of them longer.
const SAMPLES: u32 = 20;
const LEAST_DISTANCE: Duration = Duration::from_secs(1);

#[derive(Message)]
pub(super) struct Ages {
    #[prost(uint64, tag = "1")]
    led_millis: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, tag = "1")]
    led_millis: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
}

impl Sample {
    fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_millis(self.led_millis))
    }
}

impl Ages {
    pub fn read(trees: &impl Trees) -> Result<Ages, LayerError> {
        let bytes = trees.value(STATE, KEY)?.unwrap_or_default();
        Ages::decode(bytes).map_err(|error| LayerError::unreadable(STATE, error))
    }

    pub fn store(&self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        txn.put(STATE, KEY, &self.encode_to_vec())
    }

    pub fn led_time(&self) -> Duration {
        Duration::from_millis(self.led_millis)
    }

    /// The newest revision that is known to be older than `retention`.
    pub fn newest_beyond(&self, retention: Duration, now: Duration) -> Option<i64> {
        let sample = self
            .samples
            .iter()
            .rfind(|sample| sample.age(now) >= retention)?;
        Some(sample.revision)
    }

    /// Whether the newest revision should become a sample.
    pub fn lacks_sample(&self, state: &State, retention: Duration, now: Duration) -> bool {
        let distance = LEAST_DISTANCE.max(retention / SAMPLES);
        match self.samples.last() {
            Some(last) => last.revision < state.revision && last.age(now) >= distance,
            None => true,
        }
    }

    /// Moves to the led time `now`, and drops the samples of compacted revisions.
    pub fn advance(&mut self, state: &State, retention: Duration, now: Duration) {
        self.led_millis = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        self.samples
            .retain(|sample| sample.revision > state.oldest());
        if self.lacks_sample(state, retention, now) {
            self.samples.push(Sample {
                led_millis: self.led_millis,
                revision: state.revision,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_compacted_once_it_has_its_age_and_few_samples_are_kept() {
        let retention = Duration::from_secs(40);
        let mut ages = Ages::default();
        let mut state = State::default();
        for second in 0..600 {
            let now = Duration::from_secs(second);
            state.revision = second.cast_signed();
            ages.advance(&state, retention, now);
            state.compacted = ages.newest_beyond(retention, now).or(state.compacted);
            let kept_seconds = state.revision - state.oldest();
            assert!(
                second < 40 || (40..=42).contains(&kept_seconds),
                "{kept_seconds} s at {second} s"
            );
            assert!(ages.samples.len() <= 22);
        }
    }
}
