//! Finds the entries whose time is over.
//!
//! A dropped database is deleted by [counted time](calamus_host::ages). A creation has no data to
//! lose, so a timer in the leader's memory is enough to keep a wrong clock from failing it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_host::catalog::{AT_ONCE, Catalog, Entry, State};
use calamus_host::database::Database;

use crate::rules::DEFAULT_KEEP_SECONDS;

/// The time for a creation that restores nothing.
pub const CREATION_MICROS: u64 = 120_000_000;

/// When this leader first saw each creation, by the id of its entry.
#[derive(Default)]
pub struct Creations(BTreeMap<String, Instant>);

impl Creations {
    /// Starts a timer for each new creation.
    pub fn update(&mut self, catalog: &Catalog) {
        let mut earlier = std::mem::take(&mut self.0);
        for entry in catalog.entries() {
            if entry.state() == State::Creating {
                let seen_at = earlier.remove(&entry.id).unwrap_or_else(Instant::now);
                self.0.insert(entry.id.clone(), seen_at);
            }
        }
    }

    pub fn is_late(&self, entry: &Entry) -> bool {
        let limit = Duration::from_micros(CREATION_MICROS);
        let seen_at = self.0.get(&entry.id);
        seen_at.is_some_and(|at| at.elapsed() >= limit)
    }
}

/// The dropped databases that have been kept for their time.
pub async fn expired_drops(catalog: &Catalog, database: &Database) -> Vec<Arc<Entry>> {
    let is_dropped = |entry: &&Arc<Entry>| entry.state() == State::Dropped;
    let mut dropped: Vec<_> = catalog.entries().filter(is_dropped).cloned().collect();
    let mut times = None;
    if dropped
        .iter()
        .any(|entry| entry.delete_at_micros != AT_ONCE)
    {
        times = Times::read(database).await;
    }
    dropped.retain(|entry| {
        entry.delete_at_micros == AT_ONCE || times.is_some_and(|times| times.have_passed(entry))
    });
    dropped
}

#[derive(Clone, Copy)]
struct Times {
    counted: Duration,
    /// The cutoff for the default of `--keep`, in microseconds since 1970.
    cutoff_micros: i64,
}

impl Times {
    const ASSUMED_KEEP: Duration = Duration::from_secs(DEFAULT_KEEP_SECONDS);

    async fn read(database: &Database) -> Option<Times> {
        let ages = &database.host.ages;
        let counted = ages.counted(&database.node).await.ok()?;
        let wall_micros = database.node.wall_clock().micros();
        Some(Times {
            counted,
            cutoff_micros: ages.cutoff_micros(Self::ASSUMED_KEEP, wall_micros),
        })
    }

    fn have_passed(self, entry: &Entry) -> bool {
        if let Some(micros) = entry.delete_at_counted_micros {
            return self.counted >= Duration::from_micros(micros);
        }
        // After a full disk or an older release, the entry has a date and no length of time. With a
        // steady clock, any assumed length gives the same result.
        let dropped_micros =
            i128::from(entry.delete_at_micros) - Self::ASSUMED_KEEP.as_micros().cast_signed();
        dropped_micros <= i128::from(self.cutoff_micros)
    }
}

#[cfg(test)]
mod tests {
    use calamus_host::ages::ClockLog;

    use super::*;

    const HOUR_MICROS: u64 = 3_600_000_000;

    #[test]
    fn the_drop_of_an_older_release_waits_for_its_hour_although_the_clock_is_set_ahead() {
        let dropped_micros = 1000 * HOUR_MICROS;
        let entry = Entry {
            delete_at_micros: dropped_micros + HOUR_MICROS,
            ..Entry::default()
        };
        let has_passed = |step_hours: u64, minutes: u64| {
            let waited = Duration::from_secs(60 * minutes);
            let stepped_micros = dropped_micros + step_hours * HOUR_MICROS;
            let now_micros = stepped_micros + waited.as_micros() as u64;
            let mut log = ClockLog::default();
            log.advance(Duration::ZERO, dropped_micros);
            log.advance(Duration::ZERO, stepped_micros);
            log.advance(waited, now_micros);
            let times = Times {
                counted: log.counted(),
                cutoff_micros: log.cutoff_micros(Times::ASSUMED_KEEP, now_micros),
            };
            times.have_passed(&entry)
        };
        for step_hours in [0, 1, 9000] {
            assert!(!has_passed(step_hours, 59), "{step_hours}");
            assert!(has_passed(step_hours, 60), "{step_hours}");
        }
    }

    #[test]
    fn the_stored_form_of_a_counted_deadline_stays() {
        let entry: Entry = prost::Message::decode(&b"\xb8\x01\x07"[..]).unwrap();
        assert_eq!(entry.delete_at_counted_micros, Some(7));
    }

    #[test]
    fn a_counted_deadline_passes_with_the_count_whatever_the_date_says() {
        let entry = Entry {
            delete_at_micros: 1000 * HOUR_MICROS,
            delete_at_counted_micros: Some(HOUR_MICROS),
            ..Entry::default()
        };
        for cutoff_micros in [0, i64::MAX] {
            for (counted_micros, has_passed) in [(HOUR_MICROS - 1, false), (HOUR_MICROS, true)] {
                let times = Times {
                    counted: Duration::from_micros(counted_micros),
                    cutoff_micros,
                };
                assert_eq!(times.have_passed(&entry), has_passed, "{cutoff_micros}");
            }
        }
    }
}
