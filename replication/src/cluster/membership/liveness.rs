//! Probes whether a member is alive.
//!
//! Before a node is replaced or changes its address, its raft id must no longer respond. Otherwise
//! two processes would claim one name. The probe tries both the address in the membership and any
//! discovered address.

use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;

use crate::cluster::discovery;
use crate::raft::peers::Peers;
use crate::types::NodeInfo;

/// The timeout of a liveness probe.
const PROBE_LIMIT: Duration = Duration::from_millis(500);

/// Whether raft id `id` responds at its listed or discovered address.
pub(super) async fn is_alive(peers: &Peers, id: RaftId, node: &NodeInfo) -> bool {
    is_alive_except_at(peers, id, node, "").await
}

/// Like [`is_alive`], but ignores the process that advertises `address`. The old address may be an
/// alias of that one.
pub(super) async fn is_alive_except_at(
    peers: &Peers,
    id: RaftId,
    node: &NodeInfo,
    address: &str,
) -> bool {
    if id == peers.this() {
        return true;
    }
    let mut candidates = vec![peers.address_of(node).to_owned()];
    if let Some(found) = peers.address_book.of(id)
        && found != address
        && found != candidates[0]
    {
        candidates.push(found);
    }
    for candidate in candidates {
        if !is_there(peers, id, &candidate).await {
            continue;
        }
        let advertised = discovery::own_address(peers, &candidate).await;
        if advertised.is_none_or(|own| own != address) {
            return true;
        }
    }
    false
}

async fn is_there(peers: &Peers, id: RaftId, address: &str) -> bool {
    let Ok(mut client) = peers.route.probing_client(address, PROBE_LIMIT) else {
        return false;
    };
    // Any other node rejects the envelope. The content of the response is irrelevant.
    let request = wire::LeaderLostRequest {
        envelope: peers.envelope(id),
        vote: Some(wire::Vote::default()),
    };
    matches!(
        tokio::time::timeout(PROBE_LIMIT, client.leader_lost(request)).await,
        Ok(Ok(_))
    )
}
