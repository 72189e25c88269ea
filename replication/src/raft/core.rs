//! The handle to the running openraft instance.
//!
//! [`Core`] wraps openraft's generic API in plain types, so that it is compiled only in this crate.
//! It also holds the state that the background tasks share. The write path is `propose`, in the
//! implementation of [`Consensus`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_disk::ids::{LogId, LogIndex, RaftId, Term};
use calamus_engine::journal::Payload;
use calamus_engine::replica::{Engine, SpaceLevel};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::metrics::RaftMetrics;
use openraft::{Instant as _, LinearizerOption, Raft, RaftState, ServerState};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};
use tonic::Code;

use super::client::Network;
use super::freshness::Freshness;
use super::leader_contact::LeaderContact;
use super::log_store::{LogStore, SwitchGate};
use super::peers::Peers;
use super::read_index::{Deposed, Rounds, Witness};
use super::snapshot::SeedHolds;
use super::state_machine::{StateMachine, StopReason, cause_of_storage};
use super::vote_saves::VoteSaves;
use crate::cluster::elections::FailedTerms;
use crate::cluster::precedence::Precedence;
use crate::cluster::pulse::Pulses;
use crate::consensus::{
    Consensus, LeaderInfo, Leadership, Proposed, QuorumSpace, ReadIndexError, StopCause,
};
use crate::groups::elections::Seat;
use crate::groups::{Group, Groups};
use crate::openraft_gaps::commit_notes::CommitNotes;
use crate::openraft_gaps::restart_lease::RestartLease;
use crate::openraft_gaps::role_changes;
use crate::options::{NodeConfig, openraft_config};
use crate::types::{
    self, ApplyOutcome, CommittedLeaderId, Membership, Proposal, RaftVote, Responder,
    StoredMembership, TypeConfig, WriteResult, to_log_id,
};

/// How long shutdown waits for openraft to stop.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(5);

/// A handle to the running consensus. Clones share it.
#[derive(Clone)]
pub struct Core(Arc<CoreState>);

impl Deref for Core {
    type Target = CoreState;

    fn deref(&self) -> &CoreState {
        &self.0
    }
}

pub struct CoreState {
    /// This node's raft id.
    id: u64,
    engine: Engine,
    /// This node's advertised address. The membership may still have an older one.
    pub(crate) own_address: Arc<str>,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    role_changes: watch::Receiver<()>,
    pub(crate) applied: watch::Sender<Option<LogId>>,
    pub(crate) stop: StopReason,
    /// Set if a read of the log has failed on damage that was not repaired.
    log_met_damage: Arc<AtomicBool>,
    /// Set while proposals are refused, because the disk hangs or leadership is being transferred.
    pub(crate) refusing: AtomicBool,
    /// Wakes the task that confirms leadership by a quorum round.
    pub(crate) recheck_leadership: Arc<Notify>,
    /// The confirmed leadership, published by `cluster::leadership`.
    leadership: watch::Receiver<Leadership>,
    pub(crate) config: NodeConfig,
    /// Held while this node changes the membership.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    /// The common origin of [`Core::ticks`].
    pub(crate) started: Instant,
    /// Present if this node is in a group.
    pub(crate) seat: Option<Seat>,
    /// The groups beside this node, if it is the default database and has any.
    pub(crate) groups: OnceLock<Groups>,
    /// When this node was last known to be up to date.
    pub(crate) freshness: Freshness,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) pulses: Pulses,
    pub(crate) precedence: Precedence,
    pub(crate) restart_lease: RestartLease,
    pub(crate) seed_holds: SeedHolds,
    pub(crate) commit_notes: CommitNotes,
    pub(crate) vote_saves: VoteSaves,
    pub(crate) failed_terms: FailedTerms,
    pub(crate) rounds: Arc<Rounds<Peers>>,
    pub(crate) peers: Arc<Peers>,
    /// Set once this node has learned that it is no longer a member.
    pub(crate) removed: watch::Sender<bool>,
}

