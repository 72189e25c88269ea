//! Limits how often the watchers of a node take a turn, so that load makes their messages larger,
//! not more frequent.
//!
//! Each message costs system calls and wake-ups on both sides. So each turn reserves time on a
//! schedule that all watchers share. If the reservations reach too far into the future, a watcher
//! pauses *after* its turn. Its next message then holds more transactions.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time that a turn reserves if it sends a message: 500 messages a second per worker thread.
const MESSAGE: Duration = Duration::from_millis(2);
/// The time that a turn reserves if nothing matches.
const NO_MATCH: Duration = Duration::from_micros(20);
/// How much unused time a burst can draw on.
const CREDIT: Duration = Duration::from_millis(200);
/// The longest pause, however many watchers there are.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause for each transaction of a turn but the first. Pauses die out if transactions
/// are further apart.
const PAUSE_PER_TXN: Duration = Duration::from_millis(5);

/// The schedule of a node's watchers.
#[derive(Default)]
pub struct Pace {
    /// The end of the last reservation, plus [`CREDIT`].
    reserved: Mutex<Option<Instant>>,
}

impl Pace {
    /// Reserves time for a turn that has just passed `txns` transactions, and returns its pause.
    /// `sent` is whether any matched.
    pub fn after_turn(&self, txns: u64, sent: bool) -> Duration {
        let workers = tokio::runtime::Handle::current().metrics().num_workers() as u32;
        let length = if sent { MESSAGE } else { NO_MATCH };
        self.reserve(length / workers, txns, Instant::now())
    }

    fn reserve(&self, length: Duration, txns: u64, now: Instant) -> Duration {
        let longest = PAUSE_PER_TXN * u32::try_from(txns.saturating_sub(1)).unwrap_or(u32::MAX);
        let mut reserved = self.reserved.lock();
        let start = reserved.unwrap_or(now).max(now);
        let end = (start + length).min(now + CREDIT + MAX_PAUSE);
        *reserved = Some(end);
        end.saturating_duration_since(now + CREDIT).min(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_schedule_makes_watchers_pause() {
        let pace = Pace::default();
        let start = Instant::now();
        let burst = |turns, millis| {
            (0..turns)
                .map(|_| pace.reserve(MESSAGE, 64, start + Duration::from_millis(millis)))
                .max()
        };
        for tenth in 0..100 {
            assert_eq!(burst(40, tenth * 100), Some(Duration::ZERO));
        }
        assert_eq!(
            burst(110, 20_000),
            Some(MESSAGE * 10),
            "idle time earns a limited credit"
        );
        assert_eq!(burst(10_000, 20_000), Some(MAX_PAUSE));
        assert_eq!(
            pace.reserve(MESSAGE, 1, start + Duration::from_secs(20)),
            Duration::ZERO,
            "a lone transaction"
        );
        assert_eq!(
            burst(1, 20_102),
            Some(Duration::ZERO),
            "an overload leaves no debt"
        );
    }
}
