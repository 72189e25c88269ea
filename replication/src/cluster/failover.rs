//! Fast failover: starts an election as soon as a quorum has lost the leader, without waiting for
//! its lease.
//!
//! A voter loses its leader in one of two ways. When a leader is killed, its append stream breaks
//! and new connections are refused. When it is frozen, cut off or deaf, `cluster::pulse` suspects
//! it. The voter then asks the other voters whether they have lost the leader too. If a quorum has,
//! each voter drops its lease and campaigns with a pre-vote, staggered by rank. A leader that
//! refuses connections but keeps sending is not lost, and one that returns ends the campaign.
//!
//! The time for an answer and the stagger grow with the round trip that the pulses report.
//! `cluster::precedence` decides between two voters that campaign at once.
//!
//! openraft cannot take up a dropped lease again. If the leader returns before it is replaced, its
//! followers therefore refuse pre-votes themselves while they hear it: see [`protects_leader`].
//!
//! A leader that lives but was deposed also falls silent. Its followers' leases would block the
//! next election, so a follower asks a silent leader whether it has moved to a later term, and
//! drops its lease if so.
//!
//! # Slow disks
//!
//! An election takes two syncs in sequence: the candidate saves its vote, then the voters save
//! theirs. With a fixed timeout, nodes with slow disks would keep aborting each other's attempts.
//! The timeout is therefore four times the longest recent vote save, which allows for a peer's disk
//! that is twice as slow. It is capped at the maximum election timeout, when openraft starts a new
//! attempt anyway. Syncs that take more than half of that need longer election timeouts.
//!
//! A node that has voted for another candidate, or has learned of one, waits for that attempt in
//! the same way. The candidate needs another sync before it can tell the voters that it leads. A
//! voter that campaigned in that gap would depose it before its first entry spreads, and two nodes
//! can do that to each other for ever, if a third with a shorter log grants their pre-votes. This
//! wait has no minimum, so that fast disks keep their fast failover. It doubles with each term that
//! fails, because the candidate's disk may be slower than this node's.
//!
//! No attempt starts while this node saves a vote. The core is blocked then, so the new attempt
//! would wait in its queue and abort the current one right after the save. With three nodes and
//! 350 ms syncs, failover takes 1.8 s, against 2.5 s with a fixed 500 ms per attempt.
//!
//! # Safety
//!
//! A lease only stops voters from deposing a live leader. No read relies on it, and Raft's voting
//! rules are unchanged. An unnecessary election therefore costs only a leader change.

use std::ops::Range;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::elections::SAVES_PER_ELECTION;
use crate::raft::core::Core;
use crate::raft::peers::Lane;
use crate::raft::vote_saves::VoteSaves;
use crate::types::{self, RaftVote};

/// A dying listener may still accept: one refusal is not enough.
const PROBES: usize = 3;
const PROBE_PAUSE: Duration = Duration::from_millis(4);
const PROBE_LIMIT: Duration = Duration::from_millis(50);
/// How long a listener may outlive its connections.
const GONE_ROUNDS: usize = 10;
const GONE_PAUSE: Duration = Duration::from_millis(10);
/// How long the other voters may take to notice the loss.
const ASK_ROUNDS: usize = 20;
const ASK_PAUSE: Duration = Duration::from_millis(10);
/// The timeout of that question on a short link.
const ASK_LIMIT: Duration = Duration::from_millis(100);
/// The question may need a new connection, whose handshakes take two round trips more.
const ASK_ROUND_TRIPS: u32 = 3;
/// The delay between two ranks on a short link, long enough for a pre-vote round.
const STAGGER: Duration = Duration::from_millis(15);
/// The timeout of an attempt on fast disks.
pub(crate) const CANDIDACY_LIMIT: Duration = Duration::from_millis(500);
const ELECTION_ROUNDS: usize = 8;
const ELECTION_PAUSE: Duration = Duration::from_millis(40);

/// Whether this node follows the leader of `vote` and has lost it. Either it suspects that leader,
/// or it cannot connect to it and receives nothing from it while trying. The leader of `vote`
/// itself says whether it was deposed.
pub(crate) async fn also_lost(core: &Core, vote: &RaftVote) -> bool {
    let metrics = core.metrics();
    if vote.leader_id.voted_for == metrics.id {
        return metrics.vote.leader_id.term > vote.leader_id.term;
    }
    if metrics.vote != *vote {
        return false;
    }
    if core.precedence.campaigns_against(vote) {
        return true;
    }
    let began = Instant::now();
    let Some(address) = leader_address(core, vote) else {
        return false;
    };
    is_suspected_or_refuses(core, &address, vote).await && !is_back(core, vote, began)
}

