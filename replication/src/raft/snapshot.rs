//! The leader's side of seeding. Sending a snapshot means instructing the follower to seed itself.
//!
//! The instruction lists every other member as a source, in this order:
//! 1. Followers that responded recently and have the required entry, least lag first. Followers
//!    with a similar lag are ordered by a hash of the ids, which spreads the load.
//! 2. The leader, which is the busiest node.
//! 3. The remaining members, which may be down or may still catch up.
//!
//! While the follower seeds itself, a [`SeedHold`] keeps the leader from purging the entries that
//! it needs next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, LogIndex, RaftId};
use calamus_proto::raft::v1 as wire;
use openraft::errors::{RPCError, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::client::{Peer, RpcError, rpc_error};
use super::peers::Lane;
use crate::types::{self, NodeInfo, RaftVote, TypeConfig};

impl Peer {
    /// The sources for the peer, best first. This node is always included, with its current
    /// address.
    fn seed_sources(&self, at_least: LogId) -> Vec<wire::SeedSource> {
        let shared = &self.shared;
        let identity = self.shared.engine.identity();
        let since = tokio::time::Instant::now() - shared.config.election_timeout.end * 2;
        let mut sources = shared.peers.seed_sources(self.target, at_least, since);
        let this = wire::SeedSource {
            raft_id: identity.raft_id.0,
            name: identity.name,
            address: identity.advertise,
        };
        match sources
            .iter_mut()
            .find(|source| source.raft_id == this.raft_id)
        {
            Some(source) => *source = this,
            None => sources.push(this),
        }
        sources
    }

    /// Instructs the peer to seed itself, and waits as long as it reports progress.
    pub(super) async fn instruct(
        &self,
        vote: RaftVote,
        at_least: LogId,
        hold: &SeedHold,
    ) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
        let shared = &self.shared;
        let mut client = self.client(Lane::Data)?;
        let request = wire::InstallSnapshotRequest {
            envelope: shared.peers.envelope(self.target),
            vote: Some(types::vote_to_wire(&vote)),
            at_least: Some(types::plain_log_id_to_wire(at_least)),
            sources: self.seed_sources(at_least),
        };
        let limit = shared.config.seed_stall_limit;
        let call = client.install_snapshot(request);
        let mut progress = self.limited(RPCTypes::InstallSnapshot, limit, call).await?;
        loop {
            let next = tokio::time::timeout(limit, progress.message()).await;
            let message = match next {
                Err(_) => return Err(self.timeout(RPCTypes::InstallSnapshot, limit)),
                // Back off, because a retry may start a whole seeding.
                Ok(Err(status)) => {
                    return Err(RPCError::Unreachable(Unreachable::from_string(status)));
                }
                Ok(Ok(None)) => {
                    return Err(RPCError::Unreachable(Unreachable::from_string(
                        "the seeding ended without a result",
                    )));
                }
                Ok(Ok(Some(message))) => message,
            };
            if message.vote.is_some() {
                if let Some(installed) = message.installed {
                    hold.reached(types::plain_log_id_from_wire(installed));
                }
                let vote =
                    types::vote_from_wire(message.vote).map_err(|status| rpc_error(&status))?;
                return Ok(SnapshotResponse::new(vote));
            }
        }
    }
}

/// Lags are compared in steps of this many entries.
const ABOUT_AS_FAR: u64 = 256;

/// The log position that each peer last reported to this leader.
#[derive(Default)]
pub(crate) struct PeerPositions(Mutex<BTreeMap<RaftId, PeerPosition>>);

#[derive(Clone, Copy)]
struct PeerPosition {
    matching: Option<LogId>,
    at: Instant,
}

impl PeerPositions {
    /// Records that a peer matched the log up to `matching` at time `at`.
    pub(crate) fn record(&self, peer: RaftId, matching: Option<LogId>, at: Instant) {
        self.0.lock().insert(peer, PeerPosition { matching, at });
    }

