//! Fast failover: starts an election as soon as a quorum has lost the leader, without waiting for
//! its lease.
//!
//! A voter loses its leader in one of two ways. When a leader is killed, its append stream breaks
//! and new connections are refused. When it is frozen, cut off or deaf, `election::pulse` suspects
//! it. The voter then asks the other voters whether they have lost the leader too. If a quorum has,
//! each voter drops its lease and campaigns with a pre-vote, staggered by rank. A leader that
//! refuses connections but keeps sending is not lost, and one that returns ends the campaign.
//!
//! Every database runs this task. If its copies close, `election::doubts` asks the leader itself in
//! place of the test for refused connections.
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
use tokio::time::{Instant, Sleep, sleep};

use super::agreement::{VoteState, ask, give_up, quorum_lost, vote_state};
use super::campaign::Pace;
use super::candidacy::ELECTION_PAUSE;
use super::doubts::{self, Doubts, Fate};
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
/// A leader is checked after this many heartbeat intervals without a message.
const SILENT_HEARTBEATS: u32 = 3;
/// The copies of an idle database close within this time of each other.
const CLOSING_GRACE: Duration = Duration::from_millis(300);

/// The task that replaces a lost leader.
pub(super) struct Failover {
    pub core: Core,
    pub lease: Arc<Lease>,
    pub leader_contact: LeaderContact,
    pub pulses: Arc<Pulses>,
    pub failed_terms: Arc<FailedTerms>,
    pub precedence: Precedence,
    /// `None` in the database that never closes.
    pub doubts: Option<Doubts>,
    /// Held while this node seeks a leader, after a loss or an opening.
    pub seeking: tokio::sync::Mutex<()>,
}

impl Failover {
    /// Runs until the core stops. Silence also triggers a check, because the stream may have broken
    /// before the leader died, or the first candidate may have lost.
    pub(super) async fn run(self: Arc<Self>) {
        let mut suspicions = self.pulses.suspicions();
        let watching = async {
            loop {
                let (look, silence) = self.next_look();
                let has_stream_ended = tokio::select! {
                    biased;
                    () = self.leader_contact.disconnected() => true,
                    _ = suspicions.changed() => false,
                    () = look => false,
                };
                let is_suspected = suspicions.borrow_and_update().is_some();
                if has_stream_ended || is_suspected || self.leader_contact.silent_for() > silence {
                    self.replace_leader(has_stream_ended).await;
                }
            }
        };
        self.core.runs_after(watching).await;
    }

    /// The pause before the next look at the leader, and the silence that then calls for a check.
    /// The groups of a node wake up together.
    fn next_look(&self) -> (Sleep, Duration) {
        let interval = self.core.config.heartbeat_interval;
        if self.core.is_in_group() {
            return (
                self.core.next_tick(interval),
                interval * doubts::SILENT_HEARTBEATS,
            );
        }
        let silence = interval * SILENT_HEARTBEATS;
        (sleep(silence), silence)
    }

    /// If this copy has opened, campaigns until a leader is known or the core stops.
    pub(super) async fn after_opening(&self, rank: usize) {
        let Some(doubts) = &self.doubts else { return };
        let campaigning = async {
            doubts.wait_for_stored_leader().await;
            let _alone = self.seeking.lock().await;
            // These ranks do not follow the raft ids, so an earlier precedence would undo them.
            self.wait_for_rank(rank, Pace::OPENING).await;
            let vote = self.core.vote();
            let precedence = self.precedence.begin(vote);
            self.campaign(&vote, Instant::now(), precedence, Pace::OPENING)
                .await;
        };
        doubts.while_leaderless(campaigning).await;
    }