/// Whether this node has dropped its lease for the leader of `vote`, and follows it again. Without
/// this protection, one voter with a bad link could depose that leader for the rest of its term.
pub(crate) fn protects_leader(core: &Core, vote: &RaftVote) -> bool {
    let lease = core.config.election_timeout.end;
    if core.restart_lease.is_valid(&core.metrics(), lease) {
        return true;
    }
    if let Some(seat) = &core.seat {
        return seat.protects_leader(core, vote);
    }
    // A leader whose consensus hangs may still send pulses.
    let has_contact = core.leader_contact.silent_for() < lease;
    core.precedence.has_withdrawn_from(vote) && core.pulses.trusts(vote) && has_contact
}

/// Whether this node suspects the leader of `vote`, or its `address` refuses connections.
async fn is_suspected_or_refuses(core: &Core, address: &str, vote: &RaftVote) -> bool {
    let mut suspicions = core.pulses.suspicions();
    // Connecting to a lost machine takes until the timeout.
    tokio::select! {
        biased;
        _ = suspicions.wait_for(|suspected| *suspected == Some(*vote)) => true,
        is_refused = refused(core, address) => is_refused,
    }
}

/// Whether the leader of `vote` has sent a message after `since`, and is not suspected.
fn is_back(core: &Core, vote: &RaftVote, since: Instant) -> bool {
    core.leader_contact.seen_since(since) && !core.pulses.suspects(vote)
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
    for probe in 0..PROBES {
        if probe > 0 {
            tokio::time::sleep(PROBE_PAUSE).await;
        }
        let tried = tokio::time::timeout(PROBE_LIMIT, dialer.is_refused_at(address)).await;
        if tried != Ok(true) {
            return false;
        }
    }
    true
}

/// Runs until the core stops. Silence also triggers a check, because the stream may have broken
/// before the leader died, or the first candidate may have lost.
pub(crate) async fn run(core: Core) {
    let silence = core.config.heartbeat_interval * 3;
    let mut suspicions = core.pulses.suspicions();
    loop {
        let ended = tokio::select! {
            () = core.leader_contact.disconnected() => true,
            _ = suspicions.changed() => false,
            () = tokio::time::sleep(silence) => false,
            () = core.stopped() => return,
        };
        let is_suspected = suspicions.borrow_and_update().is_some();
        if ended || is_suspected || core.leader_contact.silent_for() > silence {
            replace_leader(&core, ended).await;
        }
    }
}

async fn replace_leader(core: &Core, has_stream_ended: bool) {
    let began = Instant::now();
    let metrics = core.metrics();
    let vote = metrics.vote;
    let leader = vote.leader_id.voted_for;
    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
    let leads = vote.committed && leader == metrics.id;
    if core.was_removed() || !voters.contains(&metrics.id) || leads {
        return;
    }

    if vote.committed {
        let Some(address) = leader_address(core, &vote) else {
            return;
        };
        let rounds = if has_stream_ended { GONE_ROUNDS } else { 1 };
        if !is_gone(core, &address, &vote, rounds).await {
            let silent = !core.leader_contact.seen_since(began)
                && matches!(now(core, &vote), VoteState::Same);
            if silent && ask(core, RaftId(leader), &vote).await {
                // The nodes of the later term campaign already.
                core.drop_lease(vote).await;
            }
            return;
        }
        if !quorum_lost(core, &vote, &voters).await {
            return;
        }
        // The leader was only slow, or only the path to its listener is broken.
        if is_back(core, &vote, began) && matches!(now(core, &vote), VoteState::Same) {
            return;
        }
        let limit_ms = core.pulses.limit().as_millis();
        tracing::info!(
            leader,
            limit_ms,
            "a quorum has lost the leader: electing at once"
        );
        core.pulses.give_up(&vote);
    } else {
        // Another node is campaigning, but loses if its log is shorter than this node's. Give it
        // time, then campaign too.
        tokio::time::sleep(ELECTION_PAUSE).await;
    }

    // Without the lease, this node grants pre-votes. So its precedence must begin first.
    let _campaigning = core.precedence.begin(vote);
    if vote.committed {
        let is_running = core.drop_lease(vote).await;
        if !is_running {
            return;
        }
    }

    let mut ranks: Vec<u64> = voters.into_iter().filter(|id| *id != leader).collect();
    ranks.sort_unstable();
    let rank = ranks.iter().position(|id| *id == metrics.id).unwrap_or(0);
    let steps = u32::try_from(rank).unwrap_or(u32::MAX).min(8);
    let stagger = STAGGER + core.pulses.round_trip();
    tokio::time::sleep(stagger * steps).await;
    campaign(core, &vote, began).await;
}

