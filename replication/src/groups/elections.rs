//! Elects at once after an opening, or when the leader is lost. In a group, this takes the place of
//! `cluster::failover` and its pulses.
//!
//! A copy *doubts* a leader that it knows only from its stored vote, or that it has lost. It then
//! reports no leader, so calls wait for the next one. Any append or heartbeat of that leader ends
//! the doubt.
//!
//! When the leader's stream ends or its heartbeats stop, a follower asks that leader:
//!
//! | answer | the follower |
//! | --- | --- |
//! | it leads | waits; openraft's timers remain |
//! | its copy is closed | campaigns after [`CLOSING_GRACE`], as it may be about to close too |
//! | it has reopened or was deposed; connecting fails; none in an election timeout | campaigns |
//! | the connection breaks | asks a few more times, and then campaigns |
//!
//! # Safety
//!
//! A doubt drops a lease and starts pre-votes. No read relies on a lease, and Raft's voting rules
//! are unchanged. A voter that hears its leader refuses pre-votes, so a leader stays unless a quorum
//! doubts it. A campaign keeps no state, and may be cancelled at any point.

use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_engine::replica::Engine;
use calamus_proto::raft::v1 as wire;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::closed::is_closed;
use crate::cluster::elections::SAVES_PER_ELECTION;
use crate::cluster::failover::CANDIDACY_LIMIT;
use crate::node::forward::never_sent;
use crate::raft::core::{Core, RaftRole};
use crate::raft::peers::Lane;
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

/// What an open copy knows for its elections.
pub(crate) struct Seat {
    /// The vote with which the copy has opened. A leader never resumes that term.
    stored: Option<RaftVote>,
    doubted: watch::Sender<Option<RaftVote>>,
    /// Held during a campaign.
    campaigning: tokio::sync::Mutex<()>,
}

