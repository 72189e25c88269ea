//! Makes the local node a ready member or replica, and restarts it if it stops by itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::Disk;
use calamus_proto::v1::Aim;
use calamus_relay::follow::Follower;
use calamus_replication::{Node, NodeError, StopCause};
use tracing::{error, info, warn};

use crate::access::Access;
use crate::config::ServeConfig;
use crate::copies::{Awaited, Copies};
use crate::database::Preparation;
use crate::failure::Failure;
use crate::launch::why_stopped;
use crate::peer::{self, address};
use crate::port::health::Health;
use crate::process::{notify, output, restart};
use crate::startup::first_start::{FirstStart, How};
use crate::startup::{self, cluster_file, join};
use crate::version::Upkeep;

/// How often a node logs that it is not ready yet.
const READY_LIMIT: Duration = Duration::from_secs(10);

/// Makes the local node a ready member of its cluster, and then monitors it.
pub(super) struct LocalMember<'a> {
    pub node: &'a Node,
    /// Set on a replica.
    pub follower: Option<&'a Arc<Follower>>,
    /// A plain replica has none.
    pub copies: Option<&'a Arc<Copies>>,
    pub disk: &'a Arc<dyn Disk>,
    pub config: &'a ServeConfig,
    pub health: &'a Health,
    pub preparation: &'a Preparation,
    pub access: &'a Access,
    pub began: Instant,
}

impl LocalMember<'_> {
    /// Returns only if the node cannot continue.
    pub async fn run(self, first_start: Option<FirstStart>) -> Result<(), Failure> {
        if let Some(follower) = self.follower {
            return self.run_replica(follower).await;
        }
        if let Some(first_start) = &first_start {
            self.bootstrap_or_join(first_start).await?;
            FirstStart::remove(&**self.disk, &self.config.dir).map_err(|error| {
                Failure::new(
                    "cannot remove the file `first-start`",
                    error,
                    "check the disk of --dir",
                )
            })?;
        }

        let dir = &self.config.dir;
        tokio::select! {
            ended = self.become_ready() => ended,
            never = address::keep_known(self.node) => match never {},
            never = cluster_file::keep_updated(self.node, self.disk, dir) => match never {},
        }
    }

    /// A replica that has ever been current starts without its cluster.
    async fn run_replica(&self, follower: &Follower) -> Result<(), Failure> {
        let has_data = tokio::select! {
            () = follower.was_current() => true,
            _ = why_stopped(self.node) => false,
        };
        if has_data {
            self.access.set_ready();
            notify::ready();
            info!("ready");
            output::say(&format!(
                "calamus: {} is ready as a replica",
                follower.status().name
            ));
        }
        self.monitor().await
    }

    async fn keep_health_current(&self) -> ! {
        match self.follower {
            Some(follower) => self.health.monitor_replica(self.node, follower).await,
            None => {
                self.health
                    .monitor(self.node, self.config.election_timeout().end)
                    .await
            }
        }
    }

    async fn become_ready(&self) -> Result<(), Failure> {
        let mut progress = notify::Progress::default();
        let mut work_before = None;
        loop {
            match self.node.wait_ready(READY_LIMIT).await {
                Ok(()) => break,
                // The node will never be ready. This error returns immediately, so retrying would
                // starve signal handling.
                Err(NodeError::Stopped(_)) => return self.monitor().await,
                Err(error) => warn!(why = %error, "not ready yet"),
            }
            // Seeding a large database, or applying a long log, takes longer than systemd waits.
            let status = self.node.status();
            let seeded_bytes = status.seeding.map(|seeding| seeding.received_bytes);
            let work = Some((seeded_bytes, status.applied_txn));
            if work != work_before {
                progress.note();
            }
            work_before = work;
        }

        let upkeep = Upkeep::Default(self.node);
        upkeep.refresh().await;
        let prepared = tokio::select! {
            biased;
            awaited = self.prepare() => Some(awaited),
            _ = why_stopped(self.node) => None,
        };
        let Some(awaited) = prepared else {
            return self.monitor().await;
        };

        let status = self.node.status();
        self.access.set_ready();
        self.health.set(true).await;
        notify::ready();
        info!(leader = status.leader, term = status.term, "ready");
        output::say(&format!(
            "calamus: {} is ready; {} leads",
            status.name, status.leader
        ));
        tokio::select! {
            biased;
            ended = self.monitor() => ended,
            never = upkeep.run() => match never {},
            never = self.hold_back(awaited) => match never {},
        }
    }

    /// Waits until the node may serve. If it must then wait for its copies, it holds the health back,
    /// and returns their databases.
    async fn prepare(&self) -> Option<Awaited> {
        self.preparation.ended().await;
        let copies = self.copies?;
        let awaited = copies.awaited().await;
        if copies.awaits_nothing(&awaited) {
            return None;
        }
        let why = "this node checks whether its copies count towards their quorums";
        self.health.hold_back(Some(why.to_owned())).await;
        Some(awaited)
    }

    async fn hold_back(&self, awaited: Option<Awaited>) -> ! {
        if let (Some(copies), Some(awaited)) = (self.copies, awaited) {
            copies.hold_back(awaited, self.health).await;
        }
        std::future::pending().await
    }

    async fn bootstrap_or_join(&self, first_start: &FirstStart) -> Result<(), Failure> {
        if let Some(start) = startup::founding::under_way(self.config, &**self.disk) {
            return startup::founding::run(self.node, &**self.disk, self.config, start).await;
        }
        match &first_start.how {
            How::Bootstrap => self.node.bootstrap().await.map_err(|error| {
                Failure::new(
                    "cannot create a new cluster",
                    error,
                    "give --dir a new directory, or use --join",
                )
            }),
            How::Join(host) => {
                let aim = first_start.join_as.map_or(Aim::Unspecified, Aim::from);
                let request = peer::add_request(self.node, aim, true);
                let others = self.config.hosts();
                join::become_member_through(&self.config.peers, host, &others, request).await
            }
        }
    }

    /// Keeps the health status current until the consensus stops, then restarts the process as soon
    /// as possible.
    async fn monitor(&self) -> Result<(), Failure> {
        let why = tokio::select! {
            why = why_stopped(self.node) => why,
            never = self.keep_health_current() => match never {},
        };
        if self.node.stop_cause() == Some(StopCause::RolledBack) {
            return Err(super::start::rolled_back(&why));
        }
        error!(
            why,
            "the consensus has stopped; this node serves only local reads until it can restart"
        );
        self.health
            .report(Some(
                "the consensus has stopped on this node; it restarts itself once its disk works",
            ))
            .await;

        let damage = restart::lasting_damage(self.node, &why, self.began);
        let failure =
            restart::when_possible(self.disk, &self.config.dir, self.began, damage.as_ref()).await;
        Err(failure)
    }
}
