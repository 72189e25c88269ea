//! Bounds the staleness of a follower's state, for local reads.
//!
//! A heartbeat carries the leader's commit index. Once the follower has applied that index, its
//! state is at least as recent as that heartbeat.

use calamus_disk::ids::LogId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The latest time at which this node is known to have been up to date.
#[derive(Default)]
pub(crate) struct Freshness(Mutex<Moments>);

#[derive(Default)]
struct Moments {
    /// A commit index that was not yet applied when its heartbeat arrived, and the arrival time.
    awaited: Option<(LogId, Instant)>,
    fresh: Option<Instant>,
}

impl Freshness {
    /// Records a heartbeat that arrived at `now`.
    pub(crate) fn record(&self, committed: Option<LogId>, applied: Option<LogId>, now: Instant) {
        let Some(committed) = committed else { return };
        let reached = |log_id: LogId| applied.is_some_and(|applied| applied.index >= log_id.index);
        let mut moments = self.0.lock();
        if let Some((log_id, arrived)) = moments.awaited
            && reached(log_id)
        {
            moments.fresh = Some(arrived);
            moments.awaited = None;
        }
        if reached(committed) {
            moments.fresh = Some(now);
        } else if moments.awaited.is_none() {
            moments.awaited = Some((committed, now));
        }
    }

    pub(crate) fn newest(&self) -> Option<Instant> {
        self.0.lock().fresh
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_age_counts_from_the_heartbeat_whose_commit_is_applied() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let freshness = Freshness::default();
        let at = |index| Some(LogId::new(1, index));
        freshness.record(None, None, start);
        assert_eq!(
            freshness.newest(),
            None,
            "nothing was committed, so nothing is known"
        );
        freshness.record(at(5), at(3), start);
        assert_eq!(freshness.newest(), None);
        freshness.record(at(9), at(5), start + second);
        assert_eq!(
            freshness.newest(),
            Some(start),
            "index 5 was the commit index a second ago"
        );
        freshness.record(at(9), at(9), start + second * 2);
        assert_eq!(freshness.newest(), Some(start + second * 2));
    }
}
