//! What passes between this node and each peer: bytes, round trips and failures. The consensus
//! does not read it.
//!
//! Bytes are counted for the messages that carry data, and for their answers: frames, heartbeats,
//! forwarded transactions and seedings.
//!
//! Round trips and failures come from a ping. Followers send nothing to each other, an idle leader
//! sends no frames, and the time of an append includes the peer's disk. The ping is a `Meet`
//! without addresses, which touches neither the consensus nor the disk. It has a connection of its
//! own, so it delays no vote and no heartbeat.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use calamus_disk::histogram::Histogram;
use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use tonic::transport::Channel;

use super::peers::Peers;

/// The pause between two rounds of pings.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A ping without an answer has failed after this time.
const PING_LIMIT: Duration = Duration::from_secs(3);

/// The figures of one peer.
#[derive(Default)]
pub(crate) struct Link {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub failed_pings: u64,
    /// Since when it has answered every ping.
    pub answers_since: Option<Instant>,
    /// In microseconds.
    pub round_trips: Histogram,
}

/// The figures of all peers.
#[derive(Default)]
pub(crate) struct Links {
    by_peer: Mutex<BTreeMap<RaftId, Link>>,
    /// The raft id that has sent the last append or heartbeat. An answer does not name its
    /// recipient.
    appender: AtomicU64,
}

impl Links {
    /// Reads or changes the figures of `peer`.
    pub fn with<T>(&self, peer: RaftId, visit: impl FnOnce(&mut Link) -> T) -> T {
        visit(self.by_peer.lock().entry(peer).or_default())
    }

    pub fn sent(&self, to: RaftId, message: &impl Message) {
        let bytes = message.encoded_len() as u64;
        self.with(to, |link| link.sent_bytes += bytes);
    }

    pub fn received(&self, from: RaftId, message: &impl Message) {
        let bytes = message.encoded_len() as u64;
        self.with(from, |link| link.received_bytes += bytes);
    }

    pub fn received_append(&self, from: RaftId, request: &wire::AppendRequest) {
        self.appender.store(from.0, Relaxed);
        self.received(from, request);
    }

    pub fn answered_append(&self, response: &wire::AppendResponse) {
        self.sent(RaftId(self.appender.load(Relaxed)), response);
    }
}

/// A connection on which a peer has answered.
struct PingConnection {
    address: String,
    client: RaftClient<Channel>,
}

/// Pings the other members for ever.
pub(crate) async fn ping_members(peers: &Peers) -> Infallible {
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
