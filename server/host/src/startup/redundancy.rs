//! Decides whether a node may give up its copy of a database. Every refill asks this, in `default`
//! and in a named database, and so does the deletion of a copy that has moved.
//!
//! The copy must have stopped first. It is *redundant* once a quorum of its group works in the term
//! of one leader, and has applied the log that this leader had when it was first asked.
//!
//! - That quorum is in the leader's term after the copy has stopped, so no later term had committed
//!   anything by then. The leader's log therefore has every write that the copy helped to commit.
//! - The end of that log counts, and not a commit index. A leader that was just elected does not
//!   know yet how far its log is committed.
//! - The quorum must have *applied* the log. A bad frame from a leader with faulty memory stops every
//!   follower, and each assumes that its own files are damaged. The followers respond while they lag,
//!   and between restarts. But none applies that frame, so none gives up its intact files.
//!
//! A diff that followers defer is the exception, because they find its fault later. So the leader
//! verifies the page that it makes a diff from, and the files that a refill sets aside are kept.

use calamus_disk::FailPoints;
use calamus_proto::v1::{NodeStatus, Position, Role};

/// The reason to keep a copy that is not proven redundant.
pub(crate) const UNPROVEN: &str = "too few of the other voters answer and apply the log: they have \
                                   no quorum without this node, so its files may hold the only \
                                   copy of acknowledged writes";

/// Judges successive reports about one group.
pub(crate) struct Redundancy {
    cluster_id: String,
    /// The term of the newest leader, and the end of its log when it was first seen. The goal stays
    /// while the log grows, so that the followers of a busy leader can reach it.
    goal: Option<Position>,
}

impl Redundancy {
    /// `cluster_id` is that of the copy's files.
    pub fn in_cluster(cluster_id: &str) -> Redundancy {
        Redundancy {
            cluster_id: cluster_id.to_owned(),
            goal: None,
        }
    }

    /// Whether the copy is redundant. `members` is one node's report about all members.
    pub fn is_proven_by(&mut self, members: &[NodeStatus]) -> bool {
        let works = |member: &&NodeStatus| {
            !member.unreachable
                && member.working != Some(false)
                && member.cluster_id == self.cluster_id
        };
        let working: Vec<_> = members.iter().filter(works).collect();
        let leaders = working
            .iter()
            .filter(|member| member.role() == Role::Leader);
        let Some(leader) = leaders.max_by_key(|leader| leader.term) else {
            return false;
        };
        let goal = match self.goal {
            Some(goal) if goal.term >= leader.term => goal,
            _ => Position {
                term: leader.term,
                index: index_of(leader.last_log).max(index_of(leader.applied)),
            },
        };
        self.goal = Some(goal);

        let is_careless = FailPoints::from_environment().is_set("refill.before_quorum_applies");
        let has_applied = |member: &NodeStatus| {
            is_careless || (member.term == goal.term && index_of(member.applied) >= goal.index)
        };
        let voters = members.iter().filter(|member| member.voter);
        let current = working
            .iter()
            .filter(|member| member.voter && has_applied(member));
        current.count() > voters.count() / 2
    }
}

fn index_of(position: Option<Position>) -> u64 {
    position.map_or(0, |position| position.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader whose log ends at `last`, a follower, and the stopped copy.
    fn group(term: u64, last: u64, applied: [u64; 2]) -> [NodeStatus; 3] {
        let voter = |role: Role, index| NodeStatus {
            cluster_id: "c".to_owned(),
            voter: true,
            role: role.into(),
            term,
            last_log: Some(Position { term, index: last }),
            committed: Some(Position { term, index }),
            applied: Some(Position { term, index }),
            ..NodeStatus::default()
        };
        let stopped = NodeStatus {
            voter: true,
            unreachable: true,
            ..NodeStatus::default()
        };
        [
            voter(Role::Leader, applied[0]),
            voter(Role::Follower, applied[1]),
            stopped,
        ]
    }

    #[test]
    fn a_follower_that_stops_at_the_same_frame_is_no_reason_to_refill() {
        let mut redundancy = Redundancy::in_cluster("c");
        assert!(!redundancy.is_proven_by(&group(1, 9, [9, 8])));
        assert!(
            redundancy.is_proven_by(&group(1, 20, [20, 9])),
            "it only lagged"
        );
    }

    #[test]
    fn a_new_leader_must_apply_what_it_does_not_know_to_be_committed() {
        let mut redundancy = Redundancy::in_cluster("c");
        assert!(!redundancy.is_proven_by(&group(1, 8, [8, 7])));
        assert!(!redundancy.is_proven_by(&group(2, 10, [8, 8])));
        assert!(redundancy.is_proven_by(&group(2, 10, [10, 10])));
    }

    #[test]
    fn only_working_voters_of_the_same_term_and_cluster_count() {
        let flaws: [fn(&mut NodeStatus); 5] = [
            |member| member.term += 1,
            |member| member.voter = false,
            |member| member.unreachable = true,
            |member| member.working = Some(false),
            |member| member.cluster_id = "other".to_owned(),
        ];
        for flaw in flaws {
            let mut members = group(1, 9, [9, 9]);
            flaw(&mut members[1]);
            assert!(!Redundancy::in_cluster("c").is_proven_by(&members));
        }
    }
}
