//! Pings the other members, and records the round trips and failures in `links`.
//!
//! Other messages cannot show them: followers send nothing to each other, an idle leader sends no
//! frames, and the time of an append includes the peer's disk. The ping is a `Meet` without
//! addresses, which touches neither the consensus nor the disk. It has a connection of its own, so
//! it delays no vote and no heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tonic::transport::Channel;

use super::peers::Peers;
use crate::types::quorum::of_quorum;

/// The pause between two rounds of pings.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A ping without an answer has failed after this time.
const PING_LIMIT: Duration = Duration::from_secs(3);
/// The time for the handshakes and pings that measure a very long link.
const MEASURING_LIMIT: Duration = Duration::from_secs(20);

/// A connection on which a peer has answered.
struct PingConnection {
    address: String,
    client: RaftClient<Channel>,
}

/// Pings the other members for ever.
pub(crate) async fn ping_members(peers: &Peers) -> ! {
    let mut connections = BTreeMap::new();
    loop {
        connections = ping_round(peers, connections).await;
        tokio::time::sleep(PING_INTERVAL).await;
    }
}

/// Pings the other members once, on new connections.
pub(crate) async fn ping_now(peers: &Peers) {
    ping_round(peers, BTreeMap::new()).await;
}

/// The round trip within which a quorum of each of `voter_sets` answers; `None` if none does.
pub(crate) async fn round_trip_to_quorum(
    peers: &Peers,
    voter_sets: &[BTreeSet<u64>],
) -> Option<Duration> {
    let mut known = BTreeMap::from([(peers.this().0, Duration::ZERO)]);
    let mut others: BTreeSet<u64> = voter_sets.iter().flatten().copied().collect();
    others.remove(&peers.this().0);
    let mut pings = FuturesUnordered::new();
    for id in others {
        let pinging = tokio::time::timeout(MEASURING_LIMIT, steady_round_trip(peers, RaftId(id)));
        pings.push(async move { (id, pinging.await) });
    }
    loop {
        if let Some(round_trip) = of_quorum(voter_sets, |id| known.get(&id).copied()) {
            return Some(round_trip);
        }
        if let (id, Ok(Some(took))) = pings.next().await? {
            known.insert(id, took);
        }
    }
}

/// The shorter of two round trips, so that one pause of a node does not count.
async fn steady_round_trip(peers: &Peers, peer: RaftId) -> Option<Duration> {
    let (connection, first) = round_trip(peers, peer, None).await?;
    let (_, second) = round_trip(peers, peer, Some(connection)).await?;
    Some(first.min(second))
}

async fn ping_round(
    peers: &Peers,
    mut connections: BTreeMap<RaftId, PingConnection>,
) -> BTreeMap<RaftId, PingConnection> {
    let members = peers.members().into_iter().map(|(id, _)| id);
    let others = members.filter(|id| *id != peers.this());
    let pings: Vec<_> = others
        .map(|id| measure(peers, id, connections.remove(&id)))
        .collect();
    join_all(pings).await.into_iter().flatten().collect()
}

/// Pings `peer` and records the result. Returns the connection for the next time, if the peer has
/// answered.
async fn measure(
    peers: &Peers,
    peer: RaftId,
    connection: Option<PingConnection>,
) -> Option<(RaftId, PingConnection)> {
    let answered = tokio::time::timeout(PING_LIMIT, round_trip(peers, peer, connection))
        .await
        .ok()
        .flatten();
    peers.links.with(peer, |link| {
        if let Some((_, took)) = &answered {
            link.answers_since.get_or_insert_with(Instant::now);
            link.round_trips.record_time(*took);
        } else {
            link.answers_since = None;
            link.failed_pings += 1;
        }
    });
    answered.map(|(connection, _)| (peer, connection))
}

async fn round_trip(
    peers: &Peers,
    peer: RaftId,
    connection: Option<PingConnection>,
) -> Option<(PingConnection, Duration)> {
    let address = peers.way_to(peer)?;
    let mut connection = match connection {
        Some(connection) if connection.address == address => connection,
        _ => {
            let mut client = peers.route.probing_client(&address, PING_LIMIT).ok()?;
            // The first ping includes the handshakes, so it is not timed.
            ping(peers, peer, &mut client).await?;
            PingConnection { address, client }
        }
    };
    let began = Instant::now();
    ping(peers, peer, &mut connection.client).await?;
    Some((connection, began.elapsed()))
}

/// Returns `None` unless `peer` itself answers.
async fn ping(peers: &Peers, peer: RaftId, client: &mut RaftClient<Channel>) -> Option<()> {
    let request = wire::MeetRequest {
        envelope: peers.envelope(peer),
        addresses: Vec::new(),
    };
    let answer = client.meet(request).await;
    peers.note_answer(&answer);
    if answer.ok()?.get_ref().raft_id != peer.0 {
        return None;
    }
    Some(())
}
