//! Confirms the deadlines of the catalog by the monotonic clock.
//!
//! A deadline is a time of the wall clock, because it must outlast restarts. But that clock may jump,
//! on the node that sets a deadline or on the leader that acts on it, and a deletion is final. So the
//! planner also waits for a timer:
//!
//! | the wall clock at a look of the planner | the timer |
//! | --- | --- |
//! | is before the deadline | starts again, with the time that is left |
//! | is after it, at the first look | starts, with the time by which it is late |
//! | is after it, at a later look | continues |
//!
//! With a steady clock and one leader, the timer ends at the deadline. No timer is longer than
//! [`LONGEST_TIMER`], so a clock that stays wrong for longer is believed. So is, after that time, a
//! deadline that a wrong clock has set too early.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use calamus_host::catalog::{AT_ONCE, Catalog, Entry, State};

/// The time for a creation that restores nothing.
pub const CREATION_MICROS: u64 = 120_000_000;
const LONGEST_TIMER: Duration = Duration::from_secs(600);

struct Timer {
    deadline_micros: u64,
    ends_at: Instant,
}

/// The timers of one leader, by the ids of their entries.
#[derive(Default)]
pub struct Timers(BTreeMap<String, Timer>);

fn deadline_of(entry: &Entry) -> Option<u64> {
    match entry.state() {
        State::Creating => Some(entry.created_micros.saturating_add(CREATION_MICROS)),
        State::Dropping | State::Dropped | State::Failed => Some(entry.delete_at_micros),
        _ => None,
    }
}

impl Timers {
    /// Takes one look. `wall_micros` counts from 1970.
    pub fn update(&mut self, catalog: &Catalog, wall_micros: u64, now: Instant) {
        let mut earlier = std::mem::take(&mut self.0);
        for entry in catalog.entries() {
            let Some(deadline_micros) = deadline_of(entry) else {
                continue;
            };
            let has_passed = deadline_micros <= wall_micros;
            let distance = Duration::from_micros(deadline_micros.abs_diff(wall_micros));
            let timer = match earlier.remove(&entry.id) {
                Some(timer) if has_passed && timer.deadline_micros == deadline_micros => timer,
                _ => Timer {
                    deadline_micros,
                    ends_at: now + distance.min(LONGEST_TIMER),
                },
            };
            self.0.insert(entry.id.clone(), timer);
        }
    }

    /// Whether the timer for the present deadline of `entry` has ended.
    pub fn has_ended(&self, entry: &Entry, now: Instant) -> bool {
        let deadline = deadline_of(entry);
        let has_ended =
            |timer: &Timer| Some(timer.deadline_micros) == deadline && timer.ends_at <= now;
        deadline == Some(AT_ONCE) || self.0.get(&entry.id).is_some_and(has_ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::next_change;
    use crate::test_cluster::TestCluster;
    use calamus_host::catalog::Change;

    const DAY: u64 = 86_400;

    /// The first look at which the planner deletes a dropped database. A look has the seconds of the
    /// monotonic clock and of the wall clock.
    fn deleting_look(deadline_seconds: u64, looks: &[(u64, u64)]) -> Option<usize> {
        let mut cluster = TestCluster::of("abc");
        let id = cluster.add("abc");
        cluster.entry(&id).set_state(State::Dropped);
        cluster.entry(&id).delete_at_micros = deadline_seconds * 1_000_000;
        let catalog = cluster.catalog();
        let start = Instant::now();
        let mut timers = Timers::default();
        looks.iter().position(|(monotonic, wall)| {
            let now = start + Duration::from_secs(*monotonic);
            let wall_micros = wall * 1_000_000;
            timers.update(&catalog, wall_micros, now);
            let has_ended = |entry: &Entry| timers.has_ended(entry, now);
            next_change(&catalog, &cluster.nodes(), wall_micros, has_ended) != Change::Nothing
        })
    }

    #[test]
    fn a_steady_clock_deletes_on_time() {
        assert_eq!(deleting_look(5, &[(0, 0), (4, 4), (5, 5)]), Some(2));
        assert_eq!(deleting_look(AT_ONCE, &[(0, DAY)]), Some(0));
    }

    #[test]
    fn a_jump_of_the_clock_deletes_nothing_unless_it_lasts() {
        let two_jumps = [(0, 0), (1, 9 * DAY), (700, 700), (701, 9 * DAY)];
        assert_eq!(deleting_look(DAY, &two_jumps), None);
        let lasting = [0, 599, 600].map(|seconds| (seconds, 9 * DAY + seconds));
        assert_eq!(deleting_look(DAY, &lasting), Some(2));
    }
}
