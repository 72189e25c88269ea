//! One stand-by copy is scrubbed at a time, so that all together read at the node's rate.
//!
//! The copies that are due ask again and again, always in the same order. The one with the oldest
//! scrub gets the next turn, so that each gets one even if the node cannot keep its period.

use std::time::Duration;

use tokio::time::Instant;

/// The time for a copy to begin or to renew its turn.
const TURN: Duration = Duration::from_secs(5);
/// A copy that stops asking loses its place after this. A closed one asks at each survey.
const PLACE_KEPT: Duration = Duration::from_secs(25);

#[derive(Default)]
pub struct ScrubTurns {
    taken_until: Option<Instant>,
    next: Option<Waiting>,
}

struct Waiting {
    scrubbed_micros: u64,
    asked_at: Instant,
}

impl ScrubTurns {
    /// Whether a copy that was last scrubbed at `scrubbed_micros` gets the turn.
    pub fn ask(&mut self, scrubbed_micros: u64, now: Instant) -> bool {
        if let Some(next) = &self.next
            && next.scrubbed_micros < scrubbed_micros
            && now < next.asked_at + PLACE_KEPT
        {
            return false;
        }
        if self.taken_until.is_some_and(|until| now < until) {
            self.next = Some(Waiting {
                scrubbed_micros,
                asked_at: now,
            });
            return false;
        }
        self.next = None;
        self.renew(now);
        true
    }

    pub fn renew(&mut self, now: Instant) {
        self.taken_until = Some(now + TURN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_scrub_comes_next_unless_its_copy_stops_asking() {
        let mut turns = ScrubTurns::default();
        let mut now = Instant::now();
        assert_eq!(
            [3, 2, 1].map(|scrubbed| turns.ask(scrubbed, now)),
            [true, false, false]
        );
        now += TURN;
        assert_eq!(
            [4, 1, 2].map(|scrubbed| turns.ask(scrubbed, now)),
            [false, true, false]
        );
        assert!(!turns.ask(4, now + TURN));
        assert!(turns.ask(4, now + PLACE_KEPT));
    }
}
