//! The next job for a copy that is outside its group.

use crate::catalog::{Entry, EntryRules, State};
use crate::copies::copy::{Facts, Files, Job};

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
            || outsider.is_needless
            || !self.time_left().is_zero();
        (has_reason && outsider.follows(entry, this)).then_some(Job::Follow)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use calamus_disk::ids::{ClusterId, RaftId};
    use calamus_engine::replica::NodeIdentity;
    use calamus_proto::v1::ReplicaStatus;

    use super::*;
    use crate::catalog::{Founding, Holder, Takeover};
    use crate::copies::outsider::Measure;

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

    fn needed_copy() -> Facts {
        let mut facts = Facts::default();
        facts.keep_open(Duration::from_secs(3600));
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
        let mut facts = needed_copy();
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
        let mut outsider = needed_copy().outsider;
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
        let mut facts = needed_copy();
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
        let mut facts = needed_copy();
        let mut entry = held_here(0);
        assert_eq!(job(&facts, &entry), Some(Job::Prepare));
        entry.was_taken_over = true;
        assert_eq!(job(&facts, &entry), Some(Job::Follow));
        facts.outsider.measure = Some(Measure::default());
        assert_eq!(job(&facts, &entry), Some(Job::Prepare));
    }
}
