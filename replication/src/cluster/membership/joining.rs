//! Adds nodes, and updates the address or aim of existing members.

use std::collections::{BTreeMap, BTreeSet};

use calamus_disk::ids::RaftId;
use calamus_proto::v1::AddRequest;

use super::request::check_request;
use super::{
    Change, ChangeLock, FormerVoters, aim_from_wire, change_locked, check_cluster, ensure_leader,
    liveness, unstarted,
};
use crate::error::NodeError;
use crate::raft::core::Core;
use crate::types::{Aim, Membership, NodeInfo};

/// Adds a node as a learner. It is promoted later if its aim is to vote. The call is idempotent.
pub(crate) async fn add(
    core: &Core,
    lock: &ChangeLock,
    request: &AddRequest,
) -> Result<(), NodeError> {
    ensure_leader(core)?;
    check_request(request)?;
    check_cluster(core.peers.cluster(), request)?;
    let aim = aim_from_wire(request.aim)?;
    // Lock before the check, so that two nodes cannot join concurrently under one name.
    let _lock = lock.lock().await;
    let membership = core
        .effective_membership()
        .await
        .map_err(NodeError::Stopped)?;
    let membership = membership.membership();
    if let Some(known) = membership.get_node(&request.raft_id) {
        return set_node(core, membership, request, known, aim).await;
    }
    unstarted::check_new(membership, request)?;

    let mut inherited = None;
    let mut lost_learners = BTreeSet::new();
    let namesakes = membership
        .nodes()
        .filter(|(_, node)| node.name == request.name);
    for (id, node) in namesakes {
        if !request.replace {
            return Err(NodeError::Refused(format!(
                "{} is a member already, as raft id {id:016x}: choose another name, or say that \
                 this node replaces it",
                request.name
            )));
        }
        if liveness::is_alive(&core.peers, RaftId(*id), node).await {
            return Err(NodeError::Refused(format!(
                "{} still answers at {}, as raft id {id:016x}: stop it before another node \
                 replaces it",
                request.name, node.address
            )));
        }
        inherited = Some(node.aim);
        if membership
            .non_write_voter_ids()
            .any(|learner| learner == *id)
        {
            lost_learners.insert(*id);
        }
    }

    let info = NodeInfo {
        name: request.name.clone(),
        address: request.address.clone(),
        aim: aim.or(inherited).unwrap_or_default(),
        replaces: None,
    };
    tracing::info!(
        name = %info.name,
        raft_id = request.raft_id,
        address = %info.address,
        aim = ?info.aim,
        "a node joins"
    );
    // A voter stays until its successor is promoted. A member without a vote goes now, as no
    // promotion may follow.
    let changes = vec![
        Change::RemoveNodes(lost_learners),
        Change::AddNodes(BTreeMap::from([(request.raft_id, info)])),
    ];
    change_locked(core, Change::Batch(changes), FormerVoters::Leave).await
}

/// Updates a member's address or aim. The caller holds the membership lock.
///
/// A move or a repeated join keeps the current aim. A node that has moved does not know its aim,
/// and an operator may have changed the aim since the first join.
#[calamus_proto::compiled_once]
async fn set_node(
    core: &Core,
    membership: &Membership,
    request: &AddRequest,
    known: &NodeInfo,
    aim: Option<Aim>,
) -> Result<(), NodeError> {
    let id = request.raft_id;
    if known.name != request.name {
        return Err(NodeError::Refused(format!(
            "raft id {id:016x} is {} already",
            known.name
        )));
    }
    let moved = known.address != request.address;
    let aim = if moved || request.replace {
        known.aim
    } else {
        aim.unwrap_or(known.aim)
    };
    if moved {
        // A leader that has moved is alive by definition, so the liveness check does not apply to
        // it.
        let moved_itself = id == core.peers.this().0 && request.address == *core.own_address;
        if !moved_itself
            && liveness::is_alive_except_at(&core.peers, RaftId(id), known, &request.address).await
        {
            return Err(NodeError::Refused(format!(
                "{} still answers at {}, as raft id {id:016x}: two nodes of one directory must \
                 not run",
                known.name, known.address
            )));
        }
    }
    if aim != Aim::Voter && membership.voter_ids().any(|voter| voter == id) {
        return Err(NodeError::Refused(format!(
            "{} votes already: `calamus cluster observe {}` makes an observer of it",
            known.name, known.name
        )));
    }
    let wanted = NodeInfo {
        address: request.address.clone(),
        aim,
        ..known.clone()
    };
    if *known == wanted {
        return Ok(());
    }
    let update = Change::SetNodes(BTreeMap::from([(id, wanted)]));
    change_locked(core, update, FormerVoters::Leave).await
}
