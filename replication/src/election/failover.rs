//! Fast failover: starts an election as soon as a quorum has lost the leader, without waiting for
//! its lease.
//!
//! A voter loses its leader in one of two ways. When a leader is killed, its append stream breaks
//! and new connections are refused. When it is frozen, cut off or deaf, `election::pulse` suspects
//! it. The voter then asks the other voters whether they have lost the leader too. If a quorum has,
//! each voter drops its lease and campaigns with a pre-vote, staggered by rank. A leader that
//! refuses connections but keeps sending is not lost, and one that returns ends the campaign.
//!
//! The time for an answer and the stagger grow with the round trip that the pulses report.
//! `election::precedence` decides between two voters that campaign at once, and
//! `election::candidacy` gives slow disks their time.
//!
//! openraft cannot take up a dropped lease again. If the leader returns before it is replaced, its
//! followers therefore refuse pre-votes themselves while they hear it: see
//! [`Failover::protects_leader`].
//!
//! A leader that lives but was deposed also falls silent. Its followers' leases would block the
//! next election, so a follower asks a silent leader whether it has moved to a later term or has
//! restarted, and drops its lease if so.
//!
//! # Safety
//!
//! A lease only stops voters from deposing a live leader. No read relies on it, and Raft's voting
//! rules are unchanged. An unnecessary election therefore costs only a leader change.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use tokio::time::Instant;

use super::agreement::{VoteState, ask, give_up, quorum_lost, vote_state};
use super::candidacy::{Candidacy, ELECTION_PAUSE, Limits};
use super::failed_terms::FailedTerms;
use super::leader_contact::LeaderContact;
use super::lease::Lease;
use super::precedence::Precedence;
use super::pulse::Pulses;
use crate::raft::core::Core;
use crate::types::RaftVote;

/// A dying listener may still accept: one refusal is not enough.
const CONNECT_ATTEMPTS: usize = 3;
const CONNECT_PAUSE: Duration = Duration::from_millis(4);
const CONNECT_LIMIT: Duration = Duration::from_millis(50);
/// How long a listener may outlive its connections.
const GONE_ROUNDS: usize = 10;
const GONE_PAUSE: Duration = Duration::from_millis(10);
/// The delay between two ranks on a short link, long enough for a pre-vote round.
const STAGGER: Duration = Duration::from_millis(15);
const ELECTION_ROUNDS: usize = 8;

/// The task that replaces a lost leader of the default database.
pub(super) struct Failover {
    pub core: Core,
    pub lease: Arc<Lease>,
    pub leader_contact: LeaderContact,
    pub pulses: Arc<Pulses>,
    pub failed_terms: Arc<FailedTerms>,
    pub precedence: Precedence,
}

impl Failover {
    /// Runs until the core stops. Silence also triggers a check, because the stream may have broken
    /// before the leader died, or the first candidate may have lost.
    pub(super) async fn run(self: Arc<Self>) {
        let silence = self.core.config.heartbeat_interval * 3;
        let mut suspicions = self.pulses.suspicions();
        loop {
            let ended = tokio::select! {
                () = self.leader_contact.disconnected() => true,
                _ = suspicions.changed() => false,
                () = tokio::time::sleep(silence) => false,
                () = self.core.stopped() => return,
            };
            let is_suspected = suspicions.borrow_and_update().is_some();
            if ended || is_suspected || self.leader_contact.silent_for() > silence {
                self.replace_leader(ended).await;
            }
        }
    }

    /// Confirms the loss with a quorum, drops the lease, waits for its rank, and campaigns.
    async fn replace_leader(&self, has_stream_ended: bool) {
        let began = Instant::now();
        let metrics = self.core.metrics();
        let vote = metrics.vote;
        let leader = vote.leader_id.voted_for;
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        let leads = vote.committed && leader == metrics.id;
        if self.core.was_removed() || !voters.contains(&metrics.id) || leads {
            return;
        }

        if vote.committed {
            let is_lost = self.confirm_loss(vote, began, has_stream_ended).await;
            if !is_lost {
                return;
            }
            give_up(&self.pulses, &vote);
        } else {
            // Another node is campaigning, but loses if its log is shorter than this node's. Give
            // it time, then campaign too.
            tokio::time::sleep(ELECTION_PAUSE).await;
        }

        // Without the lease, this node grants pre-votes. So its precedence must begin first.
        let _campaigning = self.precedence.begin(vote);
        if vote.committed {
            let is_running = self.lease.release(vote).await;
            if !is_running {
                return;
            }
        }

        let mut ranks: Vec<u64> = voters.into_iter().filter(|id| *id != leader).collect();
        ranks.sort_unstable();
        let rank = ranks.iter().position(|id| *id == metrics.id).unwrap_or(0);
        let steps = u32::try_from(rank).unwrap_or(u32::MAX).min(8);
        let stagger = STAGGER + self.pulses.round_trip();
        tokio::time::sleep(stagger * steps).await;
        self.campaign(&vote, began).await;
    }

