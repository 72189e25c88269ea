//! The interface for scripts: the cluster, the timeline and common waits.

use std::sync::Arc;
use std::time::Duration;

use calamus_client::proto::NodeStatus;
use calamus_client::{Client, Txn};
use calamus_harness::{Cluster, Context, Result, Wait};
use released_rand::rngs::SmallRng;

use super::watch::RolePoller;
use super::{Calm, Monitoring, SHORT_OUTAGE, STEADY};
use crate::load::Pause;
use crate::timeline::{MarkKind, Timeline};

/// The number of clients of each kind.
pub(super) const CLIENTS: usize = 6;

/// If a quorum survives a fault, writes must resume within this time.
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);

/// The tree of the writes that show how far the replicas are.
const MARKERS: &str = "drill-markers";

/// A cluster under load, and the observations of its script.
pub struct Stage {
    /// The cluster.
    pub cluster: Cluster,
    /// The events so far.
    pub timeline: Arc<Timeline>,
    /// The source of random choices.
    pub rng: SmallRng,
    /// A client for administrative calls to the database under load.
    pub client: Client,
    /// A client of `default`, which alone changes the members of the cluster.
    pub(super) admin: Client,
    /// The clients of the load, while it runs.
    pub(super) load_clients: Vec<Client>,
    pub(super) poller: RolePoller,
    pub(super) redundancy_us: Vec<u64>,
    pub(super) findings: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) monitoring: Monitoring,
    /// The current round, from 1.
    pub(super) round: u32,
    pub(super) pause: Pause,
    /// How long the condition of a calm scenario lasts, and what it has measured.
    pub(super) calm_time: Duration,
    pub(super) calm: Option<Calm>,
    pub(super) cut_until: Option<fn(&NodeStatus) -> bool>,
}

impl Stage {
    /// Records a fault just before it is injected. Returns the time.
    pub fn fault(&self, what: impl Into<String>) -> u64 {
        self.timeline.mark(MarkKind::Fault, what)
    }

    /// Records that a fault is removed. Returns the time.
    pub fn repair(&self, what: impl Into<String>) -> u64 {
        self.timeline.mark(MarkKind::Repair, what)
    }

    /// Records any other event. Returns the time.
    pub fn note(&self, what: impl Into<String>) -> u64 {
        self.timeline.mark(MarkKind::Note, what)
    }

    /// Records a failure, which makes the verdict bad.
    pub fn finding(&mut self, what: impl Into<String>) {
        self.findings.push(what.into());
    }

    /// Adds a note that does not affect the verdict.
    pub fn remark(&mut self, what: impl Into<String>) {
        self.notes.push(what.into());
    }

    /// Waits until a write that began after `since_us` is acknowledged.
    ///
    /// # Errors
    /// On timeout.
    pub async fn wait_for_write(&self, since_us: u64) -> Result<()> {
        self.timeline.wait_for_write(since_us, FAILOVER_LIMIT).await
    }

    /// Waits until a write that begins after this call is acknowledged. Call it once a fault is in
    /// effect: a write between the fault's mark and the fault itself proves nothing.
    ///
    /// # Errors
    /// On timeout.
    pub async fn wait_for_new_write(&self) -> Result<()> {
        self.wait_for_write(self.timeline.now_us()).await
    }

    /// Waits until every node votes and has caught up. Records the time since `since_us` as the
    /// recovery time.
    ///
    /// # Errors
    /// On timeout.
    pub async fn wait_for_recovery(&mut self, since_us: u64) -> Result<()> {
        self.cluster.redundant().await?;
        // Writes can remain blocked for a while after all nodes are back.
        self.wait_for_new_write().await?;
        let at = self
            .timeline
            .mark(MarkKind::Whole, "all nodes vote and have caught up");
        self.redundancy_us.push(at - since_us);
        Ok(())
    }

