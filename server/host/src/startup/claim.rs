//! Takes the place of an unstarted member, which an operator or the founding of the cluster has
//! listed.
//!
//! The claim comes before the database is created, because the database stores the raft id.
//! `unstarted.rs` in `calamus_replication` argues why no two directories get the same one. After a
//! crash between the two steps, the member has this node's name and does not answer, so the next
//! start replaces it under a new raft id.

use std::net::SocketAddr;
use std::time::Duration;

use calamus_disk::ids::ClusterId;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{AddRequest, Aim, NodeStatus, ReplaceRequest};
use calamus_replication::cluster::membership::unstarted_name;
use tracing::{info, warn};

use super::first_start::FirstStart;
use super::join::{self, ADD_TIMEOUT, Joined, PAUSE, WARN_EVERY};
use crate::config::JoinAs;
use crate::failure::Failure;
use crate::peer::Peers;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A member that the cluster lists, and whose node has never started.
pub(super) struct UnstartedMember {
    pub raft_id: u64,
    pub role: JoinAs,
}

/// The unstarted member at `address`, if there is one.
pub(super) async fn find(cluster: &Joined, address: &str) -> Option<UnstartedMember> {
    let unstarted = cluster
        .members
        .iter()
        .filter(|member| member.name == unstarted_name(member.raft_id));
    if let Some(member) = unstarted.clone().find(|member| member.address == address) {
        return Some(unstarted_member(member));
    }
    for member in unstarted {
        if is_same_address(&member.address, address).await {
            return Some(unstarted_member(member));
        }
    }
    None
}

fn unstarted_member(member: &NodeStatus) -> UnstartedMember {
    let role = match member.aim() {
        Aim::Learner => JoinAs::Learner,
        Aim::Observer => JoinAs::Observer,
        Aim::Voter | Aim::Unspecified => JoinAs::Voter,
    };
    UnstartedMember {
        raft_id: member.raft_id,
        role,
    }
}

/// Whether two addresses are equal, or resolve to a common one.
pub(super) async fn is_same_address(one: &str, other: &str) -> bool {
    if one.eq_ignore_ascii_case(other) {
        return true;
    }
    let (one, other) = tokio::join!(resolve(one), resolve(other));
    one.iter().any(|address| other.contains(address))
}

async fn resolve(address: &str) -> Vec<SocketAddr> {
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address)).await {
        Ok(Ok(found)) => found.collect(),
        _ => Vec::new(),
    }
}

/// Claims the raft id of `unstarted` through the node at `host`, and retries while the cluster has
/// no quorum.
///
/// Returns whether this node may use the raft id. It may not if the answer to its claim was lost.
pub(super) async fn claim(
    peers: &Peers,
    host: &str,
    cluster: ClusterId,
    unstarted: &UnstartedMember,
    own: &FirstStart,
) -> Result<bool, Failure> {
    let new = AddRequest {
        name: own.name.clone(),
        raft_id: unstarted.raft_id,
        address: own.advertise.clone(),
        cluster_id: cluster.to_string(),
        ..AddRequest::default()
    };
    let request = ReplaceRequest {
        old: unstarted_name(unstarted.raft_id),
        new: Some(new),
        old_may_be_alive: false,
    };

    let mut failures = 0;
    let refusal = loop {
        let send =
            |channel, request| async move { ClusterClient::new(channel).replace(request).await };
        let Err(error) = peers
            .call_on(host, ADD_TIMEOUT, request.clone(), send)
            .await
        else {
            info!(
                id = format!("{:x}", unstarted.raft_id),
                "this node takes the place that the cluster lists for it"
            );
            return Ok(true);
        };
        if join::is_permanent(error.code()) {
            break error;
        }
        if failures % WARN_EVERY == 0 {
            warn!(
                host,
                why = error.message(),
                "this node cannot take its place in the cluster yet; retrying"
            );
        }
        failures += 1;
        tokio::time::sleep(PAUSE).await;
    };

    if failures > 0 {
        let cluster = join::ask(peers, host, ADD_TIMEOUT).await?;
        let is_own =
            |member: &NodeStatus| member.raft_id == unstarted.raft_id && member.name == own.name;
        if cluster.members.iter().any(is_own) {
            warn!("the answer of the cluster was lost, so this node joins under a new id");
            return Ok(false);
        }
    }
    let next = "check the list of members, and that no member runs an older version; then start \
                this node again";
    Err(Failure::new(
        format!("the cluster of {host} does not take this node"),
        refusal.message(),
        next,
    ))
}
