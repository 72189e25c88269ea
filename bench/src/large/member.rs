//! Times two restarts of a follower, and its replacement by an empty member. The old member's files
//! are removed first, so the new one needs no further disk space.
//!
//! Each time begins with the start of the process. It ends when the member has the newest revision
//! in its own copy, and answers a linearizable read.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_harness::{Node, Wait};
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{MemberRemoveRequest, RangeRequest};
use rustix::process::Signal;

use super::LONG_LIMIT;
use crate::calamus::connect;
use crate::etcd;
use crate::etcd_api::server::Server;
use crate::report::Figures;

/// A member that is starting may accept a connection and never answer on it.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(1);

/// `key` must exist. A single node is only restarted.
pub async fn measure(server: &mut Server, key: Bytes, figures: &mut Figures) -> Result<()> {
    let revision = server.size().await?.revision;
    let member = (server.leader().await? + 1) % server.nodes().len();
    for (signal, what) in [
        (Signal::KILL, "seconds of a restart after kill -9"),
        (Signal::TERM, "seconds of a clean restart"),
    ] {
        let mut process = server
            .node_mut(member)
            .take_process()
            .context("the member is not running")?;
        process.signal(signal)?;
        process.end(LONG_LIMIT).await?;
        server.restart(member)?;
        figures.add(
            what,
            seconds_until_current(server.node_mut(member), &key, revision).await?,
        );
    }
    if server.nodes().len() > 1 {
        let member = replace_follower(server).await?;
        let seconds = seconds_until_current(server.node_mut(member), &key, revision).await?;
        figures.add("seconds for a new member", seconds);
    }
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

async fn seconds_until_current(node: &mut Node, key: &Bytes, revision: i64) -> Result<f64> {
    let began = Instant::now();
    let wait = Wait::until("the member has caught up")
        .every_ms(20)
        .at_most(LONG_LIMIT);
    loop {
        node.check_running()?;
        let attempt = tokio::time::timeout(ATTEMPT_LIMIT, read(node, key, revision)).await;
        let Err(error) = attempt.context("no answer").flatten() else {
            return Ok(began.elapsed().as_secs_f64());
        };
        wait.pause().await.with_context(|| node.error(error))?;
    }
}

async fn read(node: &Node, key: &Bytes, revision: i64) -> Result<()> {
    let mut kv = KvClient::new(connect(node.address(), 1).await?.remove(0));
    for serializable in [true, false] {
        let request = RangeRequest {
            key: key.clone(),
            serializable,
            ..RangeRequest::default()
        };
        let response = kv.range(request).await?.into_inner();
        let reached = response
            .header
            .context("the response has no header")?
            .revision;
        ensure!(
            reached >= revision,
            "it has revision {reached} of {revision}"
        );
        ensure!(response.kvs.len() == 1, "a key is missing");
    }
    Ok(())
}
