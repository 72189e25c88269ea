//! Elects at once after an opening, or when the leader is lost. In a group, this takes the place of
//! `election::failover`.
//!
//! A copy *doubts* a leader that it knows only from its stored vote, or that it has lost. It then
//! reports no leader, so calls wait for the next one. Any append or heartbeat of that leader ends
//! the doubt.
//!
//! When the leader's stream ends or its heartbeats stop, a follower asks that leader:
//!
//! - If it leads, the follower waits, and openraft's timers remain.
//! - If its copy is closed, the follower campaigns after [`CLOSING_GRACE`], as it may be about to
//!   close too.
//! - If it has reopened or was deposed, if connecting fails, or if no answer comes in an election
//!   timeout, the follower campaigns.
//! - If the connection breaks, the follower asks a few more times, and then campaigns.
//!
//! A follower that suspects its leader by the pulses asks the other voters meanwhile. If a quorum
//! agrees, it campaigns without waiting for the leader's answer.
//!
//! # Safety
//!
//! A doubt drops a lease and starts pre-votes. No read relies on a lease, and Raft's voting rules
//! are unchanged. A voter that hears its leader refuses pre-votes, so a leader stays unless a quorum
//! doubts it. A campaign keeps no state, and may be cancelled at any point.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::agreement::{give_up, suspected_by_quorum};
use super::candidacy::{CANDIDACY_LIMIT, SAVES_PER_ELECTION};
use super::leader_contact::LeaderContact;
use super::lease::Lease;
use super::precedence::Precedence;
use super::pulse::Pulses;
use crate::groups::closed::is_closed;
use crate::raft::core::Core;
use crate::raft::view::RaftRole;
use crate::transport::{Lane, never_sent};
use crate::types::{self, RaftVote};

/// The delay between two ranks.
const STAGGER: Duration = Duration::from_millis(50);
const LAST_RANK: u32 = 8;
/// The first pause between pre-votes after an opening, while the peers may still be closed.
const OPENING_PAUSE: Duration = Duration::from_millis(10);
/// The same after a loss. It is longer because many groups lose their leader at once.
const FAILOVER_PAUSE: Duration = Duration::from_millis(80);
/// How long an opening copy waits for its last leader to say that it still leads.
const OPENING_ASK_LIMIT: Duration = Duration::from_millis(40);
/// The copies of an idle database close within this time of each other.
const CLOSING_GRACE: Duration = Duration::from_millis(300);
/// A leader is asked after this many heartbeat intervals without a message.
const SILENT_HEARTBEATS: u32 = 2;
/// A dying process may still accept connections, and then break them.
const ASK_ROUNDS: u32 = 6;
const ASK_PAUSE: Duration = Duration::from_millis(10);

/// The task that replaces a lost leader of a named database.
pub(super) struct GroupFailover {
    core: Core,
    lease: Arc<Lease>,
    leader_contact: LeaderContact,
    pulses: Arc<Pulses>,
    pub precedence: Precedence,
    /// The vote with which the copy has opened. A leader never resumes that term.
    stored: Option<RaftVote>,
    doubted: watch::Sender<Option<RaftVote>>,
    /// Held during a campaign.
    campaigning: tokio::sync::Mutex<()>,
}

impl GroupFailover {
    /// `doubted` holds the stored vote.
    pub(super) fn new(
        core: Core,
        lease: Arc<Lease>,
        leader_contact: LeaderContact,
        pulses: Arc<Pulses>,
        doubted: watch::Sender<Option<RaftVote>>,
    ) -> Self {
        let stored = *doubted.borrow();
        Self {
            core,
            lease,
            leader_contact,
            pulses,
            precedence: Precedence::default(),
            stored,
            doubted,
            campaigning: tokio::sync::Mutex::default(),
        }
    }

    /// Replaces a lost leader. Runs until the core stops.
    pub(super) async fn run(self: Arc<Self>) {
        let interval = self.core.config.heartbeat_interval;
        let mut suspicions = self.pulses.suspicions();
        let watching = async {
            loop {
                let has_stream_ended = tokio::select! {
                    biased;
                    () = self.leader_contact.disconnected() => true,
                    _ = suspicions.changed() => false,
                    () = self.core.next_tick(interval) => false,
                };
                let is_silent = self.leader_contact.silent_for() > interval * SILENT_HEARTBEATS;
                let is_suspected = suspicions.borrow_and_update().is_some();
                if has_stream_ended || is_silent || is_suspected {
                    self.replace_if_lost().await;
                }
            }
        };
        self.core.runs_after(watching).await;
    }

