//! A cluster with replica processes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use calamus_client::Txn;
use calamus_harness::process::clean_command;
use calamus_harness::{LIMIT, Node, Plan, Wait, in_time, serve};
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::{ListReplicasRequest, ReplicaStatus};

use super::Setup;
use crate::calamus::{Calamus, TREE, plan};

pub const MEMBERS: usize = 3;
/// Replicas start in groups, so that they do not wait for each other's seeding.
const STARTED_TOGETHER: usize = 4;

/// Dropping it kills all processes and removes their files.
pub struct Fleet {
    /// Declared first, because their files are in the cluster's directory.
    pub replicas: Vec<Node>,
    pub calamus: Arc<Calamus>,
    /// How long a replica may take to catch up.
    pub patience: Duration,
    plan: Plan,
    started: usize,
}

impl Fleet {
    /// Starts the members, and no replica yet.
    pub async fn start(setup: &Setup, members: usize) -> Result<Fleet> {
        let mut plan = plan(&setup.binary, setup.home.path());
        plan.nodes = members;
        let calamus = Calamus::form(plan.clone()).await?;
        Ok(Fleet {
            replicas: Vec::new(),
            calamus: Arc::new(calamus),
            patience: LIMIT,
            plan,
            started: 0,
        })
    }

    pub fn members(&self) -> &[Node] {
        self.calamus.cluster.nodes()
    }

    /// The members, and then the replicas.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.members().iter().chain(&self.replicas)
    }

    pub async fn leader(&self) -> Result<&Node> {
        let leader = self.calamus.cluster.leader_now().await;
        Ok(&self.members()[leader.context("the cluster has no leader")?])
    }

    fn spawn(&mut self, sources: &str, flags: &[&str]) -> Result<()> {
        self.started += 1;
        let name = format!("r{}", self.started);
        let mut node = Node::new(self.calamus.cluster.home(), &name)?;
        let program = clean_command(&self.plan.program);
        let mut command = serve::command(program, serve::SERVE, node.directory());
        command.envs(self.plan.environment.clone());
        command.args(["--name", &name, "--listen", node.address()]);
        command.args(["--replica-of", sources]).args(flags);
        node.start(command)?;
        self.replicas.push(node);
        Ok(())
    }

    /// Adds a replica below the last one. The first follows the leader.
    pub async fn extend_chain(&mut self) -> Result<()> {
        let parent = self.replicas.last().unwrap_or(self.leader().await?);
        let address = parent.address().to_owned();
        self.spawn(&address, &["--fixed-parent"])?;
        self.catch_up().await
    }

    /// Removes the newest replicas, or adds replicas that know only the members.
    pub async fn resize(&mut self, count: usize, flags: &[&str]) -> Result<()> {
        while self.replicas.len() > count {
            self.remove(count)?;
        }
        let sources = self.calamus.cluster.addresses().join(",");
        while self.replicas.len() < count {
            self.spawn(&sources, flags)?;
            if self.replicas.len().is_multiple_of(STARTED_TOGETHER) {
                self.catch_up().await?;
            }
        }
        self.catch_up().await
    }

    pub fn remove(&mut self, replica: usize) -> Result<()> {
        Ok(self.replicas.remove(replica).wipe()?)
    }

    /// Commits a transaction, and returns its id.
    pub async fn commit(&self) -> Result<u64> {
        let value = rand::random::<u64>().to_string();
        let txn = Txn::new().put(TREE, "latest", value).idempotent();
        Ok(self.calamus.client.txn(txn).await?.txn_id)
    }

    /// Waits until all replicas have applied a new transaction.
    pub async fn catch_up(&mut self) -> Result<()> {
        let txn_id = self.commit().await?;
        for replica in &mut self.replicas {
            let waited = wait_for_txn(replica, txn_id, self.patience).await;
            replica.check_running()?;
            waited?;
        }
        Ok(())
    }

    /// The status of each replica.
    pub async fn statuses(&self) -> Result<Vec<ReplicaStatus>> {
        futures::future::try_join_all(self.replicas.iter().map(status)).await
    }
}

async fn status(node: &Node) -> Result<ReplicaStatus> {
    let mut client = ReplicasClient::new(node.channel());
    let answer = in_time(client.list(ListReplicasRequest::default())).await?;
    answer.into_inner().node.context("the answer has no status")
}

/// Waits until a node is current and has applied a transaction.
pub async fn wait_for_txn(node: &Node, txn_id: u64, limit: Duration) -> Result<()> {
    let wait = Wait::until(format!("it has txn {txn_id}")).at_most(limit);
    loop {
        let state = match status(node).await {
            Ok(status) if status.is_current && status.applied_txn >= txn_id => return Ok(()),
            Ok(status) => format!("{} at txn {}", status.state, status.applied_txn),
            Err(error) => error.to_string(),
        };
        if let Err(error) = wait.pause().await {
            return Err(node.error(format!("{error}: {state}")).into());
        }
    }
}