/// The role that openraft's metrics report. An elected leader is not necessarily confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RaftRole {
    Elected { term: Term },
    Following { term: Term, leader: Option<u64> },
    Stopped { why: String },
}

/// The inputs of a read index, taken from openraft's state in one atomic step.
struct LeaderState {
    vote: RaftVote,
    point: Option<LogId>,
    voter_sets: Vec<BTreeSet<u64>>,
}

impl LeaderState {
    fn of(state: &RaftState<TypeConfig>, this: u64) -> Option<Self> {
        let vote = *state.vote_ref();
        if !vote.committed
            || vote.leader_id.voted_for != this
            || state.server_state != ServerState::Leader
        {
            return None;
        }
        let committed = state.local_committed().map(to_log_id);
        let own = committed.filter(|log_id| log_id.term.0 == vote.leader_id.term);
        Some(Self {
            vote,
            point: own.or_else(|| state.log_ids.last().map(to_log_id)),
            voter_sets: state
                .membership_state
                .effective()
                .membership()
                .get_joint_config()
                .clone(),
        })
    }
}

/// The leader's view of a member's replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerProgress {
    pub matched: Option<LogIndex>,
    pub last_answer: Option<Duration>,
}

impl Core {
    /// Starts the consensus on an engine.
    pub(crate) async fn start(
        engine: &Engine,
        config: NodeConfig,
        leadership: watch::Receiver<Leadership>,
    ) -> Result<Self, String> {
        let identity = engine.identity();
        let peers = Arc::new(Peers::new(
            identity.cluster_id,
            identity.raft_id,
            config.connect_limit,
            config.reach.clone(),
        ));
        let holds = SeedHolds::default();
        let notes = CommitNotes::default();
        let stop = peers.stop.clone();
        let group = config.reach.group.as_ref();
        let seat = group.map(|_| Seat::new(engine));
        let network = Network::new(
            engine.clone(),
            Arc::clone(&peers),
            config.clone(),
            holds.clone(),
            notes.clone(),
        );
        peers.spaces.set_own(engine.space());
        let options = openraft_config(&config, &identity.cluster_id.to_string())
            .map_err(|error| error.to_string())?;
        let applied = watch::Sender::new(engine.applied().log_id);
        let gate = SwitchGate::default();
        let mut log_store = LogStore::new(engine.clone(), gate.clone(), config.fail_points());
        let vote_saves = log_store.vote_saves.clone();
        let log_met_damage = Arc::clone(&log_store.met_damage);
        let mut machine = StateMachine::new(engine.clone(), applied.clone(), gate, stop.clone());
        log_store.timings = peers.timings.clone();
        machine.timings = peers.timings.clone();

        let raft = Raft::new(
            identity.raft_id.0,
            Arc::new(options),
            network,
            log_store,
            machine,
        )
        .await
        .map_err(|error| error.to_string())?;
        Ok(Self(Arc::new(CoreState {
            id: identity.raft_id.0,
            engine: engine.clone(),
            own_address: identity.advertise.into(),
            role_changes: role_changes::watch(raft.server_metrics()),
            raft,
            applied,
            stop,
            log_met_damage,
            refusing: AtomicBool::new(false),
            recheck_leadership: Arc::default(),
            leadership,
            started: group.map_or_else(Instant::now, Group::timer_origin),
            seat,
            groups: OnceLock::new(),
            freshness: Freshness::default(),
            leader_contact: LeaderContact::default(),
            pulses: Pulses::new(&config),
            precedence: Precedence::default(),
            restart_lease: RestartLease::default(),
            seed_holds: holds,
            commit_notes: notes,
            vote_saves,
            failed_terms: FailedTerms::default(),
            membership_lock: tokio::sync::Mutex::default(),
            rounds: Arc::new(Rounds::new(
                identity.raft_id.0,
                Arc::clone(&peers),
                config.election_timeout.start,
            )),
            config,
            peers,
            removed: watch::Sender::new(false),
        })))
    }

    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Reads from openraft's state, after all that the core has in its queue.
    pub(crate) async fn read_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Result<T, Fatal<TypeConfig>> {
        self.raft.with_raft_state(read).await
    }

