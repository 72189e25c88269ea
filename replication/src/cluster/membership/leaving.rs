//! Removes members and demotes voters.
//!
//! A change commits only with a quorum of both the old and the new voters. If too few of the new
//! voters are alive, it would block the log, and force cannot help. A forced change therefore
//! removes the dead voters as well. This is an ordinary Raft change, so it loses no commit and
//! allows no second leader. It reduces redundancy, and the removed nodes must be wiped before they
//! rejoin.
//!
//! | live old voters | remaining voters | decision |
//! | --- | --- | --- |
//! | no quorum | - | `NoQuorum`: nothing can be committed |
//! | a quorum | none | `NoVoterLeft` |
//! | a quorum | a quorum is alive | `Allowed` |
//! | a quorum | some are alive | `NeedsForce` |
//! | a quorum | none are alive | `NoLiveVoterLeft` |

use std::collections::{BTreeMap, BTreeSet};

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_proto::v1::{ObserveRequest, RemoveRequest};
use futures::future::join_all;

use super::{
    Change, ChangeLock, ChangeProgress, FormerVoters, change_locked, ensure_leader, ids_named,
    is_in_force, liveness,
};
use crate::error::NodeError;
use crate::raft::core::Core;
use crate::types::{Aim, Membership, NodeInfo};

/// Removes a member.
pub(crate) async fn remove(
    core: &Core,
    lock: &ChangeLock,
    request: &RemoveRequest,
) -> Result<(), NodeError> {
    ensure_leader(core)?;
    let forced = is_forced(core.peers.cluster(), &request.force_cluster_id)?;
    let _lock = lock.lock().await;
    let membership = core.membership();
    let membership = membership.membership();
    let ids = ids_named(membership, &request.name)?;
    let dead = dead_voters_to_remove(core, membership, &request.name, &ids, forced).await?;
    let mut out = ids;
    out.extend(dead);
    tracing::info!(name = %request.name, ?out, "nodes are removed");
    change_locked(core, removal_of(membership, &out), FormerVoters::Leave).await
}

/// The change that removes the members `out`, whether they are voters or learners.
pub(super) fn removal_of(membership: &Membership, out: &BTreeSet<u64>) -> Change {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let removed_voters: BTreeSet<u64> = out.intersection(&voters).copied().collect();
    let learners: BTreeSet<u64> = out.difference(&voters).copied().collect();
    let mut changes = Vec::new();
    if !removed_voters.is_empty() {
        changes.push(Change::RemoveVoters(removed_voters));
    }
    if !learners.is_empty() {
        changes.push(Change::RemoveNodes(learners));
    }
    Change::Batch(changes)
}

/// Demotes a member to observer. A leader must transfer leadership before it is demoted.
pub(crate) async fn observe(
    core: &Core,
    lock: &ChangeLock,
    request: &ObserveRequest,
) -> Result<ChangeProgress, NodeError> {
    ensure_leader(core)?;
    let forced = is_forced(core.peers.cluster(), &request.force_cluster_id)?;
    let _lock = lock.lock().await;
    let membership = core.membership();
    let membership = membership.membership();
    let ids = ids_named(membership, &request.name)?;
    let done = Ok(ChangeProgress { done: true, lag: 0 });
    let observed = |(id, node): (&u64, &NodeInfo)| {
        let observer = NodeInfo {
            aim: Aim::Observer,
            replaces: None,
            ..node.clone()
        };
        (*id, observer)
    };
    let set: BTreeMap<u64, NodeInfo> = membership
        .nodes()
        .filter(|(id, _)| ids.contains(id))
        .map(observed)
        .collect();
    let voters: BTreeSet<u64> = membership
        .voter_ids()
        .filter(|id| ids.contains(id))
        .collect();
    if voters.is_empty() {
        let is_current = set
            .iter()
            .all(|(id, node)| membership.get_node(id) == Some(node));
        if is_current && is_in_force(core, membership).await? {
            return done;
        }
        change_locked(core, Change::SetNodes(set), FormerVoters::Stay).await?;
        return done;
    }

    // Removals and demotions need separate changes: a leader that finishes a change treats all
    // former voters alike.
    let dead = dead_voters_to_remove(core, membership, &request.name, &voters, forced).await?;
    if !dead.is_empty() {
        tracing::warn!(
            ?dead,
            "removing unresponsive voters, because the change is forced"
        );
        let removal = Change::RemoveVoters(dead.clone());
        change_locked(core, removal, FormerVoters::Leave).await?;
    }
    tracing::info!(name = %request.name, "a voter becomes an observer");
    let changes = vec![Change::SetNodes(set), Change::RemoveVoters(voters)];
    let out = dead.len();
    match change_locked(core, Change::Batch(changes), FormerVoters::Stay).await {
        Ok(()) => done,
        Err(error) if out == 0 => Err(error),
        // The first change is committed, so the error must not claim that nothing changed.
        Err(error) => Err(NodeError::Unknown(format!(
            "{out} voters that do not answer were taken out, and must be wiped to come back; {} \
             still votes: {error}",
            request.name
        ))),
    }
}

