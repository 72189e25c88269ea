//! Asks the other voters whether they have lost the leader too.

use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::pulse::Pulses;
use crate::raft::core::Core;
use crate::transport::Lane;
use crate::types::{self, RaftVote};

/// How long the other voters may take to notice the loss.
const ASK_ROUNDS: usize = 20;
const ASK_PAUSE: Duration = Duration::from_millis(10);
/// The first timeout of that question on a short link. It doubles with each round, up to the election
/// timeout, so that a slow voter is heard too.
const ASK_LIMIT: Duration = Duration::from_millis(100);
/// The question may need a new connection, whose handshakes take two round trips more.
const ASK_ROUND_TRIPS: u32 = 3;

/// Waits until this node suspects the leader of `vote`, and a quorum agrees.
pub(super) async fn suspected_by_quorum(core: &Core, pulses: &Pulses, vote: &RaftVote) {
    loop {
        pulses.suspicion_of(vote).await;
        if quorum_lost(core, pulses, vote).await && pulses.suspects(vote) {
            return;
        }
        tokio::time::sleep(core.config.heartbeat_interval).await;
    }
}

/// Records that a quorum has lost the leader of `vote`.
pub(super) fn give_up(pulses: &Pulses, vote: &RaftVote) {
    tracing::info!(
        leader = vote.leader_id.voted_for,
        limit_ms = pulses.limit().as_millis(),
        "a quorum has lost the leader: electing at once"
    );
    pulses.give_up(vote);
}

/// Whether this node and enough others have lost the leader of `vote`.
async fn quorum_lost(core: &Core, pulses: &Pulses, vote: &RaftVote) -> bool {
    let voters: Vec<u64> = core.membership().voter_ids().collect();
    let id = core.peers.this().0;
    let others: Vec<u64> = voters
        .iter()
        .copied()
        .filter(|other| *other != id && *other != vote.leader_id.voted_for)
        .collect();
    let mut limit = core.coarse(ASK_LIMIT);
    let longest_limit = limit.max(core.config.election_timeout.start);
    for _ in 0..ASK_ROUNDS {
        // Do not give up during another node's campaign: if its log is shorter, no leader would
        // be elected.
        match vote_state(core, vote) {
            VoteState::Same => {}
            VoteState::Electing => return true,
            VoteState::Led => return false,
        }
        let with_link = limit + pulses.round_trip() * ASK_ROUND_TRIPS;
        limit = (limit * 2).min(longest_limit);
        let mut answers: FuturesUnordered<_> = others
            .iter()
            .map(|other| ask(core, RaftId(*other), vote, with_link))
            .collect();
        let mut lost = 1;
        // A voter that is down must not delay the quorum of the others.
        while let Some(has_lost) = answers.next().await {
            lost += usize::from(has_lost);
            if lost > voters.len() / 2 {
                break;
            }
        }
        if lost > voters.len() / 2 {
            return true;
        }
        tokio::time::sleep(ASK_PAUSE).await;
    }
    false
}

/// Asks `other` whether it has lost the leader of `vote`.
async fn ask(core: &Core, other: RaftId, vote: &RaftVote, limit: Duration) -> bool {
    let peers = &core.peers;
    let Ok(mut client) = peers.client(other, Lane::Control) else {
        return false;
    };
    let request = wire::LeaderLostRequest {
        envelope: peers.envelope(other),
        vote: Some(types::vote_to_wire(vote)),
    };
    let answer = tokio::time::timeout(limit, client.leader_lost(request)).await;
    matches!(answer, Ok(Ok(answer)) if answer.get_ref().lost)
}

/// How the current vote compares with the vote for the suspected leader.
pub(super) enum VoteState {
    Same,
    /// Another node is campaigning, so the nodes that granted its pre-vote have lost the leader
    /// too.
    Electing,
    /// There is a leader.
    Led,
}

pub(super) fn vote_state(core: &Core, vote: &RaftVote) -> VoteState {
    match core.vote() {
        current if current == *vote => VoteState::Same,
        current if current.committed => VoteState::Led,
        _ => VoteState::Electing,
    }
}