    /// The reason why the core has stopped or was asked to stop, if any.
    fn ended(&self) -> Option<String> {
        if let Some(why) = self.stop.get() {
            return Some(why);
        }
        let metrics = self.raft.metrics();
        let fatal = metrics.borrow_watched().running_state.clone().err()?;
        Some(fatal.to_string())
    }

    /// What has stopped the core, if it has stopped or was asked to.
    pub(crate) fn stop_cause(&self) -> Option<StopCause> {
        self.ended()?;
        let recorded = self.stop.cause().unwrap_or(StopCause::Other);
        if recorded != StopCause::Other {
            return Some(recorded);
        }
        if self.log_met_damage.load(Ordering::SeqCst) {
            return Some(StopCause::Damage);
        }
        let failure = self.engine.failure();
        Some(failure.as_ref().map_or(StopCause::Other, cause_of_storage))
    }

    pub(crate) fn role(&self) -> RaftRole {
        if let Some(why) = self.ended() {
            return RaftRole::Stopped { why };
        }
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let term = Term(server.vote.leader_id.term);
        let own = server.vote.committed && server.vote.leader_id.voted_for == server.id;
        if own && server.state == ServerState::Leader {
            return RaftRole::Elected { term };
        }
        if let Some(seat) = &self.seat
            && seat.doubts(&server.vote)
        {
            return RaftRole::Following { term, leader: None };
        }
        RaftRole::Following {
            term,
            leader: server.current_leader.filter(|leader| *leader != server.id),
        }
    }

    pub(crate) fn is_elected(&self) -> bool {
        matches!(self.role(), RaftRole::Elected { .. })
    }

    /// The leader, if known. It may be this node.
    pub(crate) fn leader(&self) -> Option<LeaderInfo> {
        match self.role() {
            RaftRole::Elected { term } => self.leader_info(term, self.id),
            RaftRole::Following { term, leader } => self.leader_info(term, leader?),
            RaftRole::Stopped { .. } => None,
        }
    }

    /// Describes member `id` as the leader of `term`.
    pub(crate) fn leader_info(&self, term: Term, id: u64) -> Option<LeaderInfo> {
        let membership = self.membership();
        let node = membership.get_node(&id)?;
        let address = self
            .peers
            .address_book
            .of(RaftId(id))
            .unwrap_or_else(|| node.address.clone());
        Some(LeaderInfo {
            raft_id: RaftId(id),
            name: node.name.clone(),
            address,
            term,
        })
    }

    /// The term of this node's vote.
    pub(crate) fn term(&self) -> Term {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        Term(server.vote.leader_id.term)
    }

    /// Waits for a change of role, vote, leader or membership. Returns `false` if openraft has shut
    /// down.
    pub(crate) async fn changed(&self, seen: &mut ServerWatch) -> bool {
        seen.0.changed().await.is_ok()
    }

    pub(crate) fn watch(&self) -> ServerWatch {
        ServerWatch(self.role_changes.clone())
    }

    /// Waits until the core has stopped, for whatever reason.
    pub(crate) async fn stopped(&self) {
        let mut seen = self.watch();
        while self.ended().is_none() {
            tokio::select! {
                more = self.changed(&mut seen) => if !more { return },
                () = self.stop.wait() => return,
            }
        }
    }

    /// Waits for `pause`. Returns `false` if the core stops first, which ends the loop of a
    /// background task.
    pub(crate) async fn runs_after(&self, pause: impl Future) -> bool {
        tokio::select! {
            _ = pause => true,
            () = self.stopped() => false,
        }
    }

