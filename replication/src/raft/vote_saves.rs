//! Measures how long saving a vote takes.
//!
//! The save shares the journal's queue with frames. The core blocks on it, handles no messages and
//! reports stale metrics. This latency dominates an election, so `election::failover` derives its
//! timeouts from it. Only recent saves count, because disk latency varies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of saves to remember. An election with retries takes about three per node.
const REMEMBERED: usize = 8;

/// The durations of recent saves. Clones share them.
#[derive(Clone, Default, Debug)]
pub(crate) struct VoteSaves(Arc<Mutex<Saves>>);

#[derive(Default, Debug)]
struct Saves {
    done: VecDeque<Duration>,
    /// The core saves one vote at a time.
    in_flight: Option<Instant>,
}

/// Held while a vote is saved.
pub(crate) struct Saving<'a>(&'a VoteSaves);

impl Drop for Saving<'_> {
    fn drop(&mut self) {
        let since = self.0.0.lock().in_flight.take();
        if let Some(since) = since {
            self.0.note(since.elapsed());
        }
    }
}

impl VoteSaves {
    /// Starts timing a save.
    pub(crate) fn begin(&self) -> Saving<'_> {
        self.0.lock().in_flight = Some(Instant::now());
        Saving(self)
    }

    /// Records the duration of a save.
    pub(crate) fn note(&self, took: Duration) {
        let done = &mut self.0.lock().done;
        done.push_back(took);
        if done.len() > REMEMBERED {
            done.pop_front();
        }
    }

    /// Whether a vote is being saved.
    pub(crate) fn is_saving(&self) -> bool {
        self.0.lock().in_flight.is_some()
    }

    /// The longest recent save, including one in progress.
    pub(crate) fn longest(&self) -> Duration {
        let saves = self.0.lock();
        let in_flight = saves.in_flight.map(|since| since.elapsed());
        saves
            .done
            .iter()
            .copied()
            .chain(in_flight)
            .max()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_long_save_is_forgotten_after_a_few_short_ones() {
        let saves = VoteSaves::default();
        assert_eq!(saves.longest(), Duration::ZERO);
        let millis = Duration::from_millis;
        saves.note(millis(700));
        for count in 1..REMEMBERED as u64 {
            saves.note(millis(count));
            assert_eq!(saves.longest(), millis(700));
        }
        saves.note(millis(3));
        assert_eq!(saves.longest(), millis(REMEMBERED as u64 - 1));
    }
}
