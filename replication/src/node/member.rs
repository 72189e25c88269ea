//! [`Member`]: the parts that a node has only if it takes part in the consensus.
//!
//! The core starts first and reloads the vote, log and membership from the engine. The background
//! tasks and the merger follow. Each task gets the handles that it needs, and never the `Member`.
//! It ends when the core stops.

use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::replica::Engine;
use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::TxnResponse;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

use super::forward::{self, Forwarding};
use super::freshness::Freshness;
use super::reads::Reads;
use super::service::{Forwarder, MemberService, RaftService};
use crate::cluster;
use crate::cluster::introduce::introduce;
use crate::cluster::membership::ChangeLock;
use crate::cluster::seeding::pace::Pace;
use crate::cluster::seeding::state::Seeding;
use crate::consensus::{Consensus, Leadership};
use crate::election::Election;
use crate::error::NodeError;
use crate::groups::{ConsensusGroup, ConsensusGroups, OpenCopy};
use crate::layer::Layers;
use crate::leader::merger::Merger;
use crate::options::NodeConfig;
use crate::raft::core::Core;
use crate::raft::peers::Peers;
use crate::raft::{heartbeats, journal_driver};
use crate::transport::pulse::{NodePulses, Times};
use crate::types::to_raft_vote;

pub(crate) struct Member {
    engine: Engine,
    pub core: Core,
    pub election: Arc<Election>,
    pub merger: Arc<Merger>,
    pub reads: Reads,
    pub seeding: Arc<Seeding>,
    pub(super) seed_pace: Arc<Pace>,
    pub(super) forwarding: Forwarding,
    pub(super) change_lock: ChangeLock,
    /// The named databases beside this one. Only the default database has any.
    pub(super) groups: ConsensusGroups,
    freshness: Arc<Freshness>,
    /// When the last successful round of `Node::ensure_age` began.
    pub(super) confirmed_at: Mutex<Option<boot_time::Instant>>,
    pub(super) tasks: Mutex<JoinSet<()>>,
}

impl Member {
    pub(super) async fn start(
        engine: &Engine,
        config: &NodeConfig,
        layers: Layers,
    ) -> Result<Self, NodeError> {
        let identity = engine.identity();
        // Opening the engine has applied every entry that the journal records as committed.
        let known_committed = engine.applied().log_id;
        let (publisher, leadership) = watch::channel(Leadership::Following {
            term: Term(0),
            leader: None,
        });
        let doubted = Election::first_doubt(engine, config);
        let core = Core::start(engine, config.clone(), leadership, doubted.subscribe())
            .await
            .map_err(NodeError::Stopped)?;
        let groups = groups_beside(engine, config, core.started, Arc::downgrade(&core.peers));
        let group = config.reach.group.as_ref();
        let node_pulses = Arc::clone(group.map_or(groups.pulses(), ConsensusGroup::pulses));
        let election = Arc::new(Election::new(&core, doubted, node_pulses));
        let late_answers = introduce(engine, &core).await?;
        election.enable(engine.vote().map(to_raft_vote)).await;

        let change_lock = ChangeLock::default();
        let mut tasks = election.tasks(engine, publisher);
        tasks.extend(cluster::tasks(
            engine,
            &core,
            &change_lock,
            &election.leader_contact,
        ));
        tasks.push(journal_driver::run(engine.clone(), core.clone()).boxed());
        tasks.push(heartbeats::run(core.clone()).boxed());
        tasks.push(late_answers);
        let tasks = JoinSet::from_iter(tasks);

        let consensus: Arc<dyn Consensus> = Arc::new(core.clone());
        let merger = Arc::new(Merger::start_with_layers(
            engine.clone(),
            Arc::clone(&consensus),
            config.merger.clone(),
            layers,
        ));
        tokio::spawn(stop_with_the_merger(merger.ended(), core.clone()));
        let forwarding = Forwarding::new(
            identity.cluster_id,
            identity.raft_id,
            config.connect_limit,
            config.merger.default_timeout,
            config.reach.clone(),
        );
        let member = Self {
            engine: engine.clone(),
            reads: Reads::start(engine.clone(), consensus, known_committed),
            groups,
            core,
            election,
            merger,
            seeding: Arc::default(),
            seed_pace: Arc::new(Pace::new(config.seed_bytes_per_second)),
            forwarding,
            change_lock,
            freshness: Arc::default(),
            confirmed_at: Mutex::default(),
            tasks: Mutex::new(tasks),
        };
        if let Some(group) = &config.reach.group {
            member.serve_heartbeats_of(group);
        }
        Ok(member)
    }

    /// Answers the group's heartbeats, until the core stops or this member is dropped.
    fn serve_heartbeats_of(&self, group: &ConsensusGroup) {
        let copy: Arc<dyn OpenCopy> = self.service(self.forwarder());
        group.set_open_copy(&copy);
        let core = self.core.clone();
        self.tasks.lock().spawn(async move {
            core.stopped().await;
            drop(copy);
        });
    }

    pub(super) fn forwarder(&self) -> Forwarder {
        // Weak, so that a mounted service does not keep the merger running after the node is
        // dropped.
        let merger = Arc::downgrade(&self.merger);
        Arc::new(move |request| serve_forwarded(merger.clone(), request).boxed())
    }

    pub(crate) fn raft_server(&self, forwarder: Forwarder) -> RaftServer<RaftService> {
        RaftService::server(Some(self.service(forwarder)))
    }

    fn service(&self, forwarder: Forwarder) -> Arc<MemberService> {
        Arc::new(MemberService {
            engine: self.engine.clone(),
            core: self.core.clone(),
            election: Arc::clone(&self.election),
            freshness: Arc::clone(&self.freshness),
            groups: self.groups.clone(),
            forwarder,
            seeding: Arc::clone(&self.seeding),
            seed_pace: Arc::clone(&self.seed_pace),
        })
    }

    /// The time since this node was last known to be up to date; `None` if it never was.
    pub(crate) fn age(&self) -> Option<Duration> {
        let as_leader = if self.core.is_elected() {
            self.core.age_of_quorum()
        } else {
            None
        };
        // A new leader without a quorum response falls back on its age as a follower.
        let as_follower = self.freshness.newest().map(|fresh| fresh.elapsed());
        as_leader.into_iter().chain(as_follower).min()
    }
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

/// An empty set of groups. They connect as the database of `engine` does, and find nodes where its
/// `peers` are. Their timers count from `origin`.
pub(super) fn groups_beside(
    engine: &Engine,
    config: &NodeConfig,
    origin: tokio::time::Instant,
    peers: Weak<Peers>,
) -> ConsensusGroups {
    let identity = engine.identity();
    let (cluster, this) = (identity.cluster_id, identity.raft_id);
    let connector = config.reach.connector(cluster, this, config.connect_limit);
    let times = Times::new(&config.election_timeout, config.answer_limit);
    let pulses = NodePulses::new(identity.name, connector.clone(), times);
    ConsensusGroups::new(connector, Arc::new(pulses), origin, peers)
}