    /// Whether this node and a quorum have lost the leader of `vote`, which this node has missed
    /// since `began`. If that leader says that it was deposed, this only drops its lease.
    async fn confirm_loss(&self, vote: RaftVote, began: Instant, has_stream_ended: bool) -> bool {
        let Some(address) = leader_address(&self.core, &vote) else {
            return false;
        };
        let has_same_vote = || matches!(vote_state(&self.core, &vote), VoteState::Same);
        let rounds = if has_stream_ended { GONE_ROUNDS } else { 1 };
        if !self.is_gone(&address, &vote, rounds).await {
            let is_silent = !self.leader_contact.seen_since(began) && has_same_vote();
            let leader = RaftId(vote.leader_id.voted_for);
            if is_silent && ask(&self.core, &self.pulses, leader, &vote).await {
                // The nodes of the later term campaign already. After a restart, the timers decide.
                self.lease.release(vote).await;
            }
            return false;
        }
        if !quorum_lost(&self.core, &self.pulses, &vote).await {
            return false;
        }
        // The leader was only slow, or only the path to its listener is broken.
        let has_returned = self.is_back(&vote, began) && has_same_vote();
        !has_returned
    }

    /// Whether the leader of `vote` is gone. A live leader may also close a stream, and a dying
    /// process may close its connections before its listener.
    async fn is_gone(&self, address: &str, vote: &RaftVote, rounds: usize) -> bool {
        for _ in 0..rounds {
            match vote_state(&self.core, vote) {
                VoteState::Same => {}
                VoteState::Electing => return true,
                VoteState::Led => return false,
            }
            if self.is_suspected_or_refuses(address, vote).await {
                return true;
            }
            tokio::time::sleep(GONE_PAUSE).await;
        }
        false
    }

    /// Campaigns until there is a leader or the attempts are used up. The leader of `vote` was lost
    /// at `lost_at`.
    async fn campaign(&self, vote: &RaftVote, lost_at: Instant) {
        let mut candidacy = Candidacy::default();
        let mut attempts = 0;
        while attempts < ELECTION_ROUNDS {
            match vote_state(&self.core, vote) {
                VoteState::Led => return,
                VoteState::Same if vote.committed && self.is_back(vote, lost_at) => return,
                VoteState::Same | VoteState::Electing => {}
            }
            // Read the limit before the vote. If a save finishes in between, the metrics already
            // show its vote.
            let limits = Limits::new(
                &self.core.config.election_timeout,
                &self.core.vote_saves,
                self.failed_terms.count(),
            );
            let metrics = self.core.metrics();
            if candidacy.may_campaign(&metrics.vote, metrics.id, Instant::now(), limits) {
                attempts += 1;
                if self.core.raft.trigger().elect(true).await.is_err() {
                    return;
                }
            }
            // Jitter keeps two candidates from colliding again.
            let round_trip = self.pulses.round_trip();
            let jitter = rand::random_range(Duration::ZERO..STAGGER + round_trip);
            tokio::select! {
                () = tokio::time::sleep(ELECTION_PAUSE + round_trip + jitter) => {}
                () = self.precedence.rival_refused() => {}
            }
        }
    }

    /// Whether this node follows the leader of `vote` and has lost it. Either it suspects that
    /// leader, or it cannot connect to it and receives nothing from it while trying. The leader of
    /// `vote` itself says whether it was deposed or has restarted.
    pub(super) async fn also_lost(&self, vote: &RaftVote) -> bool {
        let metrics = self.core.metrics();
        if vote.leader_id.voted_for == metrics.id {
            let has_restarted = metrics.vote == *vote && !metrics.state.is_leader();
            return has_restarted || metrics.vote.leader_id.term > vote.leader_id.term;
        }
        if metrics.vote != *vote {
            return false;
        }
        if self.precedence.campaigns_against(vote) {
            return true;
        }
        let began = Instant::now();
        let Some(address) = leader_address(&self.core, vote) else {
            return false;
        };
        self.is_suspected_or_refuses(&address, vote).await && !self.is_back(vote, began)
    }

    /// Whether this node has dropped its lease for the leader of `vote`, and follows it again.
    /// Without this protection, one voter with a bad link could depose that leader for the rest of
    /// its term.
    pub(super) fn protects_leader(&self, vote: &RaftVote) -> bool {
        let lease = self.core.config.election_timeout.end;
        // A leader whose consensus hangs may still send pulses.
        let has_contact = self.leader_contact.silent_for() < lease;
        self.precedence.has_withdrawn_from(vote) && self.pulses.trusts(vote) && has_contact
    }

    /// Whether this node suspects the leader of `vote`, or its `address` refuses connections.
    async fn is_suspected_or_refuses(&self, address: &str, vote: &RaftVote) -> bool {
        // Connecting to a lost machine takes until the timeout.
        tokio::select! {
            biased;
            () = self.pulses.suspicion_of(vote) => true,
            is_refused = refused(&self.core, address) => is_refused,
        }
    }

    /// Whether the leader of `vote` has sent a message after `since`, and is not suspected.
    fn is_back(&self, vote: &RaftVote, since: Instant) -> bool {
        self.leader_contact.seen_since(since) && !self.pulses.suspects(vote)
    }
}

fn leader_address(core: &Core, vote: &RaftVote) -> Option<String> {
    let leader = vote.leader_id.voted_for;
    let membership = core.membership();
    membership.get_node(&leader)?;
    core.peers.way_to(RaftId(leader))
}

/// Whether every connection attempt is refused.
async fn refused(core: &Core, address: &str) -> bool {
    let dialer = &core.config.reach.dialer;
    for attempt in 0..CONNECT_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
        let tried = tokio::time::timeout(CONNECT_LIMIT, dialer.is_refused_at(address)).await;
        if tried != Ok(true) {
            return false;
        }
    }
    true
}
