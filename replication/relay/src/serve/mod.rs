//! The relay of a server's node, whether that is a member or a replica.
//!
//! | file | job |
//! | --- | --- |
//! | `service` | the gRPC service |
//! | `member` | what a member does as the top of a tree |
//! | `promotion_fence` | tells the old site of a forced promotion, asks for such news, and obeys it |

#[cfg(test)]
mod fence_test;
mod member;
#[cfg(test)]
mod member_test;
mod promotion_fence;
#[cfg(test)]
mod refusal_test;
mod service;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_proto::relay::v1::relay_server::RelayServer;
use calamus_proto::v1::ReplicaStatus;
use calamus_proto::v1::change_role_request::Change as Wanted;
use calamus_proto::v1::replica_status::Kind;
use calamus_replication::cluster::seeding::pace::Pace;
use calamus_replication::{Node, NodeError};
use futures::FutureExt;
use tokio::sync::{Mutex, Notify, Semaphore};
use tokio::time::timeout;

pub use self::promotion_fence::ask_before_start;
pub use self::service::CertifiedReplica;
use crate::disk_work::blocking;
use crate::feed::Feeder;
use crate::follow::{self, Follower};
use crate::role::{Change, Directory};

/// How many replicas one node seeds at a time. The others wait, and are soon seeded by these.
const SEEDS_AT_ONCE: usize = 2;
/// How long a member tries to record itself, before it becomes a stand-by.
const RECORD_LIMIT: Duration = Duration::from_secs(2);

/// The limits of the seed streams to replicas.
#[derive(Clone, Copy)]
pub struct SeedLimits {
    /// For all streams together; 0 for none.
    pub bytes_per_second: u64,
    /// The journal that one stream may retain.
    pub hold_bytes: u64,
}

/// What a node feeds.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    pub children: usize,
    /// The children that are stand-by nodes.
    pub standbys: usize,
    /// All replicas below it, and those among them that lag.
    pub replicas: u32,
    pub lagging: u32,
    /// The greatest known age of their data.
    pub oldest: Duration,
    pub sent_bytes: u64,
}

pub struct Relay {
    node: Node,
    follower: Option<Arc<Follower>>,
    feeder: Arc<Feeder>,
    pub directory: Directory,
    seeds: Arc<Semaphore>,
    seed_pace: Arc<Pace>,
    seed_hold_bytes: u64,
    /// The change that is recorded for the next start.
    next_role: Mutex<Option<Change>>,
    restart: Notify,
}

impl Relay {
    /// `follower` is what feeds `node`, if that is a replica.
    pub fn new(
        node: &Node,
        follower: Option<Arc<Follower>>,
        directory: Directory,
        limits: SeedLimits,
    ) -> Arc<Relay> {
        let feeder = match &follower {
            Some(follower) => follower.feeder.clone(),
            None => {
                let member = node.clone();
                let confirm = Box::new(move || member::confirm(member.clone()).boxed());
                Feeder::new(node.engine().clone(), node.applied(), confirm)
            }
        };
        Arc::new(Relay {
            node: node.clone(),
            follower,
            feeder,
            directory,
            seeds: Arc::new(Semaphore::new(SEEDS_AT_ONCE)),
            seed_pace: Arc::new(Pace::new(limits.bytes_per_second)),
            seed_hold_bytes: limits.hold_bytes,
            next_role: Mutex::default(),
            restart: Notify::new(),
        })
    }

    pub fn server(self: &Arc<Self>) -> RelayServer<service::Service> {
        RelayServer::new(service::Service(self.clone()))
    }

    /// For a named database: also refuses the replicas that the default database has revoked,
    /// because one certificate is good for all databases.
    pub fn obey_revocations_of(&self, default: &Node) {
        self.feeder
            .default_engine
            .get_or_init(|| default.engine().clone());
    }

    /// `None` on a member.
    pub fn follower(&self) -> Option<&Arc<Follower>> {
        self.follower.as_ref()
    }

    /// Only `default` lists and fences the stand-by nodes.
    fn is_of_named_database(&self) -> bool {
        self.node.dialer().database().is_some()
    }

    /// The background task.
    pub async fn run(self: &Arc<Self>) -> ! {
        if self.follower.is_some() {
            std::future::pending::<!>().await;
        }
        if self.is_of_named_database() {
            member::send_beacons(&self.node, &self.feeder).await;
        }
        tokio::select! {
            never = member::send_beacons(&self.node, &self.feeder) => never,
            never = member::keep_registry(&self.node, &self.feeder) => never,
            never = promotion_fence::tell_old_site(&self.node) => never,
            never = promotion_fence::look_for_promotion(self) => never,
        }
    }

    /// Returns when the node must restart in another role.
    pub async fn must_restart(&self) {
        self.restart.notified().await;
    }

    /// Whether a new role is recorded, so that the status is about to be wrong.
    pub async fn is_changing_role(&self) -> bool {
        self.next_role.lock().await.is_some()
    }