impl Seat {
    pub(crate) fn new(engine: &Engine) -> Self {
        let stored = engine.vote().map(types::to_raft_vote);
        Self {
            stored,
            doubted: watch::Sender::new(stored),
            campaigning: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn doubts(&self, vote: &RaftVote) -> bool {
        *self.doubted.borrow() == Some(*vote)
    }

    /// Records a message from the leader of `vote`.
    pub(crate) fn hear(&self, core: &Core, vote: &RaftVote) {
        if self.doubts(vote) {
            self.set_doubt(core, None);
        }
    }

    fn set_doubt(&self, core: &Core, vote: Option<RaftVote>) {
        self.doubted.send_replace(vote);
        core.recheck_leadership.notify_one();
    }

    /// Whether to refuse pre-votes. openraft cannot take up a lease that a wrong doubt has dropped.
    pub(crate) fn protects_leader(&self, core: &Core, vote: &RaftVote) -> bool {
        let heartbeat_age = core.leader_contact.accepted_heartbeat_age();
        let is_heard = heartbeat_age.is_some_and(|age| age < core.config.election_timeout.start);
        vote.committed && is_heard && !self.doubts(vote)
    }

    /// Tells `follower` whether the leader of `vote` is lost. If this copy is that leader and still
    /// leads, it contacts the follower at once.
    pub(crate) async fn answer_lost(&self, core: &Core, follower: RaftId, vote: &RaftVote) -> bool {
        if vote.leader_id.voted_for != core.peers.this().0 {
            return self.doubts(vote);
        }
        if self.stored == Some(*vote) || core.term().0 > vote.leader_id.term {
            return true;
        }
        let trigger = core.raft.trigger();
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

async fn ask_leader(core: &Core, vote: &RaftVote, limit: Duration) -> Fate {
    let leader = RaftId(vote.leader_id.voted_for);
    let Ok(mut client) = core.peers.client(leader, Lane::Control) else {
        return Fate::Unknown;
    };
    let request = wire::LeaderLostRequest {
        envelope: core.peers.envelope(leader),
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
        _ if core.leader_contact.seen_since(began) => Fate::Unknown,
        _ => Fate::Lost,
    }
}

/// Campaigns until a leader is known or the core stops.
pub(crate) async fn after_opening(core: &Core, seat: &Seat, rank: usize) {
    let campaigning = async {
        let this = core.peers.this().0;
        if let Some(vote) = seat.stored
            && vote.committed
            && vote.leader_id.voted_for != this
            && ask_leader(core, &vote, OPENING_ASK_LIMIT).await == Fate::Leads
        {
            sleep(core.config.heartbeat_interval * SILENT_HEARTBEATS).await;
        }
        campaign(core, seat, rank, OPENING_PAUSE).await;
    };
    while_leaderless(core, seat, campaigning).await;
}

/// Replaces a lost leader. Runs until the core stops.
pub(crate) async fn watch_leader(core: Core) {
    let Some(seat) = &core.seat else { return };
    let interval = core.config.heartbeat_interval;
    let watching = async {
        loop {
            let has_stream_ended = tokio::select! {
                biased;
                () = core.leader_contact.disconnected() => true,
                () = core.next_tick(interval) => false,
            };
            let is_silent = core.leader_contact.silent_for() > interval * SILENT_HEARTBEATS;
            if has_stream_ended || is_silent {
                replace_if_lost(&core, seat).await;
            }
        }
    };
    core.runs_after(watching).await;
}

async fn replace_if_lost(core: &Core, seat: &Seat) {
    let role = core.role();
    let RaftRole::Following { term, leader } = role else {
        return;
    };
    let mut fate = Fate::Unknown;
    if let Some(leader) = leader {
        let vote = RaftVote::new_committed(term.0, leader);
        fate = find_fate(core, &vote).await;
        if matches!(fate, Fate::Leads | Fate::Unknown) || core.role() != role {
            return;
        }
        seat.set_doubt(core, Some(vote));
        core.drop_lease(vote).await;
    }

    let this = core.peers.this().0;
    let goes_first = |id: &u64| *id < this && Some(*id) != leader;
    let rank = core.membership().voter_ids().filter(goes_first).count();
    let campaigning = async {
        if fate == Fate::Closed {
            sleep(CLOSING_GRACE).await;
        }
        campaign(core, seat, rank, FAILOVER_PAUSE).await;
    };
    while_leaderless(core, seat, campaigning).await;
}

async fn find_fate(core: &Core, vote: &RaftVote) -> Fate {
    let began = Instant::now();
    for round in 1..=ASK_ROUNDS {
        let fate = ask_leader(core, vote, core.config.election_timeout.start).await;
        if fate != Fate::Unknown {
            return fate;
        }
        sleep(ASK_PAUSE * round).await;
    }
    if core.leader_contact.seen_since(began) {
        return Fate::Unknown;
    }
    // A proxy before a dead node accepts each connection, and then breaks it.
    Fate::Lost
}

/// Runs `work` until a leader is known or the core stops.
async fn while_leaderless(core: &Core, seat: &Seat, work: impl Future<Output = ()>) {
    let mut seen = core.watch();
    let mut doubts = seat.doubted.subscribe();
    let mut work = Box::pin(work);
    while matches!(core.role(), RaftRole::Following { leader: None, .. }) {
        tokio::select! {
            biased;
            () = core.stop.wait() => return,
            more = core.changed(&mut seen) => if !more { return },
            _ = doubts.changed() => {}
            () = &mut work => return,
        }
    }
}

/// Starts pre-votes at growing intervals, until the core stops. Any candidate gets time to finish.
async fn campaign(core: &Core, seat: &Seat, rank: usize, mut pause: Duration) {
    let _alone = seat.campaigning.lock().await;
    let head_start = STAGGER * u32::try_from(rank).unwrap_or(LAST_RANK).min(LAST_RANK);
    sleep(head_start).await;

    let election = &core.config.election_timeout;
    let began = Instant::now();
    let mut precedence = Some(core.precedence.begin(core.metrics().vote));
    let mut awaited_term = seat.stored.map_or(0, |vote| vote.leader_id.term);
    let mut patience = CANDIDACY_LIMIT;
    loop {
        // A copy that cannot win must not hold back its rivals for ever.
        drop(precedence.take_if(|_| began.elapsed() > election.start));
        // The metrics do not show a vote that is being saved.
        let Some(vote) = current_vote(core).await else {
            return;
        };
        if !vote.committed && vote.leader_id.term > awaited_term {
            awaited_term = vote.leader_id.term;
            let for_syncs = core.vote_saves.longest().saturating_mul(SAVES_PER_ELECTION);
            patience = patience.max(for_syncs).min(election.end);
            sleep(patience + head_start).await;
            patience *= 2;
            continue;
        }
        // openraft ignores this on a leader, on a learner, and under a lease.
        if !core.was_removed() && core.raft.trigger().elect(true).await.is_err() {
            return;
        }
        let _ = timeout(pause, core.precedence.rival_refused()).await;
        pause = (pause + pause / 4).min(election.start);
    }
}

/// The vote in openraft's state; `None` if the core has stopped.
async fn current_vote(core: &Core) -> Option<RaftVote> {
    let raft = core.raft.clone();
    // In a task, because openraft logs an error if its caller is cancelled.
    let reading = async move { raft.with_raft_state(|state| *state.vote_ref()).await };
    tokio::spawn(reading).await.ok()?.ok()
}