/// Campaigns until there is a leader or the attempts are used up. The leader of `vote` was lost at
/// `lost_at`.
async fn campaign(core: &Core, vote: &RaftVote, lost_at: Instant) {
    let mut candidacy = Candidacy::default();
    let mut attempts = 0;
    while attempts < ELECTION_ROUNDS {
        match now(core, vote) {
            VoteState::Led => return,
            VoteState::Same if vote.committed && is_back(core, vote, lost_at) => return,
            VoteState::Same | VoteState::Electing => {}
        }
        // Read the limit before the vote. If a save finishes in between, the metrics already show
        // its vote.
        let limits = Limits::new(
            &core.config.election_timeout,
            &core.vote_saves,
            core.failed_terms.count(),
        );
        let metrics = core.metrics();
        if candidacy.may_campaign(&metrics.vote, metrics.id, Instant::now(), limits) {
            attempts += 1;
            if core.raft.trigger().elect(true).await.is_err() {
                return;
            }
        }
        // Jitter keeps two candidates from colliding again.
        let round_trip = core.pulses.round_trip();
        let jitter = rand::random_range(Duration::ZERO..STAGGER + round_trip);
        tokio::select! {
            () = tokio::time::sleep(ELECTION_PAUSE + round_trip + jitter) => {}
            () = core.precedence.rival_refused() => {}
        }
    }
}

/// How long an attempt may take before this node starts a new one.
#[derive(Clone, Copy)]
struct Limits {
    /// For an attempt of this node.
    own: Duration,
    /// For an attempt of another node.
    other: Duration,
}

impl Limits {
    /// Returns `None` while a vote is being saved: no attempt may start then.
    fn new(election: &Range<Duration>, saves: &VoteSaves, failed_terms: u32) -> Option<Self> {
        let for_syncs = saves.longest().saturating_mul(SAVES_PER_ELECTION);
        // One failed term is an ordinary collision.
        let doublings = 2_u32.saturating_pow(failed_terms);
        let backoff = if failed_terms > 1 {
            ELECTION_PAUSE.saturating_mul(doublings)
        } else {
            Duration::ZERO
        };
        let other = for_syncs.max(backoff).min(election.end);
        let own = election.start.min(CANDIDACY_LIMIT).max(other);
        if saves.is_saving() {
            return None;
        }
        Some(Self { own, other })
    }
}

/// The vote of the current attempt, and when it was first observed.
#[derive(Default)]
struct Candidacy(Option<(RaftVote, Instant)>);

impl Candidacy {
    /// Whether node `id` may start a new attempt. It may not without `limits`, or while the current
    /// attempt is younger than its limit.
    fn may_campaign(
        &mut self,
        vote: &RaftVote,
        id: u64,
        now: Instant,
        limits: Option<Limits>,
    ) -> bool {
        let Some(limits) = limits else { return false };
        if vote.committed {
            self.0 = None;
            return true;
        }
        let since = match self.0 {
            Some((known, since)) if known == *vote => since,
            _ => now,
        };
        self.0 = Some((*vote, since));
        let limit = if vote.leader_id.voted_for == id {
            limits.own
        } else {
            limits.other
        };
        now - since >= limit
    }
}

/// How the current vote compares with the vote for the suspected leader.
enum VoteState {
    Same,
    /// Another node is campaigning, so the nodes that granted its pre-vote have lost the leader
    /// too.
    Electing,
    /// There is a leader.
    Led,
}

fn now(core: &Core, vote: &RaftVote) -> VoteState {
    match core.metrics().vote {
        current if current == *vote => VoteState::Same,
        current if current.committed => VoteState::Led,
        _ => VoteState::Electing,
    }
}

/// Whether the leader of `vote` is gone. A live leader may also close a stream, and a dying process
/// may close its connections before its listener.
async fn is_gone(core: &Core, address: &str, vote: &RaftVote, rounds: usize) -> bool {
    for _ in 0..rounds {
        match now(core, vote) {
            VoteState::Same => {}
            VoteState::Electing => return true,
            VoteState::Led => return false,
        }
        if is_suspected_or_refuses(core, address, vote).await {
            return true;
        }
        tokio::time::sleep(GONE_PAUSE).await;
    }
    false
}

