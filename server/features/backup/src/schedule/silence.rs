//! Measures how long the holder of a claim has been silent, across restarts of the nodes that wait.
//!
//! A claim expires once its record is unchanged for [`LEASE`]. If each node counted from its own
//! start, nodes that restart more often than that would wait for a dead holder for ever. So they
//! store what they have counted, with the record's version, and continue from the highest count.
//!
//! No clocks are compared. A node adds only time that passed after it had seen the version, or
//! after it had read a stored count. So a count never exceeds the true time since that version was
//! written. A takeover is guarded by the version, so a count for a record that has since changed
//! has no effect.

use std::time::Duration;

use calamus_replication::Node;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::record::VersionedRecord;
use super::{LEASE, POLL_INTERVAL, RENEW, notes};

/// A count is stored once it is this far ahead of the stored one.
const STEP: Duration = Duration::from_millis(500);

/// The stored count.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Counted {
    version: u64,
    millis: u64,
}

/// This node's count for one target.
pub(super) struct Silence {
    began: Instant,
    /// The record's version; `None` before the first reading.
    version: Option<u64>,
    counted: Duration,
    counted_at: Instant,
}

impl Default for Silence {
    fn default() -> Silence {
        let now = Instant::now();
        Silence {
            began: now,
            version: None,
            counted: Duration::ZERO,
            counted_at: now,
        }
    }
}

impl Silence {
    /// Returns a time for which the record has at least been unchanged.
    pub(super) async fn measure(
        &mut self,
        node: &Node,
        target: &str,
        known: &VersionedRecord,
    ) -> Duration {
        // No target has a slash in its name.
        let key = format!("{target}/silence");
        let found = notes::read::<Counted>(node.engine(), &key)
            .filter(|found| found.version == known.version);
        let stored = Duration::from_millis(found.unwrap_or_default().millis);
        let counted = self.advance(known.version, stored, Instant::now());

        let own = node.engine().identity().raft_id.0;
        let waits = known
            .record
            .running
            .as_ref()
            .is_some_and(|claim| claim.raft_id != own);
        // A node that has run for long stores nothing while the holder renews in time.
        let may_be_lost = self.began.elapsed() < LEASE || counted >= 2 * RENEW;
        if waits && may_be_lost && stored < LEASE && counted >= stored + STEP {
            let count = Counted {
                version: known.version,
                millis: counted.as_millis() as u64,
            };
            // The next poll tries again.
            let _ = tokio::time::timeout(POLL_INTERVAL, notes::write(node, &key, &count)).await;
        }
        counted
    }

    fn advance(&mut self, version: u64, stored: Duration, now: Instant) -> Duration {
        if self.version == Some(version) {
            self.counted += now - self.counted_at;
        } else {
            self.counted = Duration::ZERO;
        }
        self.counted = self.counted.max(stored);
        self.version = Some(version);
        self.counted_at = now;
        self.counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_survives_restarts_is_not_doubled_and_ends_with_its_version() {
        let seconds = Duration::from_secs;
        let start = Instant::now();
        let mut restarted = Silence::default();
        assert_eq!(restarted.advance(7, seconds(40), start), seconds(40));
        assert_eq!(
            restarted.advance(7, seconds(40), start + seconds(5)),
            seconds(45)
        );
        // Another node has counted and stored the same ten seconds.
        assert_eq!(
            restarted.advance(7, seconds(50), start + seconds(10)),
            seconds(50)
        );
        assert_eq!(
            restarted.advance(8, Duration::ZERO, start + seconds(11)),
            Duration::ZERO
        );
    }
}
