//! The former `Replica`, as an adapter over [`Node`].

#![allow(deprecated)]

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_engine::Engine;
use calamus_engine::ids::{LogId, Term};
use calamus_engine::journal::frame::Payload;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::{self as proto, ChangeResponse};
use futures::future::BoxFuture;
use tokio::sync::{oneshot, watch};

use crate::cluster::seeding::SeedFrom;
use crate::consensus::{Consensus, LeaderInfo, Leadership, Proposed, QuorumSpace, ReadIndexError};
use crate::election::transfer;
use crate::error::NodeError;
use crate::layer::Layers;
use crate::node::Node;
use crate::node::member::Member;
use crate::node::service::{Forwarder, RaftService};
use crate::options::NodeConfig;
use crate::types::NodeInfo;

/// A node whose merger is stopped, so that the caller can run its own.
#[deprecated(note = "use `Node`")]
#[derive(Clone)]
pub struct Replica {
    node: Node,
    member: Arc<Member>,
    forwarder: Arc<OnceLock<Forwarder>>,
}

impl Replica {
    pub async fn start(engine: Engine, config: NodeConfig) -> Result<Self, NodeError> {
        let (node, member) = Node::start_member(engine, config, Layers::default()).await?;
        member.merger.stop().await;
        Ok(Self {
            node,
            member,
            forwarder: Arc::default(),
        })
    }

    pub fn set_forwarder(&self, forwarder: Forwarder) {
        assert!(
            self.forwarder.set(forwarder).is_ok(),
            "the forwarder is set twice"
        );
    }

    pub fn service(&self) -> RaftServer<RaftService> {
        let slot = Arc::clone(&self.forwarder);
        self.member
            .raft_server(Arc::new(move |request| match slot.get() {
                Some(forwarder) => forwarder(request),
                None => Box::pin(async {
                    Err(tonic::Status::unavailable("this node runs no transactions"))
                }),
            }))
    }

    pub fn engine(&self) -> &Engine {
        self.node.engine()
    }

    pub async fn bootstrap(&self) -> Result<(), NodeError> {
        self.node.bootstrap().await
    }

    pub async fn add(&self, request: &proto::AddRequest) -> Result<Vec<proto::Member>, NodeError> {
        Ok(self.node.add(request.clone()).await?.members)
    }

    pub async fn remove(
        &self,
        request: &proto::RemoveRequest,
    ) -> Result<Vec<proto::Member>, NodeError> {
        Ok(self.node.remove(request.clone()).await?.members)
    }

    pub async fn promote(
        &self,
        request: &proto::PromoteRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.node.promote(request.clone()).await
    }

    pub async fn observe(
        &self,
        request: &proto::ObserveRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.node.observe(request.clone()).await
    }

    pub async fn replace(
        &self,
        request: &proto::ReplaceRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.node.replace(request.clone()).await
    }

    pub fn members(&self) -> Vec<proto::Member> {
        self.node.members()
    }

    pub fn own_entry(&self) -> Option<NodeInfo> {
        self.node.own_entry()
    }

    pub async fn transfer(&self, to: &str) -> Result<String, NodeError> {
        transfer::to_named(&self.member.core, to).await
    }

    pub fn leader(&self) -> Option<LeaderInfo> {
        self.member.core.leader()
    }

    pub fn seeding_progress(&self) -> Option<(u64, u64)> {
        self.member.seeding.progress()
    }

    pub fn seeding_source(&self) -> Option<String> {
        self.member.seeding.source()
    }

    pub fn seedings_begun(&self) -> u64 {
        self.member.seeding.begun()
    }

    pub fn seedings_served(&self) -> u64 {
        self.node.status().seedings_served
    }

    pub fn seedings_resumed(&self) -> u64 {
        self.member.seeding.resumed()
    }

    pub fn seed_from(&self, from: SeedFrom, on_seeded: Box<dyn Fn() + Send + Sync>) {
        self.node.seed_from(from, on_seeded);
    }

    pub async fn wait_ready(&self, limit: Duration) -> Result<(), NodeError> {
        self.node.wait_ready(limit).await
    }

    pub async fn hand_over(&self) {
        transfer::hand_over(&self.member.core).await;
    }

    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.node.shutdown(false).await
    }
}

impl Consensus for Replica {
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        self.member.core.propose(term, payload)
    }

    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        self.member.core.read_index(term)
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        self.member.core.wait_applied(log_id)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node.leadership()
    }

    fn quorum_space(&self) -> QuorumSpace {
        self.member.core.quorum_space()
    }
}
