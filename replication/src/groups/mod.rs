//! What the consensus groups of one node share. Each named database is such a group.
//!
//! A [`Node`] belongs to a group if its [`Reach`](crate::options::Reach) says so. The default
//! database is in no group: it keeps its own connections, pulses and timeouts.
//!
//! | file | role |
//! | --- | --- |
//! | `mod` | the registry, and what a group keeps while its copy is closed |
//! | `lines` | the shared connections |
//! | `beats` | the heartbeats of all groups, in one stream to each node |
//! | `streams` | keeps a stalled or stopped group from holding what others need |
//! | `closed` | the answers of a copy that does not run, and what its next opening checks |
//! | `elections` | elects at once after an opening, or when the leader is lost |
//!
//! Sharing changes only how a message travels. Each message still has the envelope of its own
//! group, and passes that group's checks. One that reaches the wrong group is refused.

pub(crate) mod beats;
pub(crate) mod closed;
pub(crate) mod elections;
pub(crate) mod lines;
pub(crate) mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_proto::raft::v1 as wire;
use calamus_tls::Dialer;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::closed::{Closing, Location};
use self::lines::Lines;
use crate::node::Node;
use crate::node::service::RaftService;
use crate::raft::peers::Peers;
use crate::raft::promises::Promises;
use crate::types;

/// The groups of one node. Clones share them.
#[derive(Clone)]
pub struct Groups(Arc<Shared>);

struct Shared {
    dialer: Dialer,
    connect_limit: Duration,
    /// From this node's default database to that of any other node.
    envelope: wire::Envelope,
    /// All timers count from here, so that the groups wake up together.
    origin: Instant,
    default_peers: Weak<Peers>,
    /// The open groups own the connections.
    lines: Mutex<Weak<Lines>>,
    by_id: Mutex<BTreeMap<String, Weak<GroupState>>>,
    /// The names of the nodes for which no opening waits.
    silent: Mutex<BTreeSet<String>>,
}

impl Groups {
    /// The groups beside the default database. This starts no task and opens no connection.
    #[must_use]
    pub fn of(default: &Node) -> Self {
        if default.is_replica() {
            return Self::new(default, Instant::now(), Weak::new());
        }
        let core = default.core();
        let create = || Self::new(default, core.started, Arc::downgrade(&core.peers));
        core.groups.get_or_init(create).clone()
    }

    fn new(default: &Node, origin: Instant, default_peers: Weak<Peers>) -> Self {
        let identity = default.engine().identity();
        Self(Arc::new(Shared {
            dialer: default.dialer().clone(),
            connect_limit: default.connect_limit(),
            envelope: types::envelope(identity.cluster_id, identity.raft_id, RaftId(0)),
            origin,
            default_peers,
            lines: Mutex::default(),
            by_id: Mutex::default(),
            silent: Mutex::default(),
        }))
    }

    /// The group of the database with this catalog id. Keep it while the copy is closed: its last
    /// clone takes with it what the peers have promised.
    #[must_use]
    pub fn group(&self, id: &str) -> Group {
        self.register(id, Arc::default())
    }

    /// The group with this id. A new one gets `memory`.
    fn register(&self, id: &str, memory: Arc<Mutex<Option<Memory>>>) -> Group {
        let mut by_id = self.0.by_id.lock();
        if let Some(known) = by_id.get(id).and_then(Weak::upgrade) {
            return Group(known);
        }
        let state = Arc::new(GroupState {
            id: id.to_owned(),
            shared: Arc::clone(&self.0),
            service: Mutex::default(),
            memory,
            location: Mutex::default(),
        });
        by_id.insert(id.to_owned(), Arc::downgrade(&state));
        Group(state)
    }

    /// The service of a group whose copy is open.
    fn service(&self, id: &str) -> Option<Arc<RaftService>> {
        let group = self.0.by_id.lock().get(id)?.upgrade()?;
        group.service.lock().upgrade()
    }
}

/// One group on this node, whether its copy is open or closed. Clones share it.
#[derive(Clone)]
pub struct Group(Arc<GroupState>);

struct GroupState {
    id: String,
    shared: Arc<Shared>,
    service: Mutex<Weak<RaftService>>,
    memory: Arc<Mutex<Option<Memory>>>,
    location: Mutex<Option<Location>>,
}

/// What remains of the copy that was open last.
#[derive(Clone)]
struct Memory {
    cluster: ClusterId,
    this: RaftId,
    promises: Arc<Promises>,
    /// Set from an orderly closing until the next opening has passed its check.
    closing: Option<Closing>,
}

impl Group {
    /// This group under another id on the wire. Both remember the same promises.
    #[must_use]
    pub fn with_id(&self, id: &str) -> Group {
        let groups = Groups(Arc::clone(&self.0.shared));
        groups.register(id, Arc::clone(&self.0.memory))
    }

    pub(crate) fn id(&self) -> &str {
        &self.0.id
    }

    pub(crate) fn timer_origin(&self) -> Instant {
        self.0.shared.origin
    }

    /// What the peers have promised to this copy. A copy with another identity starts with nothing.
    pub(crate) fn promises(&self, cluster: ClusterId, this: RaftId) -> Arc<Promises> {
        let mut memory = self.0.memory.lock();
        memory.take_if(|old| (old.cluster, old.this) != (cluster, this));
        let memory = memory.get_or_insert_with(|| Memory {
            cluster,
            this,
            promises: Arc::default(),
            closing: None,
        });
        Arc::clone(&memory.promises)
    }

    /// Gives the group's heartbeats to `service`, until its core stops or the future is dropped.
    pub(crate) fn serve(&self, service: RaftService) -> impl Future<Output = ()> + use<> {
        let service = Arc::new(service);
        *self.0.service.lock() = Arc::downgrade(&service);
        async move { service.core.stopped().await }
    }

    /// The address at which the default database reaches each node, by name.
    pub(crate) fn node_addresses(&self) -> BTreeMap<String, String> {
        let Some(peers) = self.0.shared.default_peers.upgrade() else {
            return BTreeMap::new();
        };
        let members = peers.members().into_iter();
        members
            .filter_map(|(id, node)| Some((node.name, peers.way_to(id)?)))
            .collect()
    }
}

impl Drop for GroupState {
    fn drop(&mut self) {
        let mut by_id = self.shared.by_id.lock();
        // A new group may have taken the id already.
        let listed = by_id.get(&self.id);
        if listed.is_some_and(|group| group.strong_count() == 0) {
            by_id.remove(&self.id);
        }
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Group").field(&self.id()).finish()
    }
}

impl PartialEq for Group {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Group {}
