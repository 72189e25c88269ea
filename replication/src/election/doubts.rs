//! What `election::failover` needs in a database whose copies close. There, a node that runs and
//! accepts connections is no sign of a leader, and neither is a stored vote.
//!
//! A copy *doubts* a leader that it knows only from its stored vote, or that it has lost. It then
//! reports no leader, so calls wait for the next one. Any append or heartbeat of that leader ends
//! the doubt.
//!
//! When the leader's stream ends or its heartbeats stop, a follower asks that leader:
//!
//! - If it leads, the follower waits, and openraft's timers remain.
//! - If its copy is closed, the follower campaigns a little later, as it may be about to close too.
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
//! doubts it.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::agreement::{give_up, suspected_by_quorum};
use super::leader_contact::LeaderContact;
use super::pulse::Pulses;
use crate::groups::closed::is_closed;
use crate::raft::core::Core;
use crate::raft::view::RaftRole;
use crate::transport::{Lane, never_sent};
use crate::types::{self, RaftVote};

/// How long an opening copy waits for its last leader to say that it still leads.
const OPENING_ASK_LIMIT: Duration = Duration::from_millis(40);
/// A leader is asked after this many heartbeat intervals without a message.
pub(super) const SILENT_HEARTBEATS: u32 = 2;
/// A dying process may still accept connections, and then break them.
const ASK_ROUNDS: u32 = 6;
const ASK_PAUSE: Duration = Duration::from_millis(10);

/// The doubt of one copy.
pub(super) struct Doubts {
    core: Core,
    leader_contact: LeaderContact,
    pulses: Arc<Pulses>,
    /// The vote with which the copy has opened. A leader never resumes that term.
    stored: Option<RaftVote>,
    doubted: watch::Sender<Option<RaftVote>>,
}

impl Doubts {
    /// `doubted` holds the stored vote.
    pub(super) fn new(
        core: Core,
        leader_contact: LeaderContact,
        pulses: Arc<Pulses>,
        doubted: watch::Sender<Option<RaftVote>>,
    ) -> Self {
        let stored = *doubted.borrow();
        Self {
            core,
            leader_contact,
            pulses,
            stored,
            doubted,
        }
    }

    /// If the leader of the stored vote still leads, waits for the time of its next heartbeats.
    pub(super) async fn wait_for_stored_leader(&self) {
        if let Some(vote) = self.stored
            && vote.committed
            && vote.leader_id.voted_for != self.core.peers.this().0
            && self.ask_leader(&vote, OPENING_ASK_LIMIT).await == Fate::Leads
        {
            sleep(self.core.config.heartbeat_interval * SILENT_HEARTBEATS).await;
        }
    }

    /// Whether the term of `vote` began before this copy opened. No campaign waits for its candidate.
    pub(super) fn is_from_before_opening(&self, vote: &RaftVote) -> bool {
        vote.leader_id.term <= self.stored.map_or(0, |stored| stored.leader_id.term)
    }

    /// What has become of the leader of `vote`, which is this copy's vote.
    pub(super) async fn find_fate(&self, vote: &RaftVote) -> Fate {
        match self.core.role() {
            RaftRole::Following { leader: None, .. } => Fate::Vacant,
            RaftRole::Following { .. } => self.ask_all(vote).await,
            RaftRole::Elected { .. } | RaftRole::Stopped { .. } => Fate::Unknown,
        }
    }

    /// Asks the leader and the other voters at the same time, because a frozen leader never answers.
    async fn ask_all(&self, vote: &RaftVote) -> Fate {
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
    pub(super) async fn while_leaderless(&self, work: impl Future<Output = ()>) {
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

    pub(super) fn doubts(&self, vote: &RaftVote) -> bool {
        *self.doubted.borrow() == Some(*vote)
    }

    /// Records a message from the leader of `vote`.
    pub(super) fn hear(&self, vote: &RaftVote) {
        if self.doubts(vote) {
            self.set_doubt(None);
        }
    }

    pub(super) fn set_doubt(&self, vote: Option<RaftVote>) {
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
pub(super) enum Fate {
    Leads,
    Closed,
    Lost,
    /// This node knows no leader that it could lose.
    Vacant,
    Unknown,
}