    /// A timer for a background task. The first tick is due at once. All these timers count from one
    /// origin, so that their ticks coincide, and an idle node wakes up once for all of them.
    pub(crate) fn ticks(&self, period: Duration) -> Interval {
        let mut ticks = tokio::time::interval_at(self.started, self.coarse(period));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// The period for a background task. In a group, none wakes up more often than the heartbeats.
    pub(crate) fn coarse(&self, period: Duration) -> Duration {
        match self.seat {
            Some(_) => period.max(self.config.heartbeat_interval),
            None => period,
        }
    }

    /// Sleeps until the next tick of such a timer.
    pub(crate) fn next_tick(&self, period: Duration) -> Sleep {
        let now = Instant::now();
        let past_last = (now - self.started).as_nanos() % period.as_nanos();
        tokio::time::sleep_until(now + period - Duration::from_nanos_u128(past_last))
    }

    /// Whether this node is elected and either is the only voter or had a response from a quorum
    /// within an election timeout. The role alone is not enough, because a blocked core keeps
    /// reporting itself as elected.
    pub(crate) fn leads_a_quorum(&self) -> bool {
        if !self.is_elected() {
            return false;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let alone = metrics
            .membership_config
            .voter_ids()
            .all(|id| id == self.id);
        alone
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < self.config.election_timeout.end)
    }

    /// The newest membership, which may be uncommitted.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        Arc::clone(&server.membership_config)
    }

    /// Like [`Self::membership`], but read from openraft's state, because the metrics may lag.
    pub(crate) async fn effective_membership(&self) -> Result<Arc<StoredMembership>, String> {
        let effective = self
            .read_state(|state| Arc::clone(state.membership_state.effective()))
            .await;
        effective.map_err(|fatal| fatal.to_string())
    }