    pub fn status(&self) -> ReplicaStatus {
        if let Some(follower) = &self.follower {
            return follower.status();
        }
        let mut status = follow::status_of(self.node.engine());
        status.set_kind(Kind::Member);
        status.is_current = self.node.has_live_leader();
        let state = match (status.is_current, self.node.leads()) {
            (true, true) => "leader",
            (true, false) => "follower",
            (false, _) => "reaches no leader",
        };
        status.state = state.to_owned();
        status
    }

    /// The status of the replicas below this node, each after its parent.
    pub async fn survey(&self, within: Duration) -> Vec<ReplicaStatus> {
        self.feeder.survey(within).await
    }

    pub fn figures(&self) -> Figures {
        let children = self.feeder.children();
        let below = self.feeder.below();
        Figures {
            children: children.len(),
            standbys: children
                .iter()
                .filter(|child| child.request.is_standby)
                .count(),
            replicas: below.replicas,
            lagging: below.lagging,
            oldest: Duration::from_micros(below.oldest_micros),
            sent_bytes: self.feeder.sent_bytes.load(Ordering::Relaxed),
        }
    }

    /// Where a client may find the cluster after a promotion.
    pub fn standby_addresses(&self) -> Vec<String> {
        if self
            .follower()
            .is_some_and(|follower| follower.is_delayed())
        {
            return Vec::new();
        }
        self.feeder.outlook.borrow().roots.standby_addresses.clone()
    }

    /// Records a new role, unless the node has it already, and asks for the restart.
    ///
    /// # Errors
    /// If the node cannot take that role, or its disk fails.
    pub async fn change_role(self: &Arc<Self>, wanted: Wanted) -> Result<(), NodeError> {
        let refused = |why: &str| Err(NodeError::Refused(format!("{why}; nothing was changed")));
        if self
            .follower()
            .is_some_and(|follower| !follower.is_standby())
        {
            return refused("this replica is no stand-by: it was started without --standby");
        }
        let change = match (wanted, self.follower()) {
            (Wanted::Join(_), None) | (Wanted::StandBy(_), Some(_)) => return Ok(()),
            (Wanted::Join(_), Some(follower)) => {
                if !follower.status().is_current {
                    return refused("this stand-by lags");
                }
                // A stand-by applies frames before they are durable. If the restart lost a promotion,
                // the node would be a member of the old timeline, and could never be added.
                let engine = self.node.engine().clone();
                blocking(move || engine.sync_journal()).await?;
                Change::Join
            }
            (Wanted::StandBy(_), None) => {
                let status = self.node.status();
                let members = self.node.members();
                if status.voter
                    || members
                        .iter()
                        .any(|member| member.raft_id == status.raft_id && member.voter)
                {
                    return refused("this node votes");
                }
                // If this fails, its first parent records it.
                let _ = timeout(RECORD_LIMIT, member::record_as_standby(&self.node)).await;
                let sources = members.into_iter().map(|member| member.address).collect();
                Change::StandBy {
                    sources,
                    fork: None,
                    is_planned: true,
                }
            }
            (Wanted::PromoteFromTimeline(timeline), follower) => {
                let engine = self.node.engine();
                if timeline != engine.timeline().0 {
                    return refused("this node is on another timeline by now");
                }
                if engine.applied().membership.is_none()
                    || follower.is_some_and(|follower| !follower.has_been_current())
                {
                    return refused("this node has no usable copy");
                }
                // The operator has chosen this node by what it has applied, which the restart must keep.
                let engine = engine.clone();
                blocking(move || engine.sync_journal()).await?;
                Change::Promote {
                    ordered_at_micros: self.node.wall_clock().micros(),
                    promotion: None,
                }
            }
            _ => {
                return Err(NodeError::Invalid(
                    "this version does not know that role".to_owned(),
                ));
            }
        };
        self.restart_as(change, std::future::ready(())).await
    }

    /// Records `change`, runs `last_work`, and asks for the restart. A caller that goes away does
    /// not interrupt this, or the change would surprise a much later start.
    async fn restart_as(
        self: &Arc<Self>,
        change: Change,
        last_work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), NodeError> {
        let relay = self.clone();
        let task = tokio::spawn(async move {
            let recorded = relay.record(change).await;
            if !matches!(recorded, Err(NodeError::Busy(_))) {
                last_work.await;
                // After a failed write, only a start can tell which file the disk holds.
                relay.restart.notify_one();
            }
            recorded
        });
        task.await
            .map_err(|error| NodeError::Unknown(error.to_string()))?
    }

    async fn record(&self, change: Change) -> Result<(), NodeError> {
        let mut next_role = self.next_role.lock().await;
        match &*next_role {
            Some(recorded) if *recorded == change => return Ok(()),
            Some(_) => {
                return Err(NodeError::Busy(
                    "this node is restarting in another role".to_owned(),
                ));
            }
            None => tracing::info!(?change, "this node changes its role"),
        }
        let directory = self.directory.clone();
        let written = change.clone();
        blocking(move || directory.set_next_role(&written)).await?;
        *next_role = Some(change);
        Ok(())
    }
}