    /// Commits a write, and waits until every running replica has applied it.
    pub(super) async fn wait_for_replicas(&mut self) -> Result<()> {
        let now = self.timeline.now_us().to_string();
        let marker = Txn::new().put(MARKERS, "now", now).idempotent();
        let committed = self.client.txn(marker).await;
        let committed = committed.context("cannot write a marker")?;
        for node in self.cluster.replicas() {
            if self.cluster.nodes()[node].process().is_some() {
                self.cluster
                    .replica_applies(node, committed.timeline, committed.txn_id)
                    .await?;
            }
        }
        Ok(())
    }

    /// Lets the load run between two rounds.
    pub async fn steady(&self) {
        tokio::time::sleep(STEADY).await;
    }

    /// Lets the load run for `time`.
    pub async fn for_a_while(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Keeps a fault in place after the failover: for `time` in the first round, and briefly in the
    /// later ones.
    pub(super) async fn prolong_outage(&self, time: Duration) {
        let time = if self.round == 1 { time } else { SHORT_OUTAGE };
        self.for_a_while(time).await;
    }

    /// Leaves all as it is, for as long as the monitoring needs to see it.
    pub(super) async fn hold(&self) {
        if !self.monitoring.hold.is_zero() {
            self.for_a_while(self.monitoring.hold).await;
        }
    }

    /// Waits until a node other than `node` leads.
    ///
    /// # Errors
    /// On timeout.
    pub async fn another_leads(&mut self, node: usize) -> Result<usize> {
        let wait = Wait::until(format!(
            "another node takes over from {}",
            self.cluster.name(node)
        ));
        let wait = wait.at_most(FAILOVER_LIMIT).every_ms(2);
        loop {
            match self.cluster.leader_now().await {
                Some(leader) if leader != node => return Ok(leader),
                _ => wait.pause().await?,
            }
        }
    }

    /// Updates the set of nodes whose roles are polled, after a membership change.
    pub fn watch_nodes(&self) {
        self.poller.set(
            self.cluster
                .copies()
                .iter()
                .map(|node| (node.name(), node.address())),
        );
        // The file was writable when the scenario began.
        let _ = self.monitoring.publish(&self.cluster.copies());
    }

    /// Picks a random running follower.
    pub(super) async fn draw_follower(&mut self) -> Result<usize> {
        let leader = self.cluster.leader().await?;
        Ok(self.draw_other(leader))
    }

    /// Restarts a stopped node and records that as a repair.
    pub(super) fn restart(&mut self, node: usize) -> Result<()> {
        self.repair(format!("{} restarts", self.cluster.name(node)));
        self.cluster.restart(node)
    }

    /// Picks a random running node other than `node`.
    pub fn draw_other(&mut self, node: usize) -> usize {
        use released_rand::seq::IndexedRandom;
        let running = |other: &usize| self.cluster.nodes()[*other].process().is_some();
        let others: Vec<usize> = self
            .cluster
            .others(node)
            .into_iter()
            .filter(running)
            .collect();
        *others.choose(&mut self.rng).expect("another node runs")
    }

    /// Returns the leader and its term. Retries if the leader is slow to respond.
    ///
    /// # Errors
    /// If no leader appears.
    pub async fn leader_and_term(&mut self) -> Result<(usize, u64)> {
        loop {
            let leader = self.cluster.leader().await?;
            if let Some(status) = self.cluster.nodes()[leader].status().await {
                return Ok((leader, status.term));
            }
        }
    }

    /// Records a finding if the leader or the term has changed since `before`.
    ///
    /// # Errors
    /// If no leader appears.
    pub async fn check_same_leader(&mut self, before: (usize, u64), after: &str) -> Result<()> {
        let now = self.leader_and_term().await?;
        if now != before {
            let name =
                |(node, term): (usize, u64)| format!("{} led term {term}", self.cluster.name(node));
            let what = format!(
                "{after}: first {}, then {}: an unnecessary election",
                name(before),
                name(now)
            );
            self.finding(what);
        }
        Ok(())
    }
}