    /// Campaigns until a leader is known or the core stops.
    pub(super) async fn after_opening(&self, rank: usize) {
        let campaigning = async {
            let this = self.core.peers.this().0;
            if let Some(vote) = self.stored
                && vote.committed
                && vote.leader_id.voted_for != this
                && self.ask_leader(&vote, OPENING_ASK_LIMIT).await == Fate::Leads
            {
                sleep(self.core.config.heartbeat_interval * SILENT_HEARTBEATS).await;
            }
            self.campaign(rank, OPENING_PAUSE).await;
        };
        self.while_leaderless(campaigning).await;
    }

    async fn replace_if_lost(&self) {
        let role = self.core.role();
        let RaftRole::Following { term, leader } = role else {
            return;
        };
        let mut fate = Fate::Unknown;
        let _campaigning;
        if let Some(leader) = leader {
            let vote = RaftVote::new_committed(term.0, leader);
            fate = self.find_fate(&vote).await;
            if matches!(fate, Fate::Leads | Fate::Unknown) || self.core.role() != role {
                return;
            }
            // A copy that doubts grants pre-votes. So its precedence must begin first.
            if fate == Fate::Lost {
                _campaigning = self.precedence.begin(vote);
            }
            self.set_doubt(Some(vote));
            self.lease.release(vote).await;
        }

        let this = self.core.peers.this().0;
        let goes_first = |id: &u64| *id < this && Some(*id) != leader;
        let rank = self
            .core
            .membership()
            .voter_ids()
            .filter(goes_first)
            .count();
        let campaigning = async {
            if fate == Fate::Closed {
                sleep(CLOSING_GRACE).await;
            }
            self.campaign(rank, FAILOVER_PAUSE).await;
        };
        self.while_leaderless(campaigning).await;
    }

    /// Asks the leader and the other voters at the same time, because a frozen leader never answers.
    async fn find_fate(&self, vote: &RaftVote) -> Fate {
        let mut seen = self.core.watch();
        let replaced =
            async { while self.core.vote() == *vote && self.core.changed(&mut seen).await {} };
        tokio::select! {
            biased;
            () = replaced => Fate::Unknown,
            () = suspected_by_quorum(&self.core, &self.pulses, vote) => {
                give_up(&self.pulses, vote);
                Fate::Lost
            }
            fate = self.keep_asking_leader(vote) => fate,
        }
    }

    async fn keep_asking_leader(&self, vote: &RaftVote) -> Fate {
        let began = Instant::now();
        for round in 1..=ASK_ROUNDS {
            let fate = self
                .ask_leader(vote, self.core.config.election_timeout.start)
                .await;
            if fate != Fate::Unknown {
                return fate;
            }
            sleep(ASK_PAUSE * round).await;
        }
        if self.leader_contact.seen_since(began) {
            return Fate::Unknown;
        }
        // A proxy before a dead node accepts each connection, and then breaks it.
        Fate::Lost
    }

    async fn ask_leader(&self, vote: &RaftVote, limit: Duration) -> Fate {
        let leader = RaftId(vote.leader_id.voted_for);
        let Ok(mut client) = self.core.peers.client(leader, Lane::Control) else {
            return Fate::Unknown;
        };
        let request = wire::LeaderLostRequest {
            envelope: self.core.peers.envelope(leader),
            vote: Some(types::vote_to_wire(vote)),
        };
        // Its copy was deleted, or has another raft id now.
        let is_gone = |code| matches!(code, Code::NotFound | Code::FailedPrecondition);
        let began = Instant::now();
        match timeout(limit, client.leader_lost(request)).await {
            Ok(Ok(answer)) if answer.get_ref().lost => Fate::Lost,
            Ok(Ok(_)) => Fate::Leads,
            Ok(Err(status)) if is_closed(&status) || is_gone(status.code()) => Fate::Closed,
            Ok(Err(status)) if !never_sent(&status) => Fate::Unknown,
            _ if self.leader_contact.seen_since(began) => Fate::Unknown,
            _ => Fate::Lost,
        }
    }

