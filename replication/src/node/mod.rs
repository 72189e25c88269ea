//! [`Node`]: one handle for the consensus, its background tasks, the merger, reads and forwarding.
//!
//! The core starts first and reloads the vote, log and membership from the engine. The background
//! tasks and the merger follow. Each background task ends when the core stops.
//!
//! A replica is a node without all these: see `outside.rs`.
//!
//! Shutdown proceeds in this order:
//! 1. Admission stops, and transactions in flight get a short time to finish.
//! 2. If requested, leadership is transferred, while the log can still be served.
//! 3. The merger stops, then the consensus. Waiting clients get *unknown* or *not committed*.
//! 4. The engine writes a final checkpoint and closes. Nothing is appended after that checkpoint.

mod ask;
mod chain_check;
pub mod forward;
mod in_group;
mod layers;
pub mod measures;
mod outside;
mod pulse;
pub mod reads;
mod removal;
pub mod service;
mod sessions;
mod snapshots;
mod status;
mod succession;
mod tenancy;

#[cfg(test)]
mod reads_test;

use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_disk::ids::{RaftId, Term};
use calamus_engine::replica::Engine;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::{
    AddRequest, AddResponse, ChangeResponse, Consistency, FreezeResponse, Member, NodeStatus,
    ObserveRequest, PromoteRequest, RemoveRequest, RemoveResponse, ReplaceRequest, TransferRequest,
    TransferResponse, TxnRequest, TxnResponse,
};
use calamus_tls::Dialer;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use tracing::Instrument;

use self::forward::{Forwarding, unless_superseded};
pub use self::outside::Upstream;
use self::reads::Reads;
use self::service::{Forwarder, RaftService};
use crate::cluster::introduce::introduce;
use crate::cluster::pulse::{send_while_leading, watch_leader};
use crate::cluster::seeding::SeedFrom;
use crate::cluster::seeding::pace::Pace;
use crate::cluster::seeding::state::Seeding;
use crate::cluster::{discovery, failover, leadership, membership, repair, trimming, watchdog};
use crate::consensus::{Consensus, Leadership, StopCause};
use crate::error::{NodeError, TxnError, reason};
use crate::layer::feed::Feeding;
use crate::layer::{Layers, PublicTrees};
use crate::leader::execute;
use crate::leader::leases::older_leader::Renames;
use crate::leader::merger::{BatchTimes, Merger, MergerStats, WallClock, consensus_stopped};
use crate::options::NodeConfig;
use crate::raft::core::Core;
use crate::types::NodeInfo;

/// How long shutdown waits for admitted transactions.
const DRAIN: Duration = Duration::from_secs(2);
/// The reason for an orderly stop.
const SHUT_DOWN: &str = "shut down";

/// A running node. Clones share it.
#[derive(Clone)]
pub struct Node {
    inner: Arc<NodeParts>,
}

struct NodeParts {
    name: String,
    engine: Engine,
    config: NodeConfig,
    public_trees: PublicTrees,
    /// When the last successful round of [`Node::ensure_age`] began.
    confirmed_at: Mutex<Option<boot_time::Instant>>,
    standing: Standing,
    _feeds: Vec<Feeding>,
}

enum Standing {
    Member(Box<MemberParts>),
    /// A replica. It has no batches.
    Outside {
        upstream: Arc<dyn Upstream>,
        started: Instant,
        batch_times: Box<BatchTimes>,
    },
}

struct MemberParts {
    core: Core,
    merger: Arc<Merger>,
    reads: Reads,
    forwarding: Forwarding,
    seeding: Arc<Seeding>,
    seed_pace: Arc<Pace>,
    tasks: Mutex<JoinSet<()>>,
}

impl Node {
    /// Starts a node on an open engine. The node participates as soon as its service is reachable.
    ///
    /// # Errors
    /// If the options are inconsistent or the log cannot be read. [`NodeError::RolledBack`] if a
    /// peer knows that the directory was rolled back.
    pub async fn start(engine: Engine, config: NodeConfig) -> Result<Self, NodeError> {
        Self::start_with_layers(engine, config, Layers::default()).await
    }

