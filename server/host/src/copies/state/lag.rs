//! How far a copy that is no member is behind the holders of its database.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_proto::v1::ReplicaStatus;
use calamus_relay::follow::Follower;
use tokio::time::Instant;

use super::CopyState;
use crate::catalog::{CopyReport, Entry, EntryRules};

/// A copy is current if it had every commit this long ago. A closed one is compared with its
/// holders twice in that time.
const LAG_LIMIT: Duration = Duration::from_secs(25);

#[derive(Default)]
pub struct Lag {
    follower: Weak<Follower>,
    /// A holder has reported more than this copy has.
    is_behind: bool,
    /// The newest transaction that a holder has reported. The timeline is 0 if none has.
    newest_timeline: u64,
    newest_txn: u64,
    /// When each holder last had no more than this copy.
    level_with: BTreeMap<String, Instant>,
    /// The copy has every commit before this moment.
    current_at: Option<Instant>,
}

impl Lag {
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// While `follower` exists, it tells the position of the copy.
    pub fn attach(&mut self, follower: &Arc<Follower>) {
        self.follower = Arc::downgrade(follower);
    }

    /// Notes that the follower has every commit that is older than `age`.
    pub fn note_current(&mut self, age: Duration) {
        self.is_behind = false;
        self.current_at = self.current_at.max(Instant::now().checked_sub(age));
    }

    /// A majority has each commit, so the copy is as current as it is level with a majority.
    fn note_level_with(&mut self, entry: &Entry, node: &str) {
        self.level_with.retain(|holder, _| entry.runs_on(holder));
        self.level_with.insert(node.to_owned(), Instant::now());
        let mut moments: Vec<Instant> = self.level_with.values().copied().collect();
        moments.sort_unstable();
        let of_majority = moments.into_iter().nth_back(entry.wanted().count() / 2);
        self.current_at = self.current_at.max(of_majority);
    }
}

impl CopyState {
    /// The position of a copy that is no member. `None` if the database could not continue from it.
    pub fn non_member_status(&self) -> Option<ReplicaStatus> {
        let lag = &self.lag;
        let measure = self.measure()?;
        let mut status = measure.status.clone()?;
        if let Some(follower) = lag.follower.upgrade() {
            status = follower.status();
        }
        if lag.newest_timeline == status.timeline {
            status.newest_txn = status.newest_txn.max(lag.newest_txn);
        }
        let age = lag.current_at.map(|at| at.elapsed());
        let is_recent = age.is_some_and(|age| age < LAG_LIMIT);
        status.is_current = measure.stands_by && is_recent && !lag.is_behind;
        status.age_micros = age.map(|age| age.as_micros() as u64);
        Some(status)
    }

    /// Whether the holders of `entry` have reported another timeline than that of this copy.
    pub fn has_missed_promotion(&self, entry: &Entry, this: &str) -> bool {
        let reported = self.lag.newest_timeline;
        let own = self.non_member_status();
        let differs = own.is_some_and(|own| own.timeline != reported);
        reported != 0 && differs && self.follows(entry, this)
    }

    /// Compares this copy with the `report` of the holder `node`.
    pub fn compare(&mut self, entry: &Entry, node: &str, report: &CopyReport) {
        let stands_by = self.measure().is_some_and(|measure| measure.stands_by);
        let (true, Some(own)) = (stands_by, self.non_member_status()) else {
            self.lag.is_behind = true;
            return;
        };
        if !report.problem.is_empty() {
            return;
        }
        let Some(theirs) = &report.status else {
            return;
        };

        let lag = &mut self.lag;
        if theirs.timeline != lag.newest_timeline || theirs.applied_txn > lag.newest_txn {
            lag.newest_timeline = theirs.timeline;
            lag.newest_txn = theirs.applied_txn;
        }
        if theirs.timeline != own.timeline || theirs.applied_txn > own.applied_txn {
            // A follower of an open database is always a little behind.
            let is_following = report.is_open && lag.follower.strong_count() > 0;
            lag.is_behind |= !is_following;
            return;
        }
        lag.note_level_with(entry, node);
    }
}

#[cfg(test)]
#[path = "lag_test.rs"]
mod tests;