    /// The log id of the committed membership, if that membership does not contain `id`.
    pub(crate) fn missing_in_committed(&self, id: u64) -> Option<LogId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let as_of = committed.log_id().as_ref().map(to_log_id)?;
        if committed.get_node(&id).is_some() {
            return None;
        }
        Some(as_of)
    }

    /// Whether the committed membership contains this node.
    pub(crate) fn is_committed_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .committed_membership_config
            .get_node(&self.id)
            .is_some()
    }

    /// Whether a removal notice is credible: the newest local membership that contains this node is
    /// older than `as_of`. That is the committed one if the log has the removal already.
    pub(crate) fn believes_removal(&self, as_of: LogId) -> bool {
        let committed = Arc::clone(&self.metrics().committed_membership_config);
        let known = [self.membership(), committed];
        let Some(own) = known.iter().find(|own| own.get_node(&self.id).is_some()) else {
            return false;
        };
        own.log_id().as_ref().map(to_log_id) < Some(as_of)
    }

    /// Marks this node as removed from the cluster, so that it starts no more elections. Returns
    /// `true` the first time.
    pub(crate) fn leave(&self) -> bool {
        let first = !self.removed.send_replace(true);
        self.raft.runtime_config().elect(false);
        first
    }

    pub(crate) fn was_removed(&self) -> bool {
        *self.removed.borrow()
    }

    /// Stops or resumes accepting proposals. Either way, leadership must be confirmed again.
    pub(crate) fn refuse_proposals(&self, on: bool) {
        self.refusing.store(on, Ordering::Release);
        self.recheck_leadership.notify_one();
    }

    /// Runs a new quorum round as the leader of `term` and returns the read index; see
    /// [`crate::raft::read_index`]. Times out after the maximum election timeout.
    pub(crate) async fn leader_read_index(
        &self,
        term: Option<Term>,
    ) -> Result<LogId, ReadIndexError> {
        self.read_index_with(term, None).await
    }

    /// Like [`Self::leader_read_index`], for a follower's read. The round is skipped if `witness`
    /// completes a quorum.
    pub(crate) async fn read_index_with(
        &self,
        term: Option<Term>,
        witness: Option<Witness>,
    ) -> Result<LogId, ReadIndexError> {
        let limit = self.config.election_timeout.end;
        let round = self.round(term, witness, Instant::now() + limit);
        tokio::time::timeout(limit, round)
            .await
            .map_err(|_| ReadIndexError::Timeout { waited: limit })?
    }

    async fn round(
        &self,
        term: Option<Term>,
        witness: Option<Witness>,
        deadline: Instant,
    ) -> Result<LogId, ReadIndexError> {
        let not_leading = || ReadIndexError::NotLeading { leader: None };
        let this = self.id;
        let leading = self
            .read_state(move |state| LeaderState::of(state, this))
            .await;
        let leading = leading.map_err(|fatal| ReadIndexError::Stopped {
            why: fatal.to_string(),
        })?;
        let Some(LeaderState {
            vote,
            point,
            voter_sets,
        }) = leading
        else {
            return Err(not_leading());
        };
        if term.is_some_and(|term| term.0 != vote.leader_id.term) {
            return Err(not_leading());
        }
        let is_confirmed = witness
            .is_some_and(|witness| witness.completes_quorum(vote, &voter_sets))
            && self.rounds.confirmed_within(self.config.heartbeat_interval);
        let fail_points = self.config.fail_points();
        if !is_confirmed && !fail_points.is_set("read_index_without_quorum") {
            self.rounds
                .confirm(vote, &voter_sets, deadline)
                .await
                .map_err(|Deposed| not_leading())?;
        }
        Ok(point.expect("a leader has at least its own first entry"))
    }

    /// Whether openraft accepts proposals. It refuses them after an election timeout without a
    /// response from a quorum. In that case this call contacts the quorum first.
    pub(crate) async fn accepts_proposals(&self) -> bool {
        // This checks the same lease that openraft checks for a proposal.
        let option = LinearizerOption::new(None, true);
        let lease = self.raft.get_read_linearizer(option);
        matches!(
            tokio::time::timeout(self.config.election_timeout.end, lease).await,
            Ok(Ok(_))
        )
    }

    /// Waits until this leader has committed an entry of its term, or no longer leads. Returns
    /// `false` after `limit`, or if the core stops.
    pub(crate) async fn wait_first_commit(&self, limit: Duration) -> bool {
        let is_decided = |metrics: &RaftMetrics<TypeConfig>| {
            let committed = metrics.cluster_committed.as_ref().map(to_log_id);
            let is_own = committed.is_some_and(|log_id| log_id.term.0 == metrics.current_term);
            is_own || metrics.state != ServerState::Leader
        };
        let wait = self.raft.wait(Some(limit));
        wait.metrics(is_decided, "the first commit").await.is_ok()
    }

    /// Waits until `log_id` is applied on this node.
    pub(crate) async fn wait_applied_within(
        &self,
        log_id: LogId,
        limit: Duration,
    ) -> Result<(), ReadIndexError> {
        let is_reached =
            |applied: &Option<LogId>| applied.is_some_and(|applied| applied.index >= log_id.index);
        if is_reached(&self.applied.borrow()) {
            return Ok(());
        }
        let mut applied = self.applied.subscribe();
        let reached = applied.wait_for(is_reached);
        tokio::select! {
            biased;
            reached = reached => match reached {
                Ok(_) => Ok(()),
                Err(_) => Err(ReadIndexError::Stopped { why: "shut down".to_owned() }),
            },
            () = self.stopped() => {
                let why = self.stop.get().unwrap_or_else(|| "the consensus ended".to_owned());
                Err(ReadIndexError::Stopped { why })
            }
            () = tokio::time::sleep(limit) => Err(ReadIndexError::Timeout { waited: limit }),
        }
    }

    /// The time since this node was last known to be up to date; `None` if it never was.
    pub(crate) fn age(&self) -> Option<Duration> {
        let answered = match self.role() {
            RaftRole::Elected { .. } => self.age_of_quorum(),
            RaftRole::Following { .. } | RaftRole::Stopped { .. } => None,
        };
        // A new leader without a quorum response falls back on its age as a follower.
        let as_follower = self.freshness.newest().map(|fresh| fresh.elapsed());
        answered.into_iter().chain(as_follower).min()
    }

    /// The time since a quorum surely followed this leader.
    fn age_of_quorum(&self) -> Option<Duration> {
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked?;
        Some(acknowledged.elapsed())
    }

    /// The log id of the newest declared snapshot.
    pub(crate) fn declared_snapshot(&self) -> Option<LogId> {
        self.metrics().snapshot.as_ref().map(to_log_id)
    }

    /// Declares a finished checkpoint as openraft's snapshot, and waits until openraft reports it.
    pub(crate) async fn declare_snapshot(&self, checkpointed: LogId) -> Result<(), String> {
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|error| error.to_string())?;
        let known = |metrics: &RaftMetrics<TypeConfig>| {
            metrics
                .snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.index() >= checkpointed.index.0)
        };
        // openraft ignores the trigger while it builds a snapshot. After a timeout, the next
        // trimming pass retries.
        let _ = self
            .raft
            .wait(Some(Duration::from_secs(2)))
            .metrics(known, "checkpoint declared")
            .await;
        Ok(())
    }

    /// Allows openraft to purge up to and including `upto`.
    pub(crate) async fn purge(&self, upto: LogIndex) -> Result<(), String> {
        self.raft
            .trigger()
            .purge_log(upto.0)
            .await
            .map_err(|error| error.to_string())
    }

    /// The progress of member `id`. Only a leader has this information.
    pub(crate) fn progress(&self, id: u64) -> PeerProgress {
        let metrics = self.metrics();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|all| all.get(&id).copied().flatten());
        let answered = metrics
            .heartbeat
            .as_ref()
            .and_then(|all| all.get(&id).copied().flatten());
        // openraft counts from the request, so a member on a long link would look silent.
        let since_arrival = self
            .peers
            .positions
            .age(RaftId(id))
            .unwrap_or(Duration::MAX);
        PeerProgress {
            matched: matched.map(|log_id| LogIndex(log_id.index())),
            last_answer: answered.map(|at| at.elapsed().min(since_arrival)),
        }
    }

    pub(crate) fn last_log_index(&self) -> Option<LogIndex> {
        self.metrics().last_log_index.map(LogIndex)
    }

    /// Asks the leader for a read index.
    pub(crate) async fn ask_leader(&self, leader: LeaderInfo) -> Result<LogId, ReadIndexError> {
        let to = leader.raft_id;
        let limit = self.config.election_timeout.end;
        let unreachable = |why: &str| ReadIndexError::Unreachable {
            leader: leader.clone(),
            why: why.to_owned(),
        };
        // The leader counts this node's vote towards its quorum.
        let clearance = self.peers.clearance.check();
        clearance.map_err(|status| unreachable(status.message()))?;
        let questions = self
            .peers
            .questions(to)
            .map_err(|error| unreachable(&error.to_string()))?;
        let vote = self
            .engine
            .vote()
            .map(|vote| types::vote_to_wire(&types::to_raft_vote(vote)));
        let asking = questions.read_index(self.peers.envelope(to), vote);
        match tokio::time::timeout(limit, asking).await {
            Ok(Ok(response)) => {
                let read = response.read_log_id.map(types::plain_log_id_from_wire);
                read.ok_or_else(|| unreachable("its response has no log id"))
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                self.peers.note_refusal(&status);
                Err(ReadIndexError::NotLeading {
                    leader: self.leader().filter(|now| now.raft_id != to),
                })
            }
            Ok(Err(status)) => Err(unreachable(status.message())),
            Err(_) => Err(ReadIndexError::Timeout { waited: limit }),
        }
    }

    /// Makes this node, whose log is empty, the only voter of a new cluster.
    pub(crate) async fn initialize(&self, membership: &Membership) -> Result<(), String> {
        let nodes: BTreeMap<_, _> = membership
            .nodes()
            .map(|(id, node)| (*id, node.clone()))
            .collect();
        self.raft
            .initialize(nodes)
            .await
            .map_err(|error| error.to_string())
    }

    /// Stops the consensus. It counts as stopped immediately. If a hung disk blocks openraft, the
    /// wait times out.
    pub(crate) async fn shutdown(&self, why: &str) {
        self.shutdown_with_cause(StopCause::Other, why).await;
    }

    /// Like [`Self::shutdown`], for a known cause.
    pub(crate) async fn shutdown_with_cause(&self, cause: StopCause, why: &str) {
        self.stop.set_with_cause(cause, why);
        match tokio::time::timeout(SHUTDOWN_LIMIT, self.raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the consensus failed during shutdown"),
            Err(_) => tracing::error!("the consensus cannot shut down: a disk operation hangs"),
        }
    }
}