    /// Runs `work` until a leader is known or the core stops.
    async fn while_leaderless(&self, work: impl Future<Output = ()>) {
        let mut seen = self.core.watch();
        let mut doubts = self.doubted.subscribe();
        let mut work = Box::pin(work);
        while matches!(self.core.role(), RaftRole::Following { leader: None, .. }) {
            tokio::select! {
                biased;
                () = self.core.stop.wait() => return,
                more = self.core.changed(&mut seen) => if !more { return },
                _ = doubts.changed() => {}
                () = &mut work => return,
            }
        }
    }

    /// Starts pre-votes at growing intervals, until the core stops. Any candidate gets time to
    /// finish.
    async fn campaign(&self, rank: usize, mut pause: Duration) {
        let _alone = self.campaigning.lock().await;
        let head_start = STAGGER * u32::try_from(rank).unwrap_or(LAST_RANK).min(LAST_RANK);
        sleep(head_start).await;

        let election = &self.core.config.election_timeout;
        let began = Instant::now();
        let mut precedence = Some(self.precedence.begin(self.core.metrics().vote));
        let mut awaited_term = self.stored.map_or(0, |vote| vote.leader_id.term);
        let mut patience = CANDIDACY_LIMIT;
        loop {
            // A copy that cannot win must not hold back its rivals for ever.
            drop(precedence.take_if(|_| began.elapsed() > election.start));
            // The metrics do not show a vote that is being saved.
            let Some(vote) = current_vote(&self.core).await else {
                return;
            };
            if !vote.committed && vote.leader_id.term > awaited_term {
                awaited_term = vote.leader_id.term;
                let for_syncs = self
                    .core
                    .vote_saves
                    .longest()
                    .saturating_mul(SAVES_PER_ELECTION);
                patience = patience.max(for_syncs).min(election.end);
                sleep(patience + head_start).await;
                patience *= 2;
                continue;
            }
            // The lease for a stored vote has been kept until now.
            if vote.committed && self.doubts(&vote) {
                self.lease.release(vote).await;
            }
            // openraft ignores this on a leader, on a learner, and under a lease.
            if !self.core.was_removed() && self.core.raft.trigger().elect(true).await.is_err() {
                return;
            }
            let _ = timeout(pause, self.precedence.rival_refused()).await;
            pause = (pause + pause / 4).min(election.start);
        }
    }

    pub(super) fn doubts(&self, vote: &RaftVote) -> bool {
        *self.doubted.borrow() == Some(*vote)
    }

    /// Records a message from the leader of `vote`.
    pub(super) fn hear(&self, vote: &RaftVote) {
        if self.doubts(vote) {
            self.set_doubt(None);
        }
    }

    fn set_doubt(&self, vote: Option<RaftVote>) {
        self.doubted.send_replace(vote);
        self.core.recheck_leadership.notify_one();
    }

    /// Whether to refuse pre-votes. openraft cannot take up a lease that a wrong doubt has dropped.
    pub(super) fn protects_leader(&self, vote: &RaftVote) -> bool {
        let heartbeat_age = self.leader_contact.accepted_heartbeat_age();
        let is_heard =
            heartbeat_age.is_some_and(|age| age < self.core.config.election_timeout.start);
        vote.committed && is_heard && !self.doubts(vote)
    }

    /// Tells `follower` whether the leader of `vote` is lost. If this copy is that leader and still
    /// leads, it contacts the follower at once.
    pub(super) async fn answer_lost(&self, follower: RaftId, vote: &RaftVote) -> bool {
        if vote.leader_id.voted_for != self.core.peers.this().0 {
            return self.doubts(vote) || self.pulses.suspects(vote);
        }
        if self.stored == Some(*vote) || self.core.term().0 > vote.leader_id.term {
            return true;
        }
        let trigger = self.core.raft.trigger();
        if trigger.reset_backoff([follower.0]).await.is_err() {
            return true;
        }
        trigger.heartbeat().await.is_err()
    }
}

/// What has become of a leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Leads,
    Closed,
    Lost,
    Unknown,
}

/// The vote in openraft's state; `None` if the core has stopped.
async fn current_vote(core: &Core) -> Option<RaftVote> {
    let raft = core.raft.clone();
    // In a task, because openraft logs an error if its caller is cancelled.
    let reading = async move { raft.with_raft_state(|state| *state.vote_ref()).await };
    tokio::spawn(reading).await.ok()?.ok()
}
