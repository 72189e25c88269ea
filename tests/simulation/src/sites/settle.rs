//! Waits until one history remains. Each node must then follow it, or be *stranded*: it keeps a
//! database that the cluster cannot continue.

use std::time::Duration;

use tokio::time::sleep;

use super::STEP_LIMIT;
use crate::cluster::roles::Role;
use crate::cluster::{Member, cluster, wait_until};

const KEEPS_DIRECTORY: &str = "keep this directory";
const OTHER_HISTORY: &str = "another history";

pub struct Outcome {
    /// That of the members.
    pub timeline: u64,
    pub was_promoted: bool,
    stranded: Vec<&'static Member>,
}

impl Outcome {
    pub fn is_stranded(&self, node: &Member) -> bool {
        self.stranded.iter().any(|other| other.name == node.name)
    }
}

/// Whether it can never be a member.
pub fn is_plain(node: &Member) -> bool {
    let flags = &node.state().replica_flags;
    flags
        .as_ref()
        .is_some_and(|flags| !flags.contains("--standby"))
}

fn says(node: &Member, words: &str) -> bool {
    let view = &node.state().view;
    view.as_ref()
        .is_some_and(|view| view.status.state.contains(words))
}

pub fn says_it_is_stranded(node: &Member) -> bool {
    says(node, KEEPS_DIRECTORY) || says(node, OTHER_HISTORY)
}

/// A stand-by must say so. A plain replica may stay below a stranded node, and be cut off.
fn is_stranded(node: &Member, leader: &Role) -> bool {
    let Some(role) = node.role() else {
        return false;
    };
    if role.timeline == leader.timeline {
        return false;
    }
    if leader.ancestors.contains(&role.timeline) {
        return !is_plain(node) && says(node, KEEPS_DIRECTORY);
    }
    is_plain(node) || says(node, OTHER_HISTORY)
}

/// The leader, if all nodes run and all members are on its timeline.
fn undisputed_leader() -> Option<(&'static Member, Role)> {
    let leader = cluster().leader()?;
    let leading = leader.role()?;
    for node in cluster().members() {
        let role = node.role()?;
        if !role.is_replica && role.timeline != leading.timeline {
            return None;
        }
    }
    Some((leader, leading))
}

async fn wait_for<T>(what: &str, ask: impl Fn() -> Option<T>) -> T {
    let mut answer = None;
    wait_until(what, STEP_LIMIT, || {
        answer = ask();
        answer.is_some()
    })
    .await;
    answer.expect("the wait has ended")
}

/// Waits until the members of all other timelines are fenced, and returns the leader.
pub async fn wait_for_one_history() -> &'static Member {
    let (leader, _) = wait_for("one history remains", undisputed_leader).await;
    leader
}

/// Waits until each node has applied what the leader has now, or is stranded.
pub async fn settle() -> Outcome {
    let applied = |node: &Member| {
        node.view()
            .status
            .applied
            .map(|last| (last.term, last.index))
    };
    // The reports are up to a tenth of a second old.
    sleep(Duration::from_millis(200)).await;
    let newest = applied(wait_for_one_history().await);
    wait_for("all nodes follow", || {
        let (_, leader) = undisputed_leader()?;
        let mut stranded = Vec::new();
        for node in cluster().members() {
            if is_stranded(node, &leader) {
                stranded.push(node);
                continue;
            }
            let has_caught_up = node.role()?.timeline == leader.timeline && applied(node) >= newest;
            if !has_caught_up || node.view().status.working != Some(true) {
                return None;
            }
        }
        Some(Outcome {
            timeline: leader.timeline,
            was_promoted: !leader.ancestors.is_empty(),
            stranded,
        })
    })
    .await
}
