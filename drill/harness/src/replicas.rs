//! Replicas and stand-by nodes for a [`Cluster`]. They have numbers like its other nodes. The waits
//! for voters leave them out, and the comparison at the end includes them.

use calamus_proto::v1::register_request::Change;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::sites_client::SitesClient;
use calamus_proto::v1::{DescribeSiteRequest, ListReplicasRequest, RegisterRequest, ReplicaStatus};

use crate::node::STATUS_TIMEOUT;
use crate::{Cluster, Context, Node, Result, Wait, in_time, serve};

impl Node {
    /// Whether the harness expects the node to be a replica or a stand-by.
    pub fn is_replica(&self) -> bool {
        self.is_replica
    }

    /// Tells the harness that the node has changed its role.
    pub fn set_replica(&mut self, is_replica: bool) {
        self.is_replica = is_replica;
    }

    /// The node's position in the tree of replicas, or `None` if it does not respond.
    pub async fn replica_status(&self) -> Option<ReplicaStatus> {
        self.process()?;
        let mut client = ReplicasClient::new(self.channel_of_default());
        let call = client.list(ListReplicasRequest::default());
        let response = tokio::time::timeout(STATUS_TIMEOUT, call).await;
        response.ok()?.ok()?.into_inner().node
    }

    /// How far a stand-by is in the named database with this id. `None` if it has no copy, or does
    /// not respond.
    pub async fn standby_copy(&self, id: &str) -> Option<ReplicaStatus> {
        let mut client = SitesClient::new(self.channel_of_default());
        let call = client.describe(DescribeSiteRequest::default());
        let response = tokio::time::timeout(STATUS_TIMEOUT, call).await;
        let mut databases = response.ok()?.ok()?.into_inner().databases.into_iter();
        databases.find(|database| database.id == id)?.copy
    }
}

/// # Errors
/// These methods fail if a node does not start or has exited by itself, or after waiting for
/// [`LIMIT`](crate::LIMIT).
impl Cluster {
    /// Starts a replica of the node `source`, waits until it is current, and returns its number.
    pub async fn add_replica(&mut self, name: &str, source: usize) -> Result<usize> {
        let mut node = Node::new(self.home(), name)?;
        node.set_replica(true);
        node.has_one_database = true;
        if let Some(database) = self.database() {
            node.flags.push(format!("--replica-database={database}"));
            self.allow_replica(name).await?;
        }
        let node = self.adopt(node)?;
        self.follow(node, source, &[]).await?;
        Ok(node)
    }

    /// A named database with access control feeds only the replicas that it has allowed.
    async fn allow_replica(&mut self, name: &str) -> Result<()> {
        if !self.dialer.is_secure() {
            return Ok(());
        }
        let mut request = RegisterRequest::default();
        request.change = Some(Change::Allow(name.to_owned()));
        let leader = self.leader().await?;
        let mut client = ReplicasClient::new(self.nodes()[leader].channel());
        let allowed = in_time(client.register(request)).await;
        allowed.context(format!("cannot allow the replica {name}"))?;
        // The replica's source decides by its own state.
        self.equal_states().await?;
        Ok(())
    }

    /// As [`Cluster::add_replica`], for a stand-by.
    pub async fn add_standby(&mut self, name: &str, source: usize) -> Result<usize> {
        let node = Node::new(self.home(), name)?;
        // It is adopted as a member, because it needs a member's certificate.
        let node = self.adopt(node)?;
        self.node_mut(node).set_replica(true);
        self.follow(node, source, &["--standby"]).await?;
        Ok(node)
    }

    async fn follow(&mut self, node: usize, source: usize, flags: &[&str]) -> Result<()> {
        let address = |node: usize| self.nodes()[node].address();
        let identity =
            serve::first_start_of_replica(self.name(node), address(node), address(source));
        let mut command = self.command(node);
        command.args(identity).args(flags);
        self.node_mut(node).start(command)?;
        self.replica_until(node, "is current", |status| status.is_current)
            .await
    }

    /// The numbers of the replicas and the stand-by nodes.
    pub fn replicas(&self) -> Vec<usize> {
        let nodes = self.nodes();
        (0..nodes.len())
            .filter(|&node| nodes[node].belongs() && nodes[node].is_replica)
            .collect()
    }

    /// Whether a node is a stand-by, and a named database is in use. It then passes all calls on.
    pub(crate) fn has_standby_copy(&self, node: &Node) -> bool {
        self.database_id.is_some() && node.is_replica && !node.has_one_database
    }

    /// How far a replica or a stand-by is in the database in use.
    pub(crate) async fn progress_of(&self, node: &Node) -> Option<ReplicaStatus> {
        match &self.database_id {
            Some(id) if self.has_standby_copy(node) => node.standby_copy(id).await,
            _ => node.replica_status().await,
        }
    }

    /// Waits until a replica is current, and has applied a transaction of the database in use.
    pub async fn replica_applies(&mut self, node: usize, timeline: u64, txn_id: u64) -> Result<()> {
        let wait = Wait::until(format!("{} has caught up", self.name(node)));
        let has_it = |status: ReplicaStatus| {
            status.is_current && status.timeline == timeline && status.applied_txn >= txn_id
        };
        loop {
            self.check_running()?;
            let replica = &self.nodes()[node];
            if self.progress_of(replica).await.is_some_and(has_it) {
                return Ok(());
            }
            wait.pause().await.map_err(|error| replica.error(error))?;
        }
    }

    /// Waits until a replica's status meets a condition, which `what` describes.
    pub async fn replica_until(
        &mut self,
        node: usize,
        what: &str,
        is_met: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<()> {
        let wait = Wait::until(format!("{} {what}", self.name(node)));
        loop {
            self.check_running()?;
            let replica = &self.nodes()[node];
            let status = replica.replica_status().await;
            if status.as_ref().is_some_and(&is_met) {
                return Ok(());
            }
            wait.pause().await.map_err(|error| replica.error(error))?;
        }
    }
}
