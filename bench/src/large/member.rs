//! Times two restarts of a follower, and its replacement by an empty member. The old member's files
//! are removed first, so the new one needs no further disk space.
//!
//! Each time begins with the start of the process. It ends when the member has the newest revision
//! in its own copy, and answers a linearizable read.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_client::Credentials;
use calamus_harness::{Node, Wait};
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{MemberRemoveRequest, RangeRequest};
use rustix::process::Signal;

use super::LONG_LIMIT;
use crate::calamus::connect_as;
use crate::etcd;
use crate::etcd_api::server::Server;
use crate::report::Figures;

/// A member that is starting may accept a connection and never answer on it.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(1);

/// What a member must be able to read.
pub struct Goal {
    credentials: Credentials,
    key: Bytes,
    revision: i64,
}

/// `key` must exist. A single node is only restarted.
pub async fn measure(server: &mut Server, key: Bytes, figures: &mut Figures) -> Result<()> {
    let member = (server.leader().await? + 1) % server.nodes().len();
    for (signal, what) in [
        (Signal::KILL, "seconds of a restart after kill -9"),
        (Signal::TERM, "seconds of a clean restart"),
    ] {
        figures.add(what, restart(server, member, signal, &key).await?);
    }
    if server.nodes().len() > 1 {
        let goal = Goal::newest(server, &key).await?;
        let member = replace_follower(server).await?;
        let seconds = goal.seconds_for_voter(server.node_mut(member)).await?;
        figures.add("seconds for a new member", seconds);
    }
    Ok(())
}

/// Stops a member by `signal`, and returns the seconds of its next start. `key` must exist.
pub async fn restart(
    server: &mut Server,
    member: usize,
    signal: Signal,
    key: &Bytes,
) -> Result<f64> {
    let goal = Goal::newest(server, key).await?;
    stop(server.node_mut(member), signal).await?;
    server.restart(member)?;
    goal.seconds_for_voter(server.node_mut(member)).await
}

/// Sends a signal, and waits until the process has ended.
pub async fn stop(node: &mut Node, signal: Signal) -> Result<()> {
    let mut process = node.take_process().context("the member is not running")?;
    process.signal(signal)?;
    process.end(LONG_LIMIT).await?;
    Ok(())
}

/// Returns the number of the new member, whose process has just started.
async fn replace_follower(server: &mut Server) -> Result<usize> {
    let leader = server.leader().await?;
    let member = (leader + 1) % server.nodes().len();
    let status = etcd::status(&server.nodes()[member].channel()).await?;
    let id = status.header.context("the status has no header")?.member_id;
    match server {
        Server::Calamus(cluster) => {
            cluster.redundant().await?;
            let mut members = ClusterClient::new(cluster.nodes()[leader].channel());
            members.member_remove(MemberRemoveRequest { id }).await?;
            cluster.wipe(member)?;
            cluster.rejoin(member, leader)?;
        }
        Server::Etcd(etcd) => etcd.replace(member, id).await?,
    }
    Ok(member)
}

impl Goal {
    /// The present revision. `key` must exist.
    pub async fn newest(server: &Server, key: &Bytes) -> Result<Goal> {
        Ok(Goal {
            credentials: server.credentials(),
            key: key.clone(),
            revision: server.size().await?.revision,
        })
    }

    /// Waits until the member has the revision in its own copy, and answers a linearizable read.
    pub async fn seconds_for_voter(&self, node: &mut Node) -> Result<f64> {
        self.seconds_for(node, &[true, false]).await
    }

    /// Waits only for the member's own copy, because a learner of etcd serves no other reads.
    pub async fn seconds_for_learner(&self, node: &mut Node) -> Result<f64> {
        self.seconds_for(node, &[true]).await
    }

    /// `serializable` has an item for each read.
    async fn seconds_for(&self, node: &mut Node, serializable: &[bool]) -> Result<f64> {
        let began = Instant::now();
        let wait = Wait::until("the member has caught up")
            .every_ms(20)
            .at_most(LONG_LIMIT);
        loop {
            node.check_running()?;
            let attempt = tokio::time::timeout(ATTEMPT_LIMIT, self.read(node, serializable)).await;
            let Err(error) = attempt.context("no answer").flatten() else {
                return Ok(began.elapsed().as_secs_f64());
            };
            wait.pause().await.with_context(|| node.error(error))?;
        }
    }

    async fn read(&self, node: &Node, serializable: &[bool]) -> Result<()> {
        let mut channels = connect_as(&self.credentials, node.address(), 1).await?;
        let mut kv = KvClient::new(channels.remove(0));
        for &serializable in serializable {
            let request = RangeRequest {
                key: self.key.clone(),
                serializable,
                ..RangeRequest::default()
            };
            let response = kv.range(request).await?.into_inner();
            let header = response.header.context("the response has no header")?;
            ensure!(
                header.revision >= self.revision,
                "it has revision {} of {}",
                header.revision,
                self.revision
            );
            ensure!(response.kvs.len() == 1, "a key is missing");
        }
        Ok(())
    }
}