/// Watches the metrics that rarely change. The full metrics change with every entry.
pub(crate) struct ServerWatch(watch::Receiver<()>);

fn proposed(result: WriteResult) -> Proposed {
    match result {
        Ok(response) => Proposed::Applied {
            log_id: to_log_id(&response.log_id),
            void: response.data == ApplyOutcome::Void,
        },
        // openraft returns this error only before the entry has a log id.
        Err(ClientWriteError::ForwardToLeader(forward)) => Proposed::Refused {
            why: format!("{:?}", forward.reason),
        },
        Err(error) => Proposed::Unknown {
            why: error.to_string(),
        },
    }
}

/// How long a read waits for its read index to be applied.
const APPLY_LIMIT: Duration = Duration::from_secs(10);

impl Consensus for Core {
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        let (sender, receiver) = oneshot::channel();
        if self.refusing.load(Ordering::Acquire) {
            let why =
                "this node accepts no proposals: its disk hangs, or it is transferring leadership"
                    .to_owned();
            drop(sender.send(Proposed::Refused { why }));
            return receiver;
        }
        let recheck_leadership = Arc::clone(&self.recheck_leadership);
        // A recheck makes the merger drop its staged batches too, which would hide this fault.
        let keeps_staged = self
            .config
            .fail_points()
            .is_set("staged_kept_after_refusal");
        let responder = Responder::new(move |result: WriteResult| {
            let proposed = proposed(result);
            if !matches!(proposed, Proposed::Applied { .. }) && !keeps_staged {
                recheck_leadership.notify_one();
            }
            drop(sender.send(proposed));
        });
        let leader = CommittedLeaderId::new(term.0);
        let request = self
            .raft
            .write(Proposal(payload))
            .responder(responder)
            .with_leader(leader);
        // The first poll queues the request, because openraft's channel holds far more than the
        // merger has in flight. If the channel is full or closed, the request is dropped with its
        // sender, and the outcome is unknown.
        let queued = tokio::task::unconstrained(request.into_future()).now_or_never();
        if !matches!(queued, Some(Ok(()))) {
            self.recheck_leadership.notify_one();
        }
        receiver
    }

    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        let core = self.clone();
        Box::pin(async move {
            let log_id = match core.role() {
                RaftRole::Elected { .. } => core.leader_read_index(term).await?,
                RaftRole::Stopped { why } => return Err(ReadIndexError::Stopped { why }),
                RaftRole::Following { .. } if term.is_some() => {
                    return Err(ReadIndexError::NotLeading {
                        leader: core.leader(),
                    });
                }
                RaftRole::Following { .. } => {
                    let leader = core.leader().ok_or(ReadIndexError::NoLeader)?;
                    core.ask_leader(leader).await?
                }
            };
            Ok(Some(log_id))
        })
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        let core = self.clone();
        Box::pin(async move {
            let Some(log_id) = log_id else { return Ok(()) };
            core.wait_applied_within(log_id, APPLY_LIMIT).await
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn sync_time(&self, log_id: LogId) -> Option<Duration> {
        self.peers.timings.sync_time(log_id)
    }

    fn quorum_frame_limit(&self) -> u64 {
        let membership = self.membership();
        let fresh = self.config.election_timeout.end * 2;
        self.peers
            .spaces
            .frame_limit(self.id, membership.membership().get_joint_config(), fresh)
    }

    fn quorum_space(&self) -> QuorumSpace {
        let membership = self.membership();
        let membership = membership.membership();
        let fresh = self.config.election_timeout.end * 2;
        let (level, id) =
            self.peers
                .spaces
                .of_quorum(self.id, membership.get_joint_config(), fresh);
        if level == SpaceLevel::Normal {
            return QuorumSpace::default();
        }
        let name = membership
            .get_node(&id)
            .map_or_else(|| format!("{id:016x}"), |node| node.name.clone());
        QuorumSpace { level, node: name }
    }
}
