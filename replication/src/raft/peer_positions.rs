//! How far the log of each peer is, and so which members should seed a follower.
//!
//! Every other member is a source, in this order:
//! 1. Followers that responded recently and have the required entry, least lag first. Followers
//!    with a similar lag are ordered by a hash of the ids, which spreads the load.
//! 2. The leader, which is the busiest node.
//! 3. The remaining members, which may be down or may still catch up.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_disk::ids::{LogId, RaftId};
use calamus_proto::raft::v1 as wire;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::NodeInfo;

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

#[cfg(test)]
mod tests {
    use super::*;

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
