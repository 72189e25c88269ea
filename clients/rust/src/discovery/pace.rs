//! How often a client asks the nodes for their term while its calls wait. This module does no I/O.
//!
//! It matters for older nodes, which hold no question. With those, a failover needs quick rounds,
//! but only for a moment. Calls that are merely slow would cause them for ever. So the client has a
//! budget of quick rounds, and earns one back per [`SLOW_ROUND`]. An election restores the whole
//! budget.

use std::time::Duration;

use tokio::time::Instant;

/// The time between rounds while the budget lasts. On average, half of it adds to a failover.
const QUICK_ROUND: Duration = Duration::from_millis(20);
/// The time between rounds once the budget is spent.
const SLOW_ROUND: Duration = Duration::from_millis(250);
/// The budget. It lasts until a call has waited for about a second.
const QUICK_ROUNDS: u32 = 40;

/// When the next round of questions may begin.
#[derive(Debug, Default)]
pub(super) struct Pace {
    last_round: Option<Instant>,
    /// The time that it takes, from `last_round`, to earn back all spent rounds.
    debt: Duration,
}

impl Pace {
    /// The time from `now` until the next round. Zero if one is due.
    pub fn wait(&self, now: Instant) -> Duration {
        let Some(last_round) = self.last_round else {
            return Duration::ZERO;
        };
        let overdrawn = self.debt.saturating_sub(SLOW_ROUND * QUICK_ROUNDS);
        let due = last_round + overdrawn.max(QUICK_ROUND);
        due.saturating_duration_since(now)
    }

    /// Spends a round, if one is due.
    pub fn take_round(&mut self, now: Instant) -> bool {
        if !self.wait(now).is_zero() {
            return false;
        }
        let earned = self.last_round.map_or(Duration::ZERO, |last| now - last);
        self.debt = self.debt.saturating_sub(earned) + SLOW_ROUND;
        self.last_round = Some(now);
        true
    }

    pub fn restore_budget(&mut self) {
        self.debt = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each round as soon as it is due, and returns the waits before them.
    fn waits(pace: &mut Pace, now: &mut Instant, rounds: u32) -> Vec<Duration> {
        let take = |_| {
            let wait = pace.wait(*now);
            *now += wait;
            assert!(pace.take_round(*now));
            assert!(!pace.take_round(*now), "another call shares this round");
            wait
        };
        (0..rounds).map(take).collect()
    }

    #[test]
    fn rounds_are_quick_until_the_budget_is_spent() {
        let waits = waits(&mut Pace::default(), &mut Instant::now(), 100);
        assert_eq!(waits[0], Duration::ZERO);
        assert_eq!(waits[1..=40], [QUICK_ROUND; 40]);
        assert_eq!(waits[50..], [SLOW_ROUND; 50]);
    }

    #[test]
    fn an_election_or_a_calm_time_restores_the_budget() {
        let mut pace = Pace::default();
        let mut now = Instant::now();
        waits(&mut pace, &mut now, 100);
        pace.restore_budget();
        assert_eq!(waits(&mut pace, &mut now, 40), [QUICK_ROUND; 40]);

        waits(&mut pace, &mut now, 100);
        now += SLOW_ROUND * QUICK_ROUNDS;
        assert_eq!(waits(&mut pace, &mut now, 40)[1..], [QUICK_ROUND; 39]);
    }
}
