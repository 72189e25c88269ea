//! The former `Replica`, as an adapter over [`Node`].

#![allow(deprecated)]

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_engine::Engine;
use calamus_engine::ids::{LogId, Term};
use calamus_engine::journal::frame::Payload;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::{self as proto, ChangeResponse, Member};
use futures::future::BoxFuture;
use tokio::sync::{oneshot, watch};

use crate::cluster::{leadership, seeding::SeedFrom};
use crate::consensus::{Consensus, LeaderInfo, Leadership, Proposed, QuorumSpace, ReadIndexError};
use crate::error::NodeError;
use crate::node::Node;
use crate::node::service::{Forwarder, RaftService};
use crate::options::NodeConfig;
use crate::types::NodeInfo;

/// A node whose merger is stopped, so that the caller can run its own.
#[deprecated(note = "use `Node`")]
#[derive(Clone)]
pub struct Replica(Node, Arc<OnceLock<Forwarder>>);

impl Replica {
    pub async fn start(engine: Engine, config: NodeConfig) -> Result<Self, NodeError> {
        let node = Node::start(engine, config).await?;
        node.merger().stop().await;
        Ok(Self(node, Arc::default()))
    }

    pub fn set_forwarder(&self, forwarder: Forwarder) {
        assert!(self.1.set(forwarder).is_ok(), "the forwarder is set twice");
    }

    pub fn service(&self) -> RaftServer<RaftService> {
        let slot = Arc::clone(&self.1);
        self.0
            .raft_server_with(Arc::new(move |request| match slot.get() {
                Some(forwarder) => forwarder(request),
                None => Box::pin(async {
                    Err(tonic::Status::unavailable("this node runs no transactions"))
                }),
            }))
    }

    pub fn engine(&self) -> &Engine {
        self.0.engine()
    }

    pub async fn bootstrap(&self) -> Result<(), NodeError> {
        self.0.bootstrap().await
    }

    pub async fn add(&self, request: &proto::AddRequest) -> Result<Vec<Member>, NodeError> {
        Ok(self.0.add(request.clone()).await?.members)
    }

    pub async fn remove(&self, request: &proto::RemoveRequest) -> Result<Vec<Member>, NodeError> {
        Ok(self.0.remove(request.clone()).await?.members)
    }

    pub async fn promote(
        &self,
        request: &proto::PromoteRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.0.promote(request.clone()).await
    }

    pub async fn observe(
        &self,
        request: &proto::ObserveRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.0.observe(request.clone()).await
    }

    pub async fn replace(
        &self,
        request: &proto::ReplaceRequest,
    ) -> Result<ChangeResponse, NodeError> {
        self.0.replace(request.clone()).await
    }

    pub fn members(&self) -> Vec<Member> {
        self.0.members()
    }

    pub fn own_entry(&self) -> Option<NodeInfo> {
        self.0.own_entry()
    }

    pub async fn transfer(&self, to: &str) -> Result<String, NodeError> {
        leadership::transfer(self.0.core(), to).await
    }

    pub fn leader(&self) -> Option<LeaderInfo> {
        self.0.core().leader()
    }

    pub fn seeding_progress(&self) -> Option<(u64, u64)> {
        self.0.seeding().progress()
    }

    pub fn seeding_source(&self) -> Option<String> {
        self.0.seeding().source()
    }

    pub fn seedings_begun(&self) -> u64 {
        self.0.seeding().begun()
    }

    pub fn seedings_served(&self) -> u64 {
        self.0.status().seedings_served
    }

    pub fn seedings_resumed(&self) -> u64 {
        self.0.seeding().resumed()
    }

    pub fn seed_from(&self, from: SeedFrom, on_seeded: Box<dyn Fn() + Send + Sync>) {
        self.0.seed_from(from, on_seeded);
    }

    pub async fn wait_ready(&self, limit: Duration) -> Result<(), NodeError> {
        self.0.wait_ready(limit).await
    }

    pub async fn hand_over(&self) {
        self.0.hand_over().await;
    }

    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.0.shutdown(false).await
    }
}

impl Consensus for Replica {
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed> {
        self.0.core().propose(term, payload)
    }

    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>> {
        self.0.core().read_index(term)
    }

    fn wait_applied(
        &self,
        log_id: Option<LogId>,
    ) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        self.0.core().wait_applied(log_id)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    fn quorum_space(&self) -> QuorumSpace {
        self.0.core().quorum_space()
    }
}