    /// Confirms the loss, drops the lease, waits for its rank, and campaigns.
    async fn replace_leader(&self, has_stream_ended: bool) {
        let Ok(_alone) = self.seeking.try_lock() else {
            return;
        };
        let began = Instant::now();
        let vote = self.core.vote();
        let fate = self.find_fate(vote, began, has_stream_ended).await;
        if matches!(fate, Fate::Leads | Fate::Unknown) {
            return;
        }
        if fate == Fate::Closed {
            self.drop_leader(vote).await;
            self.while_leaderless(sleep(CLOSING_GRACE)).await;
        }
        // Without the lease, this node grants pre-votes. So its precedence must begin first.
        let precedence = self.precedence.begin(vote);
        if fate == Fate::Lost {
            self.drop_leader(vote).await;
        }

        let pace = if self.core.is_in_group() {
            Pace::AMONG_MANY
        } else {
            Pace::ALONE
        };
        let campaigning = async {
            self.wait_for_rank(self.rank_after(&vote), pace).await;
            self.campaign(&vote, began, precedence, pace).await;
        };
        self.while_leaderless(campaigning).await;
    }

    /// What has become of the leader of `vote`, which this node has missed since `began`.
    async fn find_fate(&self, vote: RaftVote, began: Instant, has_stream_ended: bool) -> Fate {
        if let Some(doubts) = &self.doubts {
            return doubts.find_fate(&vote).await;
        }
        let this = self.core.peers.this().0;
        let is_voter = self.core.membership().voter_ids().any(|id| id == this);
        let leads = vote.committed && vote.leader_id.voted_for == this;
        if self.core.was_removed() || !is_voter || leads {
            return Fate::Unknown;
        }
        if !vote.committed {
            // Another node is campaigning, but loses if its log is shorter than this node's. Give
            // it time, then campaign too.
            sleep(ELECTION_PAUSE).await;
            return Fate::Vacant;
        }
        if !self.confirm_loss(vote, began, has_stream_ended).await {
            return Fate::Unknown;
        }
        give_up(&self.pulses, &vote);
        Fate::Lost
    }

    /// Lets this node vote for a successor of the leader of `vote`.
    async fn drop_leader(&self, vote: RaftVote) {
        if let Some(doubts) = &self.doubts {
            doubts.set_doubt(Some(vote));
        }
        self.lease.release(vote).await;
    }

    /// This node's place among the voters, without the node of `vote`.
    fn rank_after(&self, vote: &RaftVote) -> usize {
        let mut ranks: Vec<u64> = self.core.membership().voter_ids().collect();
        ranks.retain(|id| *id != vote.leader_id.voted_for);
        ranks.sort_unstable();
        let this = self.core.peers.this().0;
        ranks.iter().position(|id| *id == this).unwrap_or(0)
    }

    /// Runs `work`. A copy that doubts has long pauses, so it stops as soon as it knows a leader.
    async fn while_leaderless(&self, work: impl Future<Output = ()>) {
        match &self.doubts {
            Some(doubts) => doubts.while_leaderless(work).await,
            None => work.await,
        }
    }

    pub(super) fn is_doubted(&self, vote: &RaftVote) -> bool {
        self.doubts
            .as_ref()
            .is_some_and(|doubts| doubts.doubts(vote))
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
            sleep(GONE_PAUSE).await;
        }
        false
    }

    /// Whether this node follows the leader of `vote` and has lost it. Either it suspects that
    /// leader, or it cannot connect to it and receives nothing from it while trying. The leader of
    /// `vote` itself says whether it was deposed or has restarted.
    pub(super) async fn also_lost(&self, asker: RaftId, vote: &RaftVote) -> bool {
        if let Some(doubts) = &self.doubts {
            return doubts.answer_lost(asker, vote).await;
        }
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
        if let Some(doubts) = &self.doubts {
            return doubts.protects_leader(vote);
        }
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
    pub(super) fn is_back(&self, vote: &RaftVote, since: Instant) -> bool {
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
            sleep(CONNECT_PAUSE).await;
        }
        let tried = tokio::time::timeout(CONNECT_LIMIT, dialer.is_refused_at(address)).await;
        if tried != Ok(true) {
            return false;
        }
    }
    true
}