/// Whether the request is forced, which requires the correct cluster id.
fn is_forced(cluster: ClusterId, typed: &str) -> Result<bool, NodeError> {
    if typed.is_empty() {
        return Ok(false);
    }
    if typed == cluster.to_string() {
        return Ok(true);
    }
    Err(NodeError::Invalid(format!(
        "this is cluster {cluster}, and what was typed out to force the change is {typed:?}: \
         nothing is forced"
    )))
}

/// Checks that a live quorum remains without `out`. If not, a forced request returns the dead
/// voters to remove too.
///
/// The voters are probed now, because a node that has just died still has a recent response, and a
/// change that cannot commit blocks all later entries.
pub(super) async fn dead_voters_to_remove(
    core: &Core,
    membership: &Membership,
    name: &str,
    out: &BTreeSet<u64>,
    forced: bool,
) -> Result<BTreeSet<u64>, NodeError> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let asked = voters
        .iter()
        .map(|id| async { answers(core, *id) && answers_now(core, membership, *id).await });
    let asked = join_all(asked).await;
    let live: BTreeSet<u64> = voters
        .iter()
        .zip(asked)
        .filter(|(_, live)| *live)
        .map(|(id, _)| *id)
        .collect();
    let named = |ids: &BTreeSet<u64>| {
        let name = |id: &u64| {
            membership
                .get_node(id)
                .map_or_else(|| format!("{id:016x}"), |node| node.name.clone())
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    };
    let left = voters.difference(out).count();
    let why = match decide(&voters, &live, out) {
        RemovalCheck::Allowed => return Ok(BTreeSet::new()),
        RemovalCheck::NeedsForce(dead) if forced => return Ok(dead),
        RemovalCheck::NeedsForce(dead) => format!(
            "without {name} only {} of the {left} voters that are left answer, which is no \
             quorum: bring back {} first; or force it with the id of the cluster, then {} are \
             taken out too, and have to be wiped before they come back",
            left - dead.len(),
            named(&dead),
            named(&dead),
        ),
        RemovalCheck::NoVoterLeft => {
            format!("{name} is the last voter: no node could lead without it")
        }
        RemovalCheck::NoLiveVoterLeft => format!(
            "without {name} none of the {left} voters that are left answers: {name} may be the \
             only one with all that was acknowledged; bring another back first; this cannot be \
             forced"
        ),
        RemovalCheck::NoQuorum => format!(
            "only {} of {} voters answer, which is no quorum: no change can be committed, so that \
             nothing can be forced; bring nodes back; if they are permanently lost, `calamus \
             cluster recover` makes a new cluster of what is left",
            live.len(),
            voters.len()
        ),
    };
    Err(NodeError::Refused(why))
}

