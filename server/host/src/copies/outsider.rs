//! What a node knows about a copy that is outside its group.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use calamus_proto::v1::ReplicaStatus;
use calamus_relay::follow::Follower;
use tokio::time::Instant;

use crate::catalog::{Entry, EntryRules, Stage, State};

/// A copy is current if it had every commit this long ago. A closed one is compared with its
/// holders twice in that time.
const LAG_LIMIT: Duration = Duration::from_secs(25);

/// What an opening has found in a folder.
#[derive(Clone, Debug, Default)]
pub struct Measure {
    /// Whether the files open, belong to the entry, and hold an entry of its log.
    pub has_log: bool,
    pub stands_by: bool,
    /// `None` if the database could not continue from these files.
    pub status: Option<ReplicaStatus>,
}

#[derive(Default)]
pub struct Outsider {
    pub is_on_standby: bool,
    /// Whether the folder has ever begun to change its role.
    pub has_role: bool,
    /// `None` if the files may have changed since they were last measured.
    pub measure: Option<Measure>,
    pub follower: Weak<Follower>,
    /// A holder has reported more than this copy has.
    pub is_behind: bool,
    /// Since when this member has had no use for the copy.
    pub spare_since: Option<Instant>,
    pub is_needless: bool,
    /// The files stay although the catalog does not list the database.
    pub is_kept: bool,
    /// The timeline and the id of the newest transaction that a holder has reported.
    pub newest: (u64, u64),
    /// When each holder last had no more than this copy.
    pub level_with: BTreeMap<String, Instant>,
    /// The copy has every commit before this moment.
    pub current_at: Option<Instant>,
}

impl Outsider {
    /// Whether the copy on the node `this` is outside the group of `entry` because of sites.
    pub fn applies_to(&self, entry: &Entry, this: &str) -> bool {
        if self.is_on_standby {
            return true;
        }
        let is_listed = entry.holder(this).is_some_and(|own| own.raft_id != 0);
        !is_listed && (self.has_role || entry.was_taken_over)
    }

    /// Whether the copy takes the commits of the group of `entry`.
    pub fn follows(&self, entry: &Entry, this: &str) -> bool {
        let Some(measure) = &self.measure else {
            return false;
        };
        let has_group = entry.state() == State::Ready && entry.takeover.is_none();
        let is_removed = entry
            .holder(this)
            .is_some_and(|own| own.stage() == Stage::Removed);
        let can_follow = self.is_on_standby || (measure.has_log && !is_removed);
        has_group && can_follow && self.applies_to(entry, this)
    }

    /// Whether the entry waits for this copy to join its group.
    pub fn shall_join(&self, entry: &Entry, this: &str) -> bool {
        !self.is_on_standby && entry.wanted().any(|holder| holder.node == this)
    }

    /// Whether the holders of `entry` have reported another timeline than that of this copy.
    pub fn has_missed_promotion(&self, entry: &Entry, this: &str) -> bool {
        let (reported, _) = self.newest;
        let differs = self.status().is_some_and(|own| own.timeline != reported);
        reported != 0 && differs && self.follows(entry, this)
    }

    pub fn status(&self) -> Option<ReplicaStatus> {
        let measure = self.measure.as_ref()?;
        let mut status = measure.status.clone()?;
        if let Some(follower) = self.follower.upgrade() {
            status = follower.status();
        }
        let (timeline, newest_txn) = self.newest;
        if timeline == status.timeline {
            status.newest_txn = status.newest_txn.max(newest_txn);
        }
        let age = self.current_at.map(|at| at.elapsed());
        let is_recent = age.is_some_and(|age| age < LAG_LIMIT);
        status.is_current = measure.stands_by && is_recent && !self.is_behind;
        status.age_micros = age.map(|age| age.as_micros() as u64);
        Some(status)
    }
}
