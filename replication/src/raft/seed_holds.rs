//! Keeps the leader from purging the entries that a follower needs after its seeding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, LogIndex};
use parking_lot::Mutex;

/// How long a hold outlives its seeding, so that replication has time to resume.
const HOLD_AFTER_SEEDING: Duration = Duration::from_secs(10);

/// The log ids that running seedings still need.
#[derive(Clone, Default)]
pub struct SeedHolds(Arc<Mutex<Holds>>);

#[derive(Default)]
struct Holds {
    next: u64,
    held: BTreeMap<u64, Vec<LogIndex>>,
}

impl SeedHolds {
    /// Holds everything after `log_id` until some time after the guard is dropped.
    #[must_use]
    pub fn hold(&self, log_id: LogId) -> SeedHold {
        let mut holds = self.0.lock();
        holds.next += 1;
        let key = holds.next;
        holds.held.insert(key, vec![log_id.index]);
        SeedHold {
            holds: self.clone(),
            key,
        }
    }

    /// The lowest held index, ignoring holds that retain more than `most` bytes. `bytes_from`
    /// returns the size of the journal after an index.
    ///
    /// A hold before `purged` is ignored too. Its log is gone, so it could only prevent every later
    /// purge.
    pub(crate) fn lowest(
        &self,
        purged: Option<LogIndex>,
        most: u64,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> Option<LogIndex> {
        let holds = self.0.lock();
        holds
            .held
            .values()
            .flatten()
            .copied()
            .filter(|held| Some(*held) >= purged)
            .filter(|held| bytes_from(*held) <= most)
            .min()
    }
}

/// Keeps the log for a seeding.
pub struct SeedHold {
    holds: SeedHolds,
    key: u64,
}

impl SeedHold {
    /// The seeding has reached `log_id`.
    pub fn reached(&self, log_id: LogId) {
        if let Some(held) = self.holds.0.lock().held.get_mut(&self.key) {
            held.push(log_id.index);
        }
    }
}

impl Drop for SeedHold {
    fn drop(&mut self) {
        let holds = self.holds.clone();
        let key = self.key;
        let release = move || {
            holds.0.lock().held.remove(&key);
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                runtime.spawn(async move {
                    tokio::time::sleep(HOLD_AFTER_SEEDING).await;
                    release();
                });
            }
            Err(_) => release(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_is_ignored_once_it_retains_too_much() {
        let holds = SeedHolds::default();
        let hold = holds.hold(LogId::new(1, 10));
        // A journal that ends at `end`, with one byte per entry.
        let from = |end: u64| move |held: LogIndex| end - held.0;
        assert_eq!(holds.lowest(None, 100, from(110)), Some(LogIndex(10)));
        assert_eq!(holds.lowest(None, 100, from(111)), None);
        hold.reached(LogId::new(1, 90));
        assert_eq!(
            holds.lowest(None, 100, from(110)),
            Some(LogIndex(10)),
            "replication resumes there"
        );
        assert_eq!(holds.lowest(None, 100, from(111)), Some(LogIndex(90)));
        drop(hold);
        assert_eq!(holds.lowest(None, 100, from(90)), None);
    }

    #[test]
    fn a_hold_counts_until_the_entry_after_it_is_purged() {
        let holds = SeedHolds::default();
        let hold = holds.hold(LogId::new(1, 10));
        hold.reached(LogId::new(1, 90));
        let lowest = |purged| holds.lowest(Some(LogIndex(purged)), 100, |_| 0);
        assert_eq!(lowest(10), Some(LogIndex(10)));
        assert_eq!(lowest(11), Some(LogIndex(90)));
        assert_eq!(lowest(91), None);
    }
}