    /// Like [`Self::start`], with further [layers](crate::layer).
    ///
    /// # Errors
    /// Fails as [`Self::start`] does, or if a layer refuses the recovered state.
    #[calamus_proto::compiled_once]
    pub async fn start_with_layers(
        engine: Engine,
        config: NodeConfig,
        mut layers: Layers,
    ) -> Result<Node, NodeError> {
        let config = config.adapted();
        let _feeds = layers::recover(&engine, &mut layers)?;
        let public_trees = layers.public_trees();
        let identity = engine.identity();
        // Opening the engine has applied every entry that the journal records as committed.
        let known_committed = engine.applied().log_id;
        let (publisher, leadership) = watch::channel(Leadership::Following {
            term: Term(0),
            leader: None,
        });
        let core = Core::start(&engine, config.clone(), leadership)
            .await
            .map_err(NodeError::Stopped)?;
        let late_answers = introduce(&engine, &core).await?;
        let stored_vote = engine.vote().map(crate::types::to_raft_vote);
        core.enable_elections(stored_vote).await;

        let mut tasks = start_background_tasks(&engine, &core, publisher);
        tasks.spawn(late_answers);

        let consensus: Arc<dyn Consensus> = Arc::new(core.clone());
        let merger = Arc::new(Merger::start_with_layers(
            engine.clone(),
            Arc::clone(&consensus),
            config.merger.clone(),
            layers,
        ));
        tokio::spawn(stop_with_the_merger(merger.ended(), core.clone()));
        let reads = Reads::start(engine.clone(), consensus, known_committed);
        let timeout = config.merger.default_timeout;
        let reach = config.reach.clone();
        let forwarding = Forwarding::new(
            identity.cluster_id,
            identity.raft_id,
            config.connect_limit,
            timeout,
            reach,
        );
        let seeding = Arc::default();
        let seed_pace = Arc::new(Pace::new(config.seed_bytes_per_second));
        let name = identity.name;
        let tasks = Mutex::new(tasks);
        let member = MemberParts {
            core,
            merger,
            reads,
            forwarding,
            seeding,
            seed_pace,
            tasks,
        };
        let parts = NodeParts {
            name,
            engine,
            config,
            public_trees,
            confirmed_at: Mutex::default(),
            standing: Standing::Member(Box::new(member)),
            _feeds,
        };
        let node = Node {
            inner: Arc::new(parts),
        };
        if let Some(group) = &node.inner.config.reach.group {
            let serving = group.serve(node.raft_service(node.forwarder()));
            node.member().tasks.lock().spawn(serving);
        }
        Ok(node)
    }

    /// The trees that this node's layers publish.
    #[must_use]
    pub fn public_trees(&self) -> &PublicTrees {
        &self.inner.public_trees
    }

    /// The clock that dates this node's records.
    #[must_use]
    pub fn wall_clock(&self) -> &WallClock {
        &self.inner.config.merger.clock
    }

