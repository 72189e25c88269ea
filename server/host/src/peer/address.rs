//! Keeps this node's address in the cluster membership up to date.
//!
//! Peers send to the address in the membership. A node that has moved (`--listen`, `--advertise`)
//! therefore receives nothing until the membership is updated. So the announcement cannot wait for
//! readiness or for a known leader: both need incoming messages. The node compares its address with
//! the membership for as long as it runs. If it stops before the announcement succeeds, it
//! announces on the next start.
//!
//! The node first submits the change locally, since it may be the leader or know the leader. It
//! then tries the leader and every other member in turn; members forward the request to the leader.
//! A hung or dead member costs a few seconds. The request is idempotent, and the node repeats it
//! until the change is committed locally.
//!
//! Once the node has caught up and has found its own address listed, only an operator changes that
//! entry, with `etcdctl member update`. The node then stores the new address instead of announcing
//! the old one.
//!
//! If so many nodes have moved that there is no leader, the network layer of `calamus_replication`
//! first lets them find each other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_proto::era_of;
use calamus_proto::v1::{AddRequest, Aim};
use calamus_replication::{Node, NodeError};
use tonic::Status;
use tracing::{info, warn};

use super::Peers;
use crate::peer;

/// How often the membership is compared with the address.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout per member. A membership change waits for a quorum.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Failed rounds before the first warning, and between warnings. Nodes that start together need a
/// few rounds.
const WARN_FIRST: u32 = 8;
const WARN_EVERY: u32 = 40;

/// The background task that announces this node's address whenever the membership is out of date.
pub async fn keep_known(node: &Node) -> ! {
    let was_current = AtomicBool::new(false);
    tokio::join!(
        announce_changes(node, &was_current),
        note_current(node, &was_current),
        check_own_address(node)
    )
    .0
}

/// Warns once if this node cannot reach itself at its advertised address, since its peers may fail
/// too. This detects a stale address in the flags or the environment.
async fn check_own_address(node: &Node) {
    let identity = node.engine().identity();
    let address = identity.advertise;
    let next = "if its peers cannot reach it either, start it with --advertise HOST:PORT (or \
         CALAMUS_ADVERTISE)";
    let answer = Peers::of(node).status(&address, false, CALL_TIMEOUT).await;
    match answer.map(|answer| answer.node.unwrap_or_default()) {
        Ok(found) if found.raft_id == identity.raft_id.0 => {}
        Ok(found) => warn!(
            address,
            "another node answers at this node's advertised address: {}; {next}", found.name
        ),
        Err(error) => warn!(
            address,
            why = error.message(),
            "this node cannot reach its advertised address; {next}"
        ),
    }
}

async fn announce_changes(node: &Node, was_current: &AtomicBool) -> ! {
    let mut rounds = 0;
    loop {
        let other = node
            .own_entry()
            .filter(|entry| entry.address != node.engine().identity().advertise);
        let is_different = other.is_some();
        if let Some(entry) = other
            && was_current.load(Ordering::Relaxed)
        {
            let is_stored = take_over(node, entry.address).await;
            was_current.store(is_stored, Ordering::Relaxed);
        } else if is_different {
            // An unspecified aim keeps the member's current role.
            let request = peer::add_request(node, Aim::Unspecified, false);
            if let Err(why) = announce(node, &request).await
                && rounds % WARN_EVERY == WARN_FIRST
            {
                warn!(
                    why,
                    address = request.address,
                    "cannot announce the new address yet; retrying"
                );
            }
            rounds += 1;
        } else {
            if rounds > 0 && node.own_entry().is_some() {
                info!(
                    address = node.engine().identity().advertise,
                    "announced the new address to the cluster"
                );
            }
            rounds = 0;
        }
        node.next_tick(POLL_INTERVAL).await;
    }
}

/// Sets `was_current` as soon as this node has caught up, and the membership has its address.
async fn note_current(node: &Node, was_current: &AtomicBool) {
    loop {
        let is_ready = node.wait_ready(CALL_TIMEOUT).await.is_ok();
        if is_ready && is_listed_at_own_address(node) {
            was_current.store(true, Ordering::Relaxed);
            return;
        }
        tokio::time::sleep(POLL_INTERVAL / 10).await;
    }
}

fn is_listed_at_own_address(node: &Node) -> bool {
    node.own_entry()
        .is_some_and(|entry| entry.address == node.engine().identity().advertise)
}

/// Stores the address that an operator has given this member. Returns whether that has worked.
async fn take_over(node: &Node, address: String) -> bool {
    warn!(
        address,
        "this member's address was changed; if the node does not answer there, restart it there"
    );
    let engine = node.engine().clone();
    let stored = tokio::task::spawn_blocking(move || {
        engine.set_addresses(&engine.identity().listen, &address)
    })
    .await;
    matches!(stored, Ok(Ok(())))
}

async fn announce(node: &Node, request: &AddRequest) -> Result<(), String> {
    let (mut last, leader) = match node.add(request.clone()).await {
        Ok(_) => return Ok(()),
        Err(NodeError::NotLeader { leader }) => ("there is no other member".to_owned(), leader),
        Err(error) => (error.to_string(), None),
    };

    let mut others = node.members();
    others.retain(|member| member.raft_id != request.raft_id);
    // The leader is asked first.
    let leader_id = leader.map(|leader| leader.raft_id.0);
    others.sort_by_key(|member| Some(member.raft_id) != leader_id);
    for member in &others {
        match announce_to(node, &node.way_to(member), request).await {
            Ok(()) => return Ok(()),
            Err(error) => last = format!("{}: {}", member.name, error.message()),
        }
    }
    Err(last)
}

/// A site that was promoted without this node would take the request for that of a new member.
async fn announce_to(node: &Node, address: &str, request: &AddRequest) -> Result<(), Status> {
    let peers = Peers::of(node);
    let answer = peers.status(address, false, CALL_TIMEOUT).await?;
    if era_of(answer.node.unwrap_or_default().term) > era_of(node.status().term) {
        return Err(Status::failed_precondition("it follows a later promotion"));
    }
    peers.add(address, request.clone(), CALL_TIMEOUT).await?;
    Ok(())
}