    /// The time since the last such response of `peer` has arrived.
    pub(crate) fn age(&self, peer: RaftId) -> Option<Duration> {
        Some(self.0.lock().get(&peer)?.at.elapsed())
    }

    /// Ranks `members` as sources for `target`, with `this` as the leader. Responses before `since`
    /// are ignored.
    pub(crate) fn sources(
        &self,
        members: &[(RaftId, NodeInfo)],
        this: RaftId,
        target: RaftId,
        at_least: LogId,
        since: Instant,
    ) -> Vec<wire::SeedSource> {
        let answers = self.0.lock();
        let reached = |id: RaftId| {
            let answer = answers.get(&id).filter(|answer| answer.at >= since)?;
            answer
                .matching
                .filter(|matching| matching.index >= at_least.index)
        };
        let furthest = members
            .iter()
            .filter_map(|(id, _)| reached(*id))
            .map(|matching| matching.index.0)
            .max();
        let rank = |id: RaftId| {
            // Any hash of both ids works, as long as different targets get different orders.
            let share = (id.0 ^ target.0.rotate_left(17)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            match (reached(id), furthest) {
                (Some(matching), Some(furthest)) => {
                    (0, (furthest - matching.index.0) / ABOUT_AS_FAR, share)
                }
                _ if id == this => (1, 0, 0),
                _ => (2, 0, share),
            }
        };
        let mut sources: Vec<&(RaftId, NodeInfo)> =
            members.iter().filter(|(id, _)| *id != target).collect();
        sources.sort_by_key(|(id, _)| rank(*id));
        let source = |(id, node): &(RaftId, NodeInfo)| wire::SeedSource {
            raft_id: id.0,
            name: node.name.clone(),
            address: node.address.clone(),
        };
        sources.into_iter().map(source).collect()
    }
}

/// How long a hold outlives its seeding, so that replication has time to resume.
const HOLD_AFTER_SEEDING: Duration = Duration::from_secs(10);

/// The log ids that running seedings still need.
#[derive(Clone, Default)]
pub struct SeedHolds(Arc<Mutex<Holds>>);

#[derive(Default)]
struct Holds {
    next: u64,
    held: BTreeMap<u64, Vec<LogIndex>>,
}

impl SeedHolds {
    /// Holds everything after `log_id` until some time after the guard is dropped.
    #[must_use]
    pub fn hold(&self, log_id: LogId) -> SeedHold {
        let mut holds = self.0.lock();
        holds.next += 1;
        let key = holds.next;
        holds.held.insert(key, vec![log_id.index]);
        SeedHold {
            holds: self.clone(),
            key,
        }
    }