    /// How this node connects to others.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.inner.config.reach.dialer
    }

    /// The gRPC service for the other nodes. The server mounts it.
    ///
    /// # Panics
    /// On a replica.
    #[must_use]
    pub fn raft_server(&self) -> RaftServer<RaftService> {
        self.raft_server_with(self.forwarder())
    }

    fn forwarder(&self) -> Forwarder {
        // Weak, so that a mounted service does not keep the merger running after the node is
        // dropped.
        let merger = Arc::downgrade(&self.member().merger);
        Arc::new(move |request| serve_forwarded(merger.clone(), request).boxed())
    }

    pub(crate) fn raft_server_with(&self, forwarder: Forwarder) -> RaftServer<RaftService> {
        RaftServer::new(self.raft_service(forwarder))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn raft_service(&self, forwarder: Forwarder) -> RaftService {
        let engine = self.engine().clone();
        let core = self.core().clone();
        let seeding = Arc::clone(&self.member().seeding);
        let seed_pace = Arc::clone(&self.member().seed_pace);
        RaftService {
            engine,
            core,
            forwarder,
            seeding,
            seed_pace,
        }
    }

    /// Makes this node the only voter of a new cluster. The call is idempotent, so it can be
    /// repeated after a crash.
    ///
    /// # Errors
    /// If the log is not empty and this node is not a voter in it.
    pub async fn bootstrap(&self) -> Result<(), NodeError> {
        self.check_is_member()?;
        let identity = self.engine().identity();
        let info = NodeInfo {
            name: identity.name,
            address: identity.advertise,
            ..NodeInfo::default()
        };
        let alone = membership::of_one(identity.raft_id, info);
        let Err(error) = self.core().initialize(&alone).await else {
            return Ok(());
        };
        // The core has responded, so its metrics reflect its log.
        let is_voter = self
            .core()
            .membership()
            .voter_ids()
            .any(|voter| voter == identity.raft_id.0);
        if is_voter {
            return Ok(());
        }
        Err(NodeError::Refused(format!(
            "only a node with an empty log can begin a cluster: {error}"
        )))
    }

    /// Begins a cluster in which all of `voters` vote, this node among them. Only one node may call
    /// it, once.
    ///
    /// # Errors
    /// If this node has a log or a vote, is not among the voters, or a name or address is invalid.
    pub async fn bootstrap_with(&self, voters: &[Member]) -> Result<(), NodeError> {
        self.check_is_member()?;
        self.core()
            .initialize(&membership::of_voters(voters)?)
            .await
            .map_err(NodeError::Refused)
    }

    /// Runs a transaction on the leader, forwarding it if necessary.
    ///
    /// # Errors
    /// Not committed, or unknown: see [`TxnError`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, TxnError> {
        self.run_on_leader(request, false).await
    }

    /// Like [`Self::txn`], for internal transactions that may access system trees.
    ///
    /// # Errors
    /// See [`Self::txn`].
    #[calamus_proto::compiled_once]
    pub async fn system_txn(&self, request: TxnRequest) -> Result<TxnResponse, TxnError> {
        self.run_on_leader(request, true).await
    }

    /// Submits a transaction to the local merger if this node leads, and forwards it to the leader
    /// otherwise. As an `async fn`, it would add a copy of the request to each call's future.
    fn run_on_leader(
        &self,
        request: TxnRequest,
        system: bool,
    ) -> impl Future<Output = Result<TxnResponse, TxnError>> {
        if self.leads() {
            return Either::Left(self.member().merger.submit_as(request, None, system));
        }
        Either::Right(self.find_leader_and_run(request, system))
    }

    /// Its box also keeps the size of a gRPC call out of the future of every transaction on the leader.
    #[calamus_proto::compiled_once]
    async fn find_leader_and_run(
        &self,
        request: TxnRequest,
        system: bool,
    ) -> Result<TxnResponse, TxnError> {
        if self.is_replica() {
            return Err(self.refer_to_members());
        }
        match self.wait_for_live_leader().await? {
            Leadership::Leading { .. } => {
                self.member().merger.submit_as(request, None, system).await
            }
            Leadership::Following {
                leader: Some(leader),
                ..
            } => {
                let vouches = !system && forward::needs_vouching(&request);
                if vouches {
                    execute::validate(&request, &self.inner.config.merger.limits)?;
                }
                let applied = || self.engine().read();
                if let Some(renames) = Renames::find(&request, &leader.name, applied)? {
                    self.check_renames(renames).await?;
                }
                let links = &self.core().peers.links;
                links.sent(leader.raft_id, &request);
                let answer = self
                    .member()
                    .forwarding
                    .send(&leader, request, system || vouches);
                let response = unless_superseded(self.leadership(), &leader, answer).await?;
                links.received(leader.raft_id, &response);
                Ok(response)
            }
            Leadership::Following { leader: None, .. } => Err(TxnError::not_committed(
                reason::NO_LEADER,
                "no leader is known: perhaps a quorum of the nodes is missing; nothing was \
                 changed, send it again",
            )),
            Leadership::Stopped { why } => Err(consensus_stopped(&why)),
        }
    }

    #[calamus_proto::compiled_once]
    async fn check_renames(&self, renames: Renames) -> Result<(), TxnError> {
        let (state, _) = self.read(Consistency::Linearizable).await?;
        match tokio::task::spawn_blocking(move || renames.check(&state)).await {
            Ok(checked) => Ok(checked?),
            Err(error) => Err(TxnError::not_committed(reason::STORAGE, error.to_string())),
        }
    }

    /// The additional member addresses that the operator has configured.
    #[must_use]
    pub fn members_at(&self) -> &[String] {
        &self.inner.config.reach.members_at
    }

    /// Returns the leadership state, after waiting up to two election timeouts for a leader.
    async fn wait_for_leader(&self) -> Leadership {
        let mut leadership = self.leadership();
        let known =
            leadership.wait_for(|now| !matches!(now, Leadership::Following { leader: None, .. }));
        let limit = self.inner.config.election_timeout.end * 2;
        if let Ok(Ok(known)) = tokio::time::timeout(limit, known).await {
            return known.clone();
        }
        leadership.borrow().clone()
    }

    /// Adds a node to the cluster. The call is idempotent.
    ///
    /// # Errors
    /// When this node does not lead, or the request contradicts the membership.
    #[calamus_proto::compiled_once]
    pub async fn add(&self, request: AddRequest) -> Result<AddResponse, NodeError> {
        self.check_is_member()?;
        membership::add(self.core(), &request).await?;
        let members = self.members();
        Ok(AddResponse {
            cluster_id: self.engine().identity().cluster_id.to_string(),
            database_id: self.engine().database_id().to_string(),
            members,
        })
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    /// When this node does not lead, there is no such member, or too few live voters would be left.
    #[calamus_proto::compiled_once]
    pub async fn remove(&self, request: RemoveRequest) -> Result<RemoveResponse, NodeError> {
        self.check_is_member()?;
        membership::remove(self.core(), &request).await?;
        Ok(RemoveResponse {
            members: self.members(),
        })
    }

    /// Promotes a member to voter once it has caught up. Returns the progress.
    ///
    /// # Errors
    /// When this node does not lead, or there is no such member.
    #[calamus_proto::compiled_once]
    pub async fn promote(&self, request: PromoteRequest) -> Result<ChangeResponse, NodeError> {
        self.check_is_member()?;
        let progress = membership::promote(self.core(), &request).await?;
        Ok(self.change_response(progress))
    }

    /// Demotes a member to observer. If that member is this leader, it transfers leadership
    /// instead, and the caller must repeat the request on the new leader.
    ///
    /// # Errors
    /// When this node does not lead, there is no such member, or too few live voters would be left.
    #[calamus_proto::compiled_once]
    pub async fn observe(&self, request: ObserveRequest) -> Result<ChangeResponse, NodeError> {
        self.check_is_member()?;
        let core = self.core();
        if membership::is_called(core, &request.name)
            && self.members().iter().filter(|member| member.voter).count() > 1
        {
            // A leader that demoted itself would keep leading for a while without being a voter.
            let to = leadership::transfer(core, "").await?;
            tracing::info!(
                to,
                "leadership was handed over, so that this node can become an observer"
            );
            return Err(NodeError::NotLeader {
                leader: core.leader(),
            });
        }
        let progress = membership::observe(core, &request).await?;
        Ok(self.change_response(progress))
    }

    /// Replaces a member with another node. Returns the progress.
    ///
    /// # Errors
    /// When this node does not lead, or the request is unsafe or conflicts with the membership.
    #[calamus_proto::compiled_once]
    pub async fn replace(&self, request: ReplaceRequest) -> Result<ChangeResponse, NodeError> {
        self.check_is_member()?;
        let progress = membership::replace(self.core(), &request).await?;
        Ok(self.change_response(progress))
    }

    fn change_response(&self, progress: membership::ChangeProgress) -> ChangeResponse {
        ChangeResponse {
            done: progress.done,
            behind: progress.lag,
            members: self.members(),
        }
    }

    /// Transfers leadership to another voter.
    ///
    /// # Errors
    /// When this node does not lead, or the voter is unresponsive or lags.
    #[calamus_proto::compiled_once]
    pub async fn transfer(&self, request: TransferRequest) -> Result<TransferResponse, NodeError> {
        self.check_is_member()?;
        Ok(TransferResponse {
            leader: leadership::transfer(self.core(), &request.to).await?,
        })
    }

    /// Stops admitting transactions and waits for those in flight, or resumes admission.
    pub async fn freeze(&self, frozen: bool) -> FreezeResponse {
        if self.is_replica() {
            return FreezeResponse::default();
        }
        self.member().merger.freeze(frozen);
        let limit = self.inner.config.merger.default_timeout;
        if frozen {
            let drained = tokio::time::timeout(limit, self.member().merger.drained()).await;
            if drained.is_err() {
                tracing::warn!(
                    "the node is frozen, but some transactions in flight have no outcome yet"
                );
            }
        }
        FreezeResponse {
            last_log: status::position(self.engine().log_state().last),
        }
    }

    /// The status of this node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        status::of(self)
    }

    /// Sets the preferred source for the current or next seeding, and calls `on_seeded` once that
    /// seeding completes. The sources that the leader names remain as fallbacks.
    pub fn seed_from(&self, from: SeedFrom, on_seeded: Box<dyn Fn() + Send + Sync>) {
        if self.is_replica() {
            return;
        }
        self.seeding().prefer(from, on_seeded);
    }

    /// The merger's counters.
    #[must_use]
    pub fn merger_stats(&self) -> MergerStats {
        if self.is_replica() {
            return MergerStats::default();
        }
        self.member().merger.stats()
    }

    /// Whether this node leads, and so has applied every commit that it knows of.
    #[must_use]
    pub fn leads(&self) -> bool {
        !self.is_replica() && self.merger().leads()
    }

    /// Sleeps until the next multiple of `period` since this node started. Background tasks that
    /// poll in this way wake up together, which saves an idle node most of their cost.
    ///
    /// # Panics
    /// If `period` is zero.
    pub fn next_tick(&self, period: Duration) -> tokio::time::Sleep {
        let Standing::Outside { started, .. } = &self.inner.standing else {
            return self.core().next_tick(period);
        };
        let past_last = started.elapsed().as_nanos() % period.as_nanos();
        tokio::time::sleep(period - Duration::from_nanos_u128(past_last))
    }

    /// Subscribes to this node's leadership state.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        if let Some(upstream) = self.upstream() {
            return upstream.leadership();
        }
        self.core().leadership()
    }

    /// The members of the newest membership that this node knows to be committed.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        if let Some(upstream) = self.upstream() {
            return upstream.members();
        }
        membership::committed_members(self.core())
    }

    /// This node's entry in the committed membership; `None` if it is not a member.
    #[must_use]
    pub fn own_entry(&self) -> Option<NodeInfo> {
        if self.is_replica() {
            return None;
        }
        let metrics = self.core().metrics();
        metrics
            .committed_membership_config
            .membership()
            .get_node(&metrics.id)
            .cloned()
    }

    /// The address to connect to for node `name`: `advertised`, unless it is overridden.
    #[must_use]
    pub fn address_of<'a>(&'a self, name: &str, advertised: &'a str) -> &'a str {
        self.inner.config.reach.address(name, advertised)
    }

    /// The current address of a member. A discovered address takes precedence over the membership.
    #[must_use]
    pub fn way_to(&self, member: &Member) -> String {
        if self.is_replica() {
            return member.address.clone();
        }
        let known = self.core().peers.way_to(RaftId(member.raft_id));
        known.unwrap_or_else(|| self.address_of(&member.name, &member.address).to_owned())
    }

    /// Waits until a leader is known and this node has caught up with it.
    ///
    /// # Errors
    /// When that takes longer than `limit`, or the consensus stops.
    pub async fn wait_ready(&self, limit: Duration) -> Result<(), NodeError> {
        self.check_is_member()?;
        let ready = async {
            let mut leadership = self.leadership();
            match leadership
                .wait_for(|now| !matches!(now, Leadership::Following { leader: None, .. }))
                .await
                .as_deref()
            {
                Ok(Leadership::Leading { .. }) => return Ok(()),
                Ok(Leadership::Following { .. }) => {}
                Ok(Leadership::Stopped { why }) => return Err(NodeError::Stopped(why.clone())),
                Err(_) => return Err(NodeError::Stopped("shut down".to_owned())),
            }
            loop {
                if let Ok(read) = self.core().read_index(None).await
                    && self.core().wait_applied(read).await.is_ok()
                {
                    return Ok(());
                }
                if let Leadership::Stopped { why } = &*leadership.borrow() {
                    return Err(NodeError::Stopped(why.clone()));
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let timeout = |_| NodeError::Timeout {
            waited: limit,
            what: "no leader is known, or this node lags".to_owned(),
        };
        tokio::time::timeout(limit, ready).await.map_err(timeout)?
    }

    /// Whether a quorum confirms the leader right now, so that a write could commit. Waits at most
    /// the maximum election timeout.
    pub async fn reaches_quorum(&self) -> bool {
        if self.is_replica() {
            return self.has_live_leader();
        }
        self.core().read_index(None).await.is_ok()
    }

    /// Stops the node in the order that the module describes. With `hand_over`, it transfers
    /// leadership first.
    ///
    /// # Errors
    /// If the final checkpoint fails. The node is stopped regardless.
    #[calamus_proto::compiled_once]
    pub async fn shutdown(&self, hand_over: bool) -> Result<(), NodeError> {
        if let Some(upstream) = self.upstream() {
            upstream.stop().await;
            return self.close_engine(()).await;
        }
        self.resign(hand_over).await;
        self.member().merger.stop().await;
        self.core()
            .shutdown_with_cause(StopCause::ShutDown, SHUT_DOWN)
            .await;
        // A stopped node must not appear to lead. The leadership task publishes `Stopped` without
        // delay.
        let mut leadership = self.leadership();
        let _ = leadership
            .wait_for(|shown| matches!(shown, Leadership::Stopped { .. }))
            .await;
        let mut tasks = std::mem::take(&mut *self.member().tasks.lock());
        tasks.shutdown().await;
        self.close_engine(self.seeding().end()).await?;
        if let Some(group) = &self.inner.config.reach.group {
            group.record_closing(self.engine());
        }
        Ok(())
    }

    /// Drops the files of `partial_seed`, writes the final checkpoint, and closes the engine.
    async fn close_engine(&self, partial_seed: impl Send + 'static) -> Result<(), NodeError> {
        let engine = self.engine().clone();
        let closing = tokio::task::spawn_blocking(move || {
            drop(partial_seed);
            let result = engine.checkpoint();
            engine.close();
            result
        });
        closing
            .await
            .map_err(|panic| NodeError::Stopped(panic.to_string()))??;
        Ok(())
    }

    /// If this node leads, stops accepting proposals and tries to transfer leadership.
    pub(crate) async fn hand_over(&self) {
        if self.core().is_elected() {
            self.core().refuse_proposals(true);
            if let Some(successor) = self.core().successor() {
                self.core().clone().try_transfer(successor).await;
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn reads(&self) -> &Reads {
        &self.member().reads
    }

    /// Each public method rules out a replica before it gets here.
    fn member(&self) -> &MemberParts {
        match &self.inner.standing {
            Standing::Member(member) => member,
            Standing::Outside { .. } => panic!("a replica has no consensus"),
        }
    }

    pub(crate) fn core(&self) -> &Core {
        &self.member().core
    }

    pub(crate) fn merger(&self) -> &Merger {
        &self.member().merger
    }

    pub(crate) fn seeding(&self) -> &Arc<Seeding> {
        &self.member().seeding
    }

    /// The engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.inner.engine
    }
}

fn start_background_tasks(
    engine: &Engine,
    core: &Core,
    publisher: watch::Sender<Leadership>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    // Boxed, so that tokio's code for a task is compiled once.
    let mut start = |task: BoxFuture<'static, ()>| drop(tasks.spawn(task));
    // The span of a named database puts its name into the lines of these tasks.
    start(
        leadership::run(core.clone(), publisher)
            .in_current_span()
            .boxed(),
    );
    start(trimming::run(engine.clone(), core.clone()).boxed());
    start(
        membership::promote_learners(core.clone())
            .in_current_span()
            .boxed(),
    );
    start(membership::removal::watch(core.clone()).boxed());
    start(
        watchdog::run(engine.clone(), core.clone())
            .in_current_span()
            .boxed(),
    );
    start(leadership::silence_without_quorum(core.clone()).boxed());
    start(crate::raft::heartbeats::run(core.clone()).boxed());
    if core.config.fast_failover && core.seat.is_some() {
        start(crate::groups::elections::watch_leader(core.clone()).boxed());
    } else if core.config.fast_failover {
        start(failover::run(core.clone()).boxed());
        start(send_while_leading(core.clone()).boxed());
        start(watch_leader(core.clone()).boxed());
    }
    start(
        crate::cluster::elections::run(core.clone())
            .in_current_span()
            .boxed(),
    );
    start(discovery::run(core.clone()).boxed());
    start(crate::raft::journal_driver::run(engine.clone(), core.clone()).boxed());
    start(
        repair::run(engine.clone(), core.clone())
            .in_current_span()
            .boxed(),
    );
    tasks
}

/// Stops the consensus if the merger panics. A leader without a merger would reject every write,
/// while its heartbeats prevented an election.
async fn stop_with_the_merger(ended: impl Future<Output = bool>, core: Core) {
    if !ended.await {
        let why = "the merger ended unexpectedly, which is a bug: see its panic in the log";
        tracing::error!(why, "the consensus stops");
        core.shutdown(why).await;
    }
}

async fn serve_forwarded(
    merger: Weak<Merger>,
    request: ForwardRequest,
) -> Result<TxnResponse, Status> {
    match merger.upgrade() {
        Some(merger) => forward::serve(&merger, request).await,
        None => Err(Status::unavailable("this node is stopping")),
    }
}