/// Whether this node and enough others have lost the leader of `vote`.
async fn quorum_lost(core: &Core, vote: &RaftVote, voters: &[u64]) -> bool {
    let id = core.metrics().id;
    let others: Vec<u64> = voters
        .iter()
        .copied()
        .filter(|other| *other != id && *other != vote.leader_id.voted_for)
        .collect();
    for _ in 0..ASK_ROUNDS {
        // Do not give up during another node's campaign: if its log is shorter, no leader would be
        // elected.
        match now(core, vote) {
            VoteState::Same => {}
            VoteState::Electing => return true,
            VoteState::Led => return false,
        }
        let mut answers: FuturesUnordered<_> = others
            .iter()
            .map(|other| ask(core, RaftId(*other), vote))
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

async fn ask(core: &Core, other: RaftId, vote: &RaftVote) -> bool {
    let peers = &core.peers;
    let Ok(mut client) = peers.client(other, Lane::Control) else {
        return false;
    };
    let request = wire::LeaderLostRequest {
        envelope: peers.envelope(other),
        vote: Some(types::vote_to_wire(vote)),
    };
    let limit = ASK_LIMIT + core.pulses.round_trip() * ASK_ROUND_TRIPS;
    let answer = tokio::time::timeout(limit, client.leader_lost(request)).await;
    matches!(answer, Ok(Ok(answer)) if answer.get_ref().lost)
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftVote as _;

    use super::*;
    use crate::types::LeaderId;

    fn vote(term: u64, node: u64) -> RaftVote {
        RaftVote::from_leader_id(
            LeaderId {
                term,
                voted_for: node,
            },
            false,
        )
    }

    #[test]
    fn an_attempt_is_not_restarted_before_its_timeout() {
        let mut candidacy = Candidacy::default();
        let start = Instant::now();
        let limits = Some(Limits {
            own: Duration::from_millis(500),
            other: Duration::ZERO,
        });
        let mut may = |vote: &RaftVote, millis| {
            candidacy.may_campaign(vote, 7, start + Duration::from_millis(millis), limits)
        };
        assert!(may(&vote(4, 3), 0), "a vote for another node");
        assert!(!may(&vote(5, 7), 40), "a new attempt of this node");
        assert!(!may(&vote(5, 7), 539));
        assert!(may(&vote(5, 7), 540), "it took too long");
        assert!(
            !may(&vote(6, 7), 580),
            "the next attempt has its own timeout"
        );
        assert!(may(&vote(7, 3), 600), "another node campaigns");
        assert!(!may(&vote(6, 7), 620));
    }

    #[test]
    fn the_attempt_timeout_grows_with_disk_latency() {
        let millis = Duration::from_millis;
        let limit = |election: Range<u64>, save| {
            let saves = VoteSaves::default();
            saves.note(millis(save));
            Limits::new(&(millis(election.start)..millis(election.end)), &saves, 0)
                .expect("no save is in progress")
                .own
        };
        assert_eq!(limit(500..1000, 1), millis(500));
        assert_eq!(limit(500..1000, 125), millis(500));
        assert_eq!(limit(500..1000, 200), millis(800));
        assert_eq!(
            limit(500..1000, 400),
            millis(1000),
            "openraft waits no longer"
        );
        assert_eq!(
            limit(2000..4000, 20),
            millis(500),
            "long timeouts are no reason to wait"
        );
        assert_eq!(limit(2000..4000, 700), millis(2800));
        assert_eq!(limit(100..200, 20), millis(100));
    }

    /// With syncs of 150 ms, the winner tells its voters 150 ms after their vote, and they need as
    /// long to save that.
    #[test]
    fn a_voter_lets_its_candidate_finish() {
        let millis = Duration::from_millis;
        let first_attempt = |save, failed_terms| {
            let saves = VoteSaves::default();
            let mut candidacy = Candidacy::default();
            let start = Instant::now();
            saves.note(millis(save));
            let limits = Limits::new(&(millis(500)..millis(1000)), &saves, failed_terms);
            (0..)
                .find(|after| {
                    candidacy.may_campaign(&vote(5, 3), 7, start + millis(*after), limits)
                })
                .unwrap()
        };
        assert_eq!(first_attempt(150, 0), 600);
        assert_eq!(first_attempt(1, 0), 4, "fast disks do not wait");
        assert_eq!(
            [1, 2, 3, 4, 40].map(|failed| first_attempt(1, failed)),
            [4, 160, 320, 640, 1000]
        );
    }

    #[test]
    fn no_attempt_starts_while_a_vote_is_saved() {
        let saves = VoteSaves::default();
        let election = Duration::from_millis(500)..Duration::from_millis(1000);
        let mut candidacy = Candidacy::default();
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        let mut may = |vote: &RaftVote, now| {
            candidacy.may_campaign(vote, 7, now, Limits::new(&election, &saves, 0))
        };
        assert!(may(&vote(4, 3), start), "a vote for another node");
        let saving = saves.begin();
        assert!(
            !may(&vote(4, 3), start + hour),
            "the metrics show the old vote during the save"
        );
        drop(saving);
        assert!(
            !may(&vote(5, 7), start + hour),
            "the metrics show the new vote"
        );
        assert!(may(&vote(5, 7), start + hour * 2));
    }
}