    /// The lowest held index, ignoring holds that retain more than `most` bytes. `bytes_from`
    /// returns the size of the journal after an index.
    ///
    /// A hold before `purged` is ignored too. Its log is gone, so it could only prevent every later
    /// purge.
    pub(crate) fn lowest(
        &self,
        purged: Option<LogIndex>,
        most: u64,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> Option<LogIndex> {
        let holds = self.0.lock();
        holds
            .held
            .values()
            .flatten()
            .copied()
            .filter(|held| Some(*held) >= purged)
            .filter(|held| bytes_from(*held) <= most)
            .min()
    }
}

/// Keeps the log for a seeding.
pub struct SeedHold {
    holds: SeedHolds,
    key: u64,
}

impl SeedHold {
    /// The seeding has reached `log_id`.
    pub fn reached(&self, log_id: LogId) {
        if let Some(held) = self.holds.0.lock().held.get_mut(&self.key) {
            held.push(log_id.index);
        }
    }
}

impl Drop for SeedHold {
    fn drop(&mut self) {
        let holds = self.holds.clone();
        let key = self.key;
        let release = move || {
            holds.0.lock().held.remove(&key);
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                runtime.spawn(async move {
                    tokio::time::sleep(HOLD_AFTER_SEEDING).await;
                    release();
                });
            }
            Err(_) => release(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_hold_is_ignored_once_it_retains_too_much() {
        let holds = SeedHolds::default();
        let hold = holds.hold(LogId::new(1, 10));
        // A journal that ends at `end`, with one byte per entry.
        let from = |end: u64| move |held: LogIndex| end - held.0;
        assert_eq!(holds.lowest(None, 100, from(110)), Some(LogIndex(10)));
        assert_eq!(holds.lowest(None, 100, from(111)), None);
        hold.reached(LogId::new(1, 90));
        assert_eq!(
            holds.lowest(None, 100, from(110)),
            Some(LogIndex(10)),
            "replication resumes there"
        );
        assert_eq!(holds.lowest(None, 100, from(111)), Some(LogIndex(90)));
        drop(hold);
        assert_eq!(holds.lowest(None, 100, from(90)), None);
    }

    #[test]
    fn a_hold_counts_until_the_entry_after_it_is_purged() {
        let holds = SeedHolds::default();
        let hold = holds.hold(LogId::new(1, 10));
        hold.reached(LogId::new(1, 90));
        let lowest = |purged| holds.lowest(Some(LogIndex(purged)), 100, |_| 0);
        assert_eq!(lowest(10), Some(LogIndex(10)));
        assert_eq!(lowest(11), Some(LogIndex(90)));
        assert_eq!(lowest(91), None);
    }

    fn node(name: &str) -> NodeInfo {
        NodeInfo {
            name: name.to_owned(),
            address: format!("{name}:1"),
            ..NodeInfo::default()
        }
    }

    fn names(sources: &[wire::SeedSource]) -> Vec<&str> {
        sources.iter().map(|source| source.name.as_str()).collect()
    }

    #[test]
    fn sources_are_ranked_by_lag_with_the_leader_after_usable_followers() {
        let answers = PeerPositions::default();
        let members: Vec<_> = ["lead", "near", "far", "dead", "new", "joins"]
            .into_iter()
            .zip(1..)
            .map(|(n, id)| (RaftId(id), node(n)))
            .collect();
        let since = Instant::now();
        answers.record(RaftId(2), Some(LogId::new(1, 9_000)), since);
        answers.record(RaftId(3), Some(LogId::new(1, 5_000)), since);
        answers.record(
            RaftId(4),
            Some(LogId::new(1, 9_999)),
            since - Duration::from_secs(1),
        );
        answers.record(RaftId(5), Some(LogId::new(1, 10)), since);
        let sources = |target| {
            let sources = answers.sources(
                &members,
                RaftId(1),
                RaftId(target),
                LogId::new(1, 4_000),
                since,
            );
            names(&sources)
                .into_iter()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        assert_eq!(sources(6)[..3], ["near", "far", "lead"]);
        let mut rest = sources(6)[3..].to_vec();
        rest.sort();
        assert_eq!(rest, ["dead", "new"]);
        assert_eq!(sources(2)[..2], ["far", "lead"]);
    }

    #[test]
    fn followers_with_similar_lag_share_the_load() {
        let answers = PeerPositions::default();
        let members: Vec<_> = (1..=5)
            .map(|id| (RaftId(id << 40 | 77), node(&format!("n{id}"))))
            .collect();
        let since = Instant::now();
        for (id, _) in &members[1..] {
            answers.record(*id, Some(LogId::new(1, 9_000 + id.0 % 100)), since);
        }
        let first = |target: u64| {
            let at_least = LogId::new(1, 1);
            answers
                .sources(&members, members[0].0, RaftId(target), at_least, since)
                .remove(0)
                .name
        };
        let chosen: std::collections::BTreeSet<String> = (0..40)
            .map(|n| first(0xfeed_0000_0000 + n * 7919))
            .collect();
        assert!(chosen.len() >= 3, "{chosen:?}");
    }
}
