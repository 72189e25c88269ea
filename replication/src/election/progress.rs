//! Replaces a leader whose small messages arrive, but which cannot get writes through. The usual
//! cause is a link that drops large packets. Another is a damaged frame that its voters need.
//!
//! # Finding the cause
//!
//! A wait alone proves nothing: under a slow link or slow disks, another leader would wait as long.
//! So the leader *surveys* its voters. U is the node's minimum election timeout, but at least 1 s,
//! also in a named database.
//!
//! | sign | the leader's test of each voter | the voter is *cut off* if |
//! | --- | --- | --- |
//! | entries wait, and nothing has committed for U/2 | it asks whether the voter has lost it | for 2 U, the voter could take frames, but hardly a byte arrives (`intake`) |
//! | a follower reports that its forwarded writes have had no answer for U | a large ping | its machine accepts a connection, but the ping does not return in 2 U |
//! | a follower misses the leader, and no quorum has answered for U | the same | the same |
//!
//! The last two rows cover large packets that are lost on their way to the leader, and the heartbeats
//! of many databases, which share one large message. A voter that is being seeded, or waits for its
//! disk, is not cut off. Neither is one of an older release in the first row.
//!
//! # Stepping aside
//!
//! If a voter is cut off, and the leader reaches no quorum without it, the leader *steps aside*. A
//! transfer would fail, because the successor lacks the waiting entries. Instead:
//!
//! 1. The leader falls silent, tells its voters, and answers that it is lost when they ask.
//! 2. They drop their leases and campaign, as after any loss. They need no vote of the old leader.
//! 3. If their pre-votes find no quorum, no term changes, and the leader resumes after about U.
//! 4. For twice as long again, it does not campaign, since its longer log would win. Once a successor
//!    has committed an entry, that log is outdated.
//!
//! `restraint` limits how often this happens.
//!
//! # Safety
//!
//! Stepping aside only withholds messages and ends leases. The waiting entries were not committed, so
//! their clients get an unknown outcome. No state survives a crash, and none has to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogIndex, RaftId};
use calamus_proto::raft::v1 as wire;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Request;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::intake::{Forwards, Intake};
use super::restraint::{Attempt, Restraint};
use crate::raft::core::Core;
use crate::raft::rounds::is_quorum;
use crate::transport::Lane;
use crate::transport::large_ping::Echo;
use crate::types::{self, NO_NODE, RaftVote};

/// Marks a follower's `LeaderLost` as a report of unanswered writes.
const WRITES_WAIT_METADATA: &str = "calamus-writes-wait";
/// The least value of U. TCP needs several attempts to repair a burst of losses.
const LEAST_UNIT: Duration = Duration::from_secs(1);
/// While writes keep stalling, the surveys find that more often than once in so many U.
const CALM_UNITS: u32 = 15;
/// A large ping needs a new connection, with the handshakes of TCP and TLS.
const PING_ROUND_TRIPS: u32 = 4;

/// What a survey finds out about one voter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Reached,
    CutOff,
    Unknown,
}

/// The result of a survey that has reached no quorum.
#[derive(Default)]
struct Stall {
    reached: BTreeSet<u64>,
    cut_off: BTreeSet<u64>,
}

/// Measures for how long something has waited at one position.
#[derive(Default)]
struct Wait(Option<(u64, Instant)>);

impl Wait {
    /// Whether it has waited at `position` for `limit`. The time then begins again.
    fn is_over(&mut self, position: Option<u64>, limit: Duration) -> bool {
        let now = Instant::now();
        self.0.take_if(|(known, _)| Some(*known) != position);
        let Some(position) = position else {
            return false;
        };
        let (_, since) = *self.0.get_or_insert((position, now));
        if now - since < limit {
            return false;
        }
        self.0 = Some((position, now));
        true
    }
}

/// One member's watch over the progress of writes.
pub(crate) struct Progress {
    core: Core,
    pub intake: Intake,
    pub forwards: Forwards,
    /// Signals that a follower has given this leader a reason to test its links.
    complaints: Notify,
    restraint: Mutex<Restraint>,
}

impl Progress {
    pub(super) fn new(core: Core) -> Self {
        Self {
            core,
            intake: Intake::default(),
            forwards: Forwards::default(),
            complaints: Notify::new(),
            restraint: Mutex::default(),
        }
    }

    /// How long a follower looks for frames before it answers a survey.
    pub(crate) fn window(&self) -> Duration {
        unit(&self.core) * 2
    }

    /// Records that a follower asks whether this node still leads.
    pub(crate) fn note_question(&self, metadata: &MetadataMap) {
        let quorum_age = self.core.age_of_quorum();
        let lacks_quorum = quorum_age.is_some_and(|age| age > unit(&self.core));
        if lacks_quorum || metadata.contains_key(WRITES_WAIT_METADATA) {
            self.complaints.notify_one();
        }
    }

