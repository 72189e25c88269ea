//! [`Node`]: the one handle to a running database, on a member or on a replica.
//!
//! Only a `Member` has a consensus and a merger. A method reaches them through an `Option` or a
//! `match`, so the compiler makes it say what a replica does.
//!
//! | files | role |
//! | --- | --- |
//! | `member`, `replica`, `shutdown` | the parts of each kind of node, their start and their end |
//! | `writes`, [`forward`], `succession` | a transaction's way to the leader, also during an election |
//! | `sessions`, `layers` | the calls that travel as transactions |
//! | `snapshots`, [`reads`], `freshness` | linearizable and local reads |
//! | `forward_turns` | forwards a backlog a few writes at a time, beside other databases |
//! | `cold_reads` | short reads that must wait for the disk |
//! | [`service`] | the calls of peers |
//! | `admin`, `removal` | changes of the membership |
//! | `in_group`, `named_database` | what a named database needs |
//! | `status`, `free_pages`, [`measures`] | what a node reports |

mod admin;
mod cold_reads;
pub mod forward;
mod forward_turns;
mod free_pages;
mod freshness;
mod in_group;
mod layers;
pub mod measures;
pub(crate) mod member;
mod named_database;
pub mod reads;
mod removal;
mod replica;
pub mod service;
mod sessions;
mod shutdown;
mod snapshots;
mod status;
mod succession;
mod writes;

#[cfg(test)]
mod forwarded_test;
#[cfg(test)]
mod reads_test;

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use calamus_engine::misses::from_memory;
use calamus_engine::replica::Engine;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1 as proto;
use calamus_proto::v1::NodeStatus;
use calamus_tls::Dialer;

use self::cold_reads::ColdReads;
use self::forward_turns::ForwardTurns;
use self::free_pages::FreePages;
use self::member::Member;
use self::replica::Replica;
pub use self::replica::Upstream;
use self::service::RaftService;
use crate::disk_reads;
use crate::error::NodeError;
use crate::layer::feed::Feeding;
use crate::layer::{Layers, PublicTrees};
use crate::leader::merger::WallClock;
use crate::options::NodeConfig;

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
    kind: NodeKind,
    free_pages: FreePages,
    cold_reads: ColdReads,
    forward_turns: ForwardTurns,
    _feeds: Vec<Feeding>,
}

enum NodeKind {
    Member(Arc<Member>),
    Replica(Box<Replica>),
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
        layers: Layers,
    ) -> Result<Node, NodeError> {
        let (node, _) = Node::start_member(engine, config, layers).await?;
        Ok(node)
    }

    pub(crate) async fn start_member(
        engine: Engine,
        config: NodeConfig,
        mut layers: Layers,
    ) -> Result<(Node, Arc<Member>), NodeError> {
        let config = config.adapted();
        // Other databases may be running on this thread.
        let (feeds, free_pages, engine, layers) = disk_reads::blocking(move || {
            let feeds = layers::recover(&engine, &mut layers);
            (feeds, FreePages::new(&engine), engine, layers)
        })
        .await;
        let _feeds = feeds?;
        let public_trees = layers.public_trees();
        let member = Arc::new(Member::start(&engine, &config, layers).await?);
        let inner = Arc::new(NodeParts {
            name: engine.identity().name,
            engine,
            config,
            public_trees,
            kind: NodeKind::Member(Arc::clone(&member)),
            free_pages,
            cold_reads: ColdReads::default(),
            forward_turns: ForwardTurns::default(),
            _feeds,
        });
        Ok((Node { inner }, member))
    }

    /// Returns `None` on a replica.
    pub(crate) fn member(&self) -> Option<&Member> {
        match &self.inner.kind {
            NodeKind::Member(member) => Some(member),
            NodeKind::Replica(_) => None,
        }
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

    /// The gRPC service for the other nodes. The server mounts it. That of a replica refuses every
    /// call.
    #[must_use]
    pub fn raft_server(&self) -> RaftServer<RaftService> {
        match self.member() {
            Some(member) => member.raft_server(member.forwarder()),
            None => RaftService::server(None),
        }
    }

    /// The additional member addresses that the operator has configured.
    #[must_use]
    pub fn members_at(&self) -> &[String] {
        &self.inner.config.reach.members_at
    }

    /// The status of this node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        status::of(self)
    }

    /// Like [`Engine::used_bytes`], but never waits for the disk. It may then be an earlier count.
    #[doc(hidden)]
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        if let Some(bytes) = from_memory(|| self.engine().used_bytes()) {
            return bytes;
        }
        let pages = self.inner.free_pages.count(self.engine(), None);
        pages.all.saturating_sub(pages.free) * PAGE_BYTES as u64
    }

    /// Sleeps until the next multiple of `period` since this node started. Background tasks that
    /// poll in this way wake up together, which saves an idle node most of their cost.
    ///
    /// # Panics
    /// If `period` is zero.
    pub fn next_tick(&self, period: Duration) -> tokio::time::Sleep {
        match &self.inner.kind {
            NodeKind::Member(member) => member.core.next_tick(period),
            NodeKind::Replica(replica) => replica.next_tick(period),
        }
    }

    /// The address to connect to for node `name`: `advertised`, unless it is overridden.
    #[must_use]
    pub fn address_of<'a>(&'a self, name: &str, advertised: &'a str) -> &'a str {
        self.inner.config.reach.address(name, advertised)
    }

    /// The current address of a member. A discovered address takes precedence over the membership.
    #[must_use]
    pub fn way_to(&self, member: &proto::Member) -> String {
        let Some(this) = self.member() else {
            return member.address.clone();
        };
        let known = this.core.peers.way_to(RaftId(member.raft_id));
        known.unwrap_or_else(|| self.address_of(&member.name, &member.address).to_owned())
    }

    /// The engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.inner.engine
    }
}
