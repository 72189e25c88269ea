//! What a node knows about a copy that is outside its group, and the next job for it.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use calamus_proto::v1::ReplicaStatus;
use calamus_relay::follow::Follower;
use tokio::time::Instant;

use crate::catalog::{Entry, EntryRules, Stage, State};
use crate::copies::copy::{Facts, Files, Job};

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
    /// It stays set until the pass ends, so that a hung pass takes no further turn.
    pub needs_scrub: bool,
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

impl Facts {
    /// The next job for a copy outside its group. A missing entry is the default one.
    pub(in crate::copies) fn outsider_job(&self, entry: &Entry, this: &str) -> Option<Job> {
        let outsider = &self.outsider;
        let is_holder = !outsider.is_on_standby && entry.holder(this).is_some();
        if self.files == Files::Unknown {
            return (!is_holder).then_some(Job::Inspect);
        }
        if !outsider.applies_to(entry, this) {
            return None;
        }
        match entry.state() {
            State::Unspecified | State::Deleting => {
                let may_go = outsider.has_role && !outsider.is_kept && !is_holder;
                return may_go.then_some(Job::Forget);
            }
            State::Ready => {}
            State::Dropping | State::Dropped if !is_holder => {}
            _ => return None,
        }

        let Some(measure) = &outsider.measure else {
            return Some(Job::Measure);
        };
        if let Some(takeover) = &entry.takeover {
            let is_heir = takeover.heir == this && !outsider.is_on_standby;
            let can_serve = entry.state() == State::Ready && measure.status.is_some();
            return (is_heir && can_serve).then_some(Job::TakeOver);
        }
        let has_reason = outsider.shall_join(entry, this)
            || outsider.is_behind
            || outsider.needs_scrub
            || outsider.is_needless
            || !self.time_left().is_zero();
        (has_reason && outsider.follows(entry, this)).then_some(Job::Follow)
    }
}

#[cfg(test)]
mod tests {
    use calamus_disk::ids::{ClusterId, RaftId};
    use calamus_engine::replica::NodeIdentity;

    use super::*;
    use crate::catalog::{Founding, Holder, Takeover};

    fn job(facts: &Facts, entry: &Entry) -> Option<Job> {
        let this = NodeIdentity {
            cluster_id: ClusterId(1),
            raft_id: RaftId(1),
            name: "n1".into(),
            listen: String::new(),
            advertise: String::new(),
        };
        facts.next_job(entry, &this)
    }

    fn held_here(raft_id: u64) -> Entry {
        let holder = Holder {
            node: "n1".into(),
            raft_id,
            ..Holder::default()
        };
        Entry {
            state: State::Ready.into(),
            founding: Some(Founding::default()),
            holders: vec![holder],
            ..Entry::default()
        }
    }

    fn wished_copy() -> Facts {
        let mut facts = Facts::default();
        facts.wish(Duration::from_secs(3600));
        facts.files = Files::Present;
        facts.outsider.measure = Some(Measure {
            has_log: true,
            stands_by: false,
            status: Some(ReplicaStatus::default()),
        });
        facts
    }

    #[test]
    fn a_standby_runs_no_copy_whatever_its_catalog_says() {
        let mut facts = wished_copy();
        let mut entry = held_here(7);
        assert_eq!(job(&facts, &entry), Some(Job::Run));
        facts.outsider.is_on_standby = true;
        assert_eq!(job(&facts, &entry), Some(Job::Follow));
        entry.set_state(State::Deleting);
        assert_eq!(job(&facts, &entry), None, "a former member's files stay");
        facts.outsider.has_role = true;
        assert_eq!(job(&facts, &entry), Some(Job::Forget));
    }

    #[test]
    fn a_copy_on_another_timeline_than_its_holders_is_not_saved_yet() {
        let mut outsider = wished_copy().outsider;
        outsider.is_on_standby = true;
        let own = outsider.measure.as_mut().unwrap().status.as_mut().unwrap();
        own.timeline = 1;
        for (reported, has_missed) in [(0, false), (1, false), (77, true)] {
            outsider.newest = (reported, 5);
            assert_eq!(
                outsider.has_missed_promotion(&held_here(7), "s1"),
                has_missed
            );
        }
    }

    #[test]
    fn only_the_heir_touches_the_copy_of_an_orphan() {
        let mut facts = wished_copy();
        let mut entry = held_here(7);
        entry.orphan();
        assert_eq!(job(&facts, &entry), None);
        entry.takeover = Some(Takeover {
            heir: "n1".into(),
            ordered_at_micros: 1,
        });
        assert_eq!(job(&facts, &entry), Some(Job::TakeOver));
        facts.outsider.measure = Some(Measure::default());
        assert_eq!(job(&facts, &entry), None);
        facts.outsider.measure = None;
        assert_eq!(job(&facts, &entry), Some(Job::Measure));
    }

    #[test]
    fn after_a_takeover_no_new_copy_displaces_a_log() {
        let mut facts = wished_copy();
        let mut entry = held_here(0);
        assert_eq!(job(&facts, &entry), Some(Job::Prepare));
        entry.was_taken_over = true;
        assert_eq!(job(&facts, &entry), Some(Job::Follow));
        facts.outsider.measure = Some(Measure::default());
        assert_eq!(job(&facts, &entry), Some(Job::Prepare));
    }
}