    /// Runs until the core stops. Neither kind of survey waits for the other.
    pub(super) async fn run(self: Arc<Self>) {
        let watching = async { tokio::join!(self.watch_waits(), self.answer_complaints()) };
        self.core.runs_after(watching).await;
    }

    /// Looks for forwarded writes and for entries that wait.
    async fn watch_waits(&self) {
        let core = &self.core;
        let mut commit_wait = Wait::default();
        let mut forward_wait = Wait::default();
        let mut ticks = core.ticks(core.config.heartbeat_interval);
        loop {
            ticks.tick().await;
            note_commits(core, &mut self.restraint.lock());
            if forward_wait.is_over(self.forwards.first_unanswered(), unit(core)) {
                self.forwards.settle();
                report_unanswered_writes(core);
            }
            let is_late = commit_wait.is_over(core.first_waiting_entry(), unit(core) / 2);
            if !is_late || !core.leads_a_quorum() {
                continue;
            }
            let vote = core.vote();
            if let Some(stall) = Box::pin(self.survey_frames(vote)).await {
                Box::pin(step_aside(core, vote, &stall, &self.restraint)).await;
            }
        }
    }

    async fn answer_complaints(&self) {
        let core = &self.core;
        loop {
            self.complaints.notified().await;
            if !core.is_elected() {
                continue;
            }
            let vote = core.vote();
            if let Some(stall) = Box::pin(survey(core, |id| test_link(core, id))).await {
                Box::pin(step_aside(core, vote, &stall, &self.restraint)).await;
            }
        }
    }

    /// Asks the voters whether the waiting entries arrive.
    async fn survey_frames(&self, vote: RaftVote) -> Option<Stall> {
        let core = &self.core;
        let waiting = core.first_waiting_entry()?;
        let last = core.last_log_index();
        let limit = self.window() + core.config.node_election_timeout();
        let stall = survey(core, |id| test_intake(core, id, vote, last, limit)).await;
        if core.first_waiting_entry() != Some(waiting) {
            return None;
        }
        stall
    }
}

/// The U of this module's comment.
fn unit(core: &Core) -> Duration {
    core.config.node_election_timeout().max(LEAST_UNIT)
}

/// Tests all other voters. Returns `None` as soon as a quorum is reached, or if none is cut off.
async fn survey<F: Future<Output = Finding>>(
    core: &Core,
    test: impl Fn(u64) -> F,
) -> Option<Stall> {
    let membership = core.membership();
    let voter_sets = membership.membership().get_joint_config();
    let this = core.peers.this().0;
    let mut tests = FuturesUnordered::new();
    for id in other_voters(core) {
        let finding = test(id);
        tests.push(async move { (id, finding.await) });
    }
    let mut stall = Stall::default();
    while !is_quorum(voter_sets, |id| id == this || stall.reached.contains(&id)) {
        match tests.next().await {
            Some((id, Finding::Reached)) => stall.reached.extend([id]),
            Some((id, Finding::CutOff)) => stall.cut_off.extend([id]),
            Some((_, Finding::Unknown)) => {}
            None if stall.cut_off.is_empty() => return None,
            None => return Some(stall),
        }
    }
    None
}

fn other_voters(core: &Core) -> Vec<u64> {
    let this = core.peers.this().0;
    let membership = core.membership();
    membership.voter_ids().filter(|id| *id != this).collect()
}

/// Asks voter `id` whether it gets the entries up to `last`.
async fn test_intake(
    core: &Core,
    id: u64,
    vote: RaftVote,
    last: Option<LogIndex>,
    limit: Duration,
) -> Finding {
    let matched = core.progress(id).matched;
    if matched >= last {
        return Finding::Reached;
    }
    let Ok(mut client) = core.peers.client(RaftId(id), Lane::Control) else {
        return Finding::Unknown;
    };
    let answer = timeout(limit, client.leader_lost(question(core, id, &vote))).await;
    if core.progress(id).matched != matched {
        return Finding::Reached;
    }
    match answer {
        Ok(Ok(answer)) if answer.get_ref().lost => Finding::CutOff,
        Ok(Ok(_)) => Finding::Reached,
        Ok(Err(_)) | Err(_) => Finding::Unknown,
    }
}

async fn test_link(core: &Core, id: u64) -> Finding {
    match ping_large(core, id).await {
        Echo::Returned => Finding::Reached,
        Echo::Missing => Finding::CutOff,
        Echo::Refused | Echo::Unconnected => Finding::Unknown,
    }
}

/// Sends a large ping from this leader to member `id`.
pub(super) async fn ping_large(core: &Core, id: u64) -> Echo {
    let Some(address) = core.peers.way_to(RaftId(id)) else {
        return Echo::Refused;
    };
    let round_trip = core.last_round_trip(id).unwrap_or_default();
    let round_trip = round_trip.min(core.config.election_timeout.start);
    let limit = unit(core) * 2 + round_trip * PING_ROUND_TRIPS;
    core.peers.route.ping_large(&address, limit).await
}

