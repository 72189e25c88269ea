//! The parts of a node that cannot spread over cores.
//!
//! tokio polls each task through a function of its own, whose name contains the type of the task's
//! future. The compiler cannot inline it, and no task runs within another. So the cost of these
//! functions, with all that they call, divides the work of a node in any build that has symbols.
//!
//! A part includes the work that it waits for on a blocking thread.

use self::Role::{Follower, Leader};
use self::Root::{Function, Task};
use super::profile::Profile;

const TASK: &str = "tokio::runtime::task::raw::poll::<";

#[derive(Clone, Copy)]
pub enum Role {
    Leader,
    Follower,
}

pub struct Part {
    pub name: &'static str,
    pub role: Role,
    roots: &'static [Root],
    /// What its roots do by the clock, and not for an update.
    timed: &'static [Root],
}

enum Root {
    /// The tasks whose type contains this text.
    Task(&'static str),
    /// The functions whose name begins and ends so, for a boxed task or a thread of the engine.
    Function(&'static str, &'static str),
}

const MERGER: &[Root] = &[Task("leader::merger::worker::Worker")];
const APPLY: &[Root] = &[
    Task("core::sm::worker::Worker"),
    Task("raft::state_machine::on_thread"),
];
const CORE: &[Root] = &[Task("raft_core::RaftCore")];
const HUB: &[Root] = &[
    Task("calamus_feature_etcd::keep_current"),
    // The loads read nothing else there.
    Task("read_pool::ReadPool"),
];
const APPEND_STREAM: &[Root] = &[Task("stream_append::stream_append<")];
const CHORES: &[Root] = &[Function("<calamus_replication::", "Worker>::call_layers")];
const QUORUM: &[Root] = &[Function("<calamus_etcd::", "Quorum>::run::{closure#0}")];
const JOURNAL: &[Root] = &[
    Function(
        "calamus_replication::raft::",
        "journal_driver::run::{closure#0}",
    ),
    Function("<calamus_engine::journal::", "Shared>::drain"),
];
const SERVED_CONNECTION: &[Root] = &[Task("server::serve_connection<")];
const SERVED_STREAM: &[Root] = &[Task("service::forwards::"), Task("h2::server::H2Stream<")];
/// hyper gives the connection and the sending side of each stream the same type.
const SENDING: &[Root] = &[
    Function(
        "<hyper::proto::h2::client::H2ClientFuture<",
        "Future>::poll",
    ),
    Task("node::forward::stream::"),
];

pub const WATCH_HUB: Part = Part::new("watch hub", Follower, HUB).without(QUORUM);
pub const PARTS: &[Part] = &[
    Part::new("merger", Leader, MERGER).without(CHORES),
    Part::new("apply, leader", Leader, APPLY),
    Part::new("apply, follower", Follower, APPLY),
    Part::new("openraft's core, leader", Leader, CORE),
    Part::new("openraft's core, follower", Follower, CORE),
    Part::new("append stream, follower", Follower, APPEND_STREAM),
    Part::new("journal, leader", Leader, JOURNAL),
    Part::new("journal, follower", Follower, JOURNAL),
    WATCH_HUB,
    Part::new("forwarding connection, leader", Leader, SERVED_CONNECTION),
    Part::new("forwarding stream, leader", Leader, SERVED_STREAM),
    Part::new("forwarding, follower", Follower, SENDING),
];

impl Part {
    const fn new(name: &'static str, role: Role, roots: &'static [Root]) -> Part {
        Part {
            name,
            role,
            roots,
            timed: &[],
        }
    }

    const fn without(self, timed: &'static [Root]) -> Part {
        Part { timed, ..self }
    }

    /// What the updates have cost this part.
    pub fn cost(&self, profile: &Profile) -> f64 {
        cost_of(self.roots, profile) - cost_of(self.timed, profile)
    }
}

/// The cost of a whole node, without the largest of the things that it does by the clock.
pub fn whole_node(profile: &Profile) -> f64 {
    profile.total - cost_of(CHORES, profile) - cost_of(QUORUM, profile)
}

fn cost_of(roots: &[Root], profile: &Profile) -> f64 {
    let mut cost = 0.0;
    for (function, inclusive) in &profile.functions {
        if roots.iter().any(|root| root.is(function)) {
            cost += inclusive;
        }
    }
    cost
}

impl Root {
    fn is(&self, function: &str) -> bool {
        match self {
            Task(text) => function.starts_with(TASK) && function.contains(text),
            Function(start, end) => function.starts_with(start) && function.ends_with(end),
        }
    }
}