async fn answers_now(core: &Core, membership: &Membership, id: u64) -> bool {
    let node = membership.get_node(&id).expect("a voter is a member");
    liveness::is_alive(&core.peers, RaftId(id), node).await
}

/// Whether a voter is this node or has responded recently.
pub(super) fn answers(core: &Core, id: u64) -> bool {
    let limit = core.config.election_timeout.end * 2;
    if id == core.metrics().id {
        return true;
    }
    let last_answer = core.progress(id).last_answer;
    last_answer.is_some_and(|age| age <= limit)
}

/// Whether a set of voters can be removed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RemovalCheck {
    Allowed,
    /// These dead voters must be removed too.
    NeedsForce(BTreeSet<u64>),
    NoVoterLeft,
    NoLiveVoterLeft,
    NoQuorum,
}

fn is_quorum(voters: &BTreeSet<u64>, live: &BTreeSet<u64>) -> bool {
    voters.intersection(live).count() > voters.len() / 2
}

/// Decides whether `out` can be removed from `voters`, given the `live` nodes.
fn decide(voters: &BTreeSet<u64>, live: &BTreeSet<u64>, out: &BTreeSet<u64>) -> RemovalCheck {
    if !is_quorum(voters, live) {
        return RemovalCheck::NoQuorum;
    }
    let left: BTreeSet<u64> = voters.difference(out).copied().collect();
    if left.is_empty() {
        return RemovalCheck::NoVoterLeft;
    }
    if is_quorum(&left, live) {
        return RemovalCheck::Allowed;
    }
    let dead: BTreeSet<u64> = left.difference(live).copied().collect();
    if dead.len() == left.len() {
        RemovalCheck::NoLiveVoterLeft
    } else {
        RemovalCheck::NeedsForce(dead)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn set(bits: u32) -> BTreeSet<u64> {
        (0..5).filter(|bit| bits & (1 << bit) != 0).collect()
    }

    /// Tries every combination of up to five voters, live nodes and removed nodes.
    #[test]
    fn a_change_is_allowed_exactly_if_it_can_be_committed() {
        let mut seen = [0; 5];
        for (voters, live, out) in
            (1..32).flat_map(|v| (0..32).flat_map(move |l| (0..32).map(move |o| (v, l, o))))
        {
            let voters = set(voters);
            let live = set(live);
            let out = set(out);
            let left: BTreeSet<u64> = voters.difference(&out).copied().collect();
            let committed =
                |left: &BTreeSet<u64>| is_quorum(&voters, &live) && is_quorum(left, &live);
            let case = format!("voters {voters:?}, live {live:?}, removing {out:?}");
            match decide(&voters, &live, &out) {
                RemovalCheck::Allowed => {
                    assert!(committed(&left), "{case}");
                    seen[0] += 1;
                }
                RemovalCheck::NeedsForce(dead) => {
                    let rest: BTreeSet<u64> = left.difference(&dead).copied().collect();
                    assert!(
                        !committed(&left) && committed(&rest) && rest.is_subset(&live),
                        "{case}"
                    );
                    assert!(
                        !dead.is_empty() && dead.is_disjoint(&live) && dead.is_subset(&left),
                        "{case}"
                    );
                    seen[1] += 1;
                }
                RemovalCheck::NoVoterLeft => {
                    assert!(left.is_empty(), "{case}");
                    seen[2] += 1;
                }
                RemovalCheck::NoLiveVoterLeft => {
                    assert!(!left.is_empty() && left.is_disjoint(&live), "{case}");
                    seen[3] += 1;
                }
                RemovalCheck::NoQuorum => {
                    assert!(!is_quorum(&voters, &live), "{case}");
                    seen[4] += 1;
                }
            }
        }
        assert!(
            seen.iter().all(|count| *count > 0),
            "a case never occurred: {seen:?}"
        );
    }
}
