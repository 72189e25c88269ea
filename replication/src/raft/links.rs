//! What passes between this node and each peer: bytes, round trips and failures. The consensus
//! does not read it.
//!
//! Bytes are counted for the messages that carry data, and for their answers: frames, heartbeats,
//! forwarded transactions and seedings. Round trips and failures come from `ping`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use calamus_disk::histogram::Histogram;
use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use parking_lot::Mutex;
use prost::Message;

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