fn question(core: &Core, to: u64, vote: &RaftVote) -> wire::LeaderLostRequest {
    wire::LeaderLostRequest {
        envelope: core.peers.envelope(RaftId(to)),
        vote: Some(types::vote_to_wire(vote)),
    }
}

/// Tells the leader that this follower's writes get no answer.
fn report_unanswered_writes(core: &Core) {
    let vote = core.vote();
    let leader = vote.leader_id.voted_for;
    if !vote.committed || leader == core.peers.this().0 {
        return;
    }
    let Ok(mut client) = core.peers.client(RaftId(leader), Lane::Control) else {
        return;
    };
    let mut request = Request::new(question(core, leader, &vote));
    let mark = MetadataValue::from_static("1");
    request.metadata_mut().insert(WRITES_WAIT_METADATA, mark);
    let limit = core.config.answer_limit;
    tokio::spawn(async move { drop(timeout(limit, client.leader_lost(request)).await) });
}

/// Gives the other voters the time to elect a successor, unless `restraint` forbids it.
async fn step_aside(core: &Core, vote: RaftVote, stall: &Stall, restraint: &Mutex<Restraint>) {
    if core.vote() != vote || core.peers.silence.is_active() {
        return;
    }
    // A frozen process still accepts connections, so it looks cut off. Its heartbeats tell the
    // difference, unless they are too large themselves.
    let mut answering = stall.cut_off.clone();
    if core.leads_a_quorum() {
        answering.retain(|id| core.is_responsive(*id));
    }
    answering.extend(&stall.reached);
    restraint
        .lock()
        .note_stall(Instant::now(), unit(core) * CALM_UNITS);
    if !restraint.lock().allows(Instant::now(), &answering) {
        return;
    }
    log_cause(core, &stall.cut_off);
    let frame_bytes = core.peers.timings.largest_waiting_frame();

    // A follower that is not told misses two heartbeats within this time, and then asks.
    let quiet = unit(core).max(core.config.election_timeout.start);
    let silence = core.peers.silence.step_aside(quiet * 3);
    let replacement = async {
        tokio::join!(announce(core, &vote, quiet / 2), until_replaced(core, vote));
    };
    let _ = timeout(quiet, replacement).await;
    drop(silence);

    let was_replaced = core.vote() != vote;
    if !was_replaced {
        tracing::warn!("no other node has taken over, so this leader resumes");
    }
    restraint.lock().record(Attempt {
        ended: Instant::now(),
        frame_bytes,
        answering,
        was_replaced,
    });
}

/// Tells the operator why this leader steps aside.
fn log_cause(core: &Core, cut_off: &BTreeSet<u64>) {
    let membership = core.membership();
    let mut behind_damage = Vec::new();
    let mut behind_bad_link = Vec::new();
    for id in cut_off {
        let Some(node) = membership.get_node(id) else {
            continue;
        };
        if core.needs_damaged_frame(*id) {
            behind_damage.push(node.name.as_str());
        } else {
            behind_bad_link.push(node.name.as_str());
        }
    }
    if !behind_damage.is_empty() {
        tracing::error!(
            "this leader cannot send a damaged frame to {}, so it steps aside; start or reconnect \
             a node that has that frame",
            behind_damage.join(", ")
        );
    }
    if !behind_bad_link.is_empty() {
        tracing::error!(
            "large messages do not pass between this leader and {}, so it steps aside; check the \
             MTU and the packet loss of those links",
            behind_bad_link.join(", ")
        );
    }
}

/// Tells the voters that this leader steps aside, by a transfer to no node.
async fn announce(core: &Core, vote: &RaftVote, limit: Duration) {
    let mut calls = Vec::new();
    for id in other_voters(core) {
        let Ok(mut client) = core.peers.client(RaftId(id), Lane::Control) else {
            continue;
        };
        let request = wire::TransferLeaderRequest {
            envelope: core.peers.envelope(RaftId(id)),
            from_leader: Some(types::vote_to_wire(vote)),
            to_node: NO_NODE,
            last_log: None,
        };
        calls.push(async move { drop(client.transfer_leader(request).await) });
    }
    let _ = timeout(limit, join_all(calls)).await;
}

async fn until_replaced(core: &Core, vote: RaftVote) {
    let mut seen = core.watch();
    while core.vote() == vote && core.changed(&mut seen).await {}
}

fn note_commits(core: &Core, restraint: &mut Restraint) {
    if let Some(since) = restraint.since()
        && let Some(bytes) = core.peers.timings.largest_applied_frame(since.into_std())
    {
        restraint.note_commit(bytes);
    }
}
