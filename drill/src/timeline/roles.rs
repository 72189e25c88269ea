//! The roles that the nodes report over time.

use calamus_proto::v1::Role;
use serde::Serialize;

/// The role that a node reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportedRole {
    /// The node leads.
    Leader,
    /// The node follows a leader.
    Follower,
    /// The node is running an election.
    Candidate,
    /// The node does not vote.
    Learner,
    /// The node is not a member.
    Outside,
    /// The node does not respond.
    Silent,
}

impl ReportedRole {
    /// Converts a reported role. `None` means that the node did not respond.
    pub fn of(role: Option<Role>) -> ReportedRole {
        match role {
            Some(Role::Leader) => ReportedRole::Leader,
            Some(Role::Follower) => ReportedRole::Follower,
            Some(Role::Candidate) => ReportedRole::Candidate,
            Some(Role::Learner) => ReportedRole::Learner,
            Some(Role::Outside | Role::Unspecified) => ReportedRole::Outside,
            None => ReportedRole::Silent,
        }
    }

    /// The label for displays.
    pub fn word(self) -> &'static str {
        match self {
            ReportedRole::Leader => "leader",
            ReportedRole::Follower => "follower",
            ReportedRole::Candidate => "candidate",
            ReportedRole::Learner => "learner",
            ReportedRole::Outside => "outside",
            ReportedRole::Silent => "no answer",
        }
    }
}

/// A change of a node's reported role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RoleChange {
    /// When the change was observed, in microseconds since the start of the timeline.
    pub at_us: u64,
    /// The node's name.
    pub node: String,
    /// The new role.
    pub seen: ReportedRole,
}
