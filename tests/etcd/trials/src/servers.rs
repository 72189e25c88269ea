//! The cluster under trial: Calamus, or a real etcd.

use std::path::Path;

use anyhow::{Context, ensure};
use calamus_harness::etcd::Etcd;
use calamus_harness::{Cluster, Node, Plan, Wait, in_time};
use tonic::transport::Channel;

use crate::api::maintenance_client::MaintenanceClient;
use crate::api::{self, Answer, HashKvRequest, Request};

pub enum Servers {
    Calamus(Box<Cluster>),
    Etcd(Box<Etcd>),
}

impl Servers {
    /// Starts Calamus on disks that lose unsynced writes in a kill. Without a binary, starts the
    /// `etcd` of the PATH.
    pub async fn start(binary: Option<&Path>, nodes: usize) -> anyhow::Result<Servers> {
        Servers::start_with(binary, nodes, None).await
    }

    /// Like [`Self::start`]. Each node of Calamus gets so many `workers`, or else its default.
    pub async fn start_with(
        binary: Option<&Path>,
        nodes: usize,
        workers: Option<u16>,
    ) -> anyhow::Result<Servers> {
        let Some(binary) = binary else {
            let etcd = Etcd::start(None, nodes, Vec::new()).await?;
            return Ok(Servers::Etcd(Box::new(etcd)));
        };
        let mut flags = vec!["--etcd".to_owned()];
        flags.extend(workers.map(|workers| format!("--workers={workers}")));
        let plan = Plan {
            nodes,
            flags,
            ..Plan::new(binary, &["drill-node"])
        };
        Ok(Servers::Calamus(Box::new(Cluster::start(plan).await?)))
    }

    pub fn nodes(&self) -> &[Node] {
        match self {
            Servers::Calamus(cluster) => cluster.nodes(),
            Servers::Etcd(etcd) => &etcd.members,
        }
    }

    pub fn channels(&self) -> Vec<Channel> {
        self.nodes().iter().map(Node::channel).collect()
    }

    /// The name and version. Fails for an etcd that is not the peer's release, which the model
    /// follows.
    pub async fn identify(&self) -> anyhow::Result<String> {
        let Servers::Etcd(etcd) = self else {
            return Ok("Calamus".to_owned());
        };
        Ok(format!("etcd {}", etcd.require_peer_release().await?))
    }

    /// Waits until all nodes serve and have caught up, and returns the leader.
    pub async fn leader_of_all(&mut self) -> anyhow::Result<usize> {
        match self {
            Servers::Calamus(cluster) => {
                cluster.redundant().await?;
                Ok(cluster.leader().await?)
            }
            Servers::Etcd(etcd) => {
                etcd.redundant().await?;
                Ok(etcd.leader().await?)
            }
        }
    }

    pub fn kill(&mut self, node: usize) {
        match self {
            Servers::Calamus(cluster) => cluster.kill(node),
            Servers::Etcd(etcd) => etcd.members[node].kill(),
        }
    }

    pub fn restart(&mut self, node: usize) -> anyhow::Result<()> {
        match self {
            Servers::Calamus(cluster) => Ok(cluster.restart(node)?),
            Servers::Etcd(etcd) => Ok(etcd.restart(node)?),
        }
    }

    /// Compares the members' hashes at `revision`, then their files byte for byte. That stops
    /// Calamus.
    pub async fn compare_replicas(&mut self, revision: i64) -> anyhow::Result<()> {
        self.leader_of_all().await?;
        let mut hashes = Vec::new();
        for channel in self.channels() {
            // A linearizable read brings the member up to date.
            insist(
                std::slice::from_ref(&channel),
                &Request::Range(api::get("any")),
            )
            .await?;
            let hashed =
                in_time(MaintenanceClient::new(channel).hash_kv(HashKvRequest { revision })).await;
            let hashed = hashed.context("HashKV failed")?.into_inner();
            hashes.push((hashed.hash, hashed.compact_revision));
        }
        ensure!(
            hashes.iter().all(|hash| *hash == hashes[0]),
            "the members' hashes and compactions differ: {hashes:?}"
        );
        if let Servers::Calamus(cluster) = self {
            cluster.settle().await?;
            cluster.end().await?;
        }
        Ok(())
    }

    /// Prints the end of each node's log, if the trial has failed.
    pub fn explain<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        for node in self.nodes().iter().filter(|_| result.is_err()) {
            eprintln!("{}", node.error("the trial failed"));
        }
        result
    }
}

/// Sends a request to one node after the other until it is answered. It must be safe to repeat.
pub async fn insist(channels: &[Channel], request: &Request) -> anyhow::Result<Answer> {
    let wait = Wait::until("a node answers");
    for channel in channels.iter().cycle() {
        match api::send(channel, request).await? {
            Ok(answer) => return Ok(answer),
            Err(status) => wait
                .pause()
                .await
                .with_context(|| format!("the last error: {status}"))?,
        }
    }
    anyhow::bail!("no node to ask")
}
