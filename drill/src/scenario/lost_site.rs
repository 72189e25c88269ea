//! Kills all members, promotes the stand-by site, and brings the old site back as stand-by nodes.
//!
//! A forced promotion loses the writes that no stand-by has, and no history with such a loss is
//! linearizable. So the load pauses while the stand-by nodes fall behind, and its checks stay as
//! strict as ever. The script makes the writes of that time itself. Each of them must end in the
//! cluster, or in the export of an old member.

use std::collections::BTreeSet;

use bytes::Bytes;
use calamus_client::site::Site;
use calamus_client::{Client, Txn};
use calamus_harness::{Cluster, Context, LIMIT, Node, Result, Wait, in_time};
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::replica_status::Kind;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::sites_client::SitesClient;
use calamus_proto::v1::{Consistency, ExportLostOfRequest, ExportLostRequest, StatusRequest};
use calamus_proto::{DEFAULT_DATABASE, STANDBYS_METADATA};
use rustix::process::Signal;
use serde_json::Value;
use tonic::Status;
use tonic::transport::Channel;

use super::Stage;
use super::stage::CLIENTS;
use crate::load;

const STANDBYS: [&str; 3] = ["s1", "s2", "s3"];
/// The tree of the script's own writes.
const TREE: &str = "drill-site";
const WRITES_PER_STEP: usize = 10;

/// Keys, each with its value.
type Writes = BTreeSet<(Bytes, Bytes)>;

pub(super) async fn add_site(cluster: &mut Cluster) -> Result<()> {
    for name in STANDBYS {
        cluster.add_standby(name, 0).await?;
    }
    Ok(())
}

/// The sites change places in each round.
pub(super) async fn script(stage: &mut Stage) -> Result<()> {
    let new_site = stage.cluster.replicas();
    let all = 0..stage.cluster.nodes().len();
    let old_site: Vec<usize> = all.filter(|node| !new_site.contains(node)).collect();
    let mut acknowledged = Writes::new();
    stage.client = client_of_members(&stage.cluster).await?;

    pause_load(stage).await?;
    fall_behind(stage, &new_site, &mut acknowledged).await?;
    let since = stage.fault("kill -9 of all members");
    stage.cluster.kill_all().await?;
    stage.pause.set(false);
    for &node in &new_site {
        stage.cluster.restart(node)?;
    }
    stage.hold().await;

    promote(stage, &new_site).await?;
    write(stage, &mut acknowledged).await?;
    stage.wait_for_new_write().await?;
    stage.hold().await;

    bring_back(stage, &old_site).await?;
    stage.wait_for_recovery(since).await?;
    account_for(stage, &acknowledged, &old_site).await
}

/// Connects a client that is given only the members, and must learn of the other site from them.
async fn client_of_members(cluster: &Cluster) -> Result<Client> {
    let wait = Wait::until("the members name the stand-by nodes");
    let mut addresses = Vec::new();
    for member in cluster.members() {
        while !names_standbys(cluster, member).await {
            wait.pause().await?;
        }
        addresses.push(member.address());
    }
    let credentials = cluster.credentials();
    let options = load::client_options(&credentials);
    let client = Client::connect_as(addresses, options, credentials).await;
    client.context("cannot connect to the members")
}

async fn names_standbys(cluster: &Cluster, member: &Node) -> bool {
    let mut client = ClusterClient::new(member.channel());
    let Ok(response) = in_time(client.status(StatusRequest::default())).await else {
        return false;
    };
    let list = response.metadata().get(STANDBYS_METADATA);
    let list = list.and_then(|list| list.to_str().ok()).unwrap_or_default();
    let named: Vec<&str> = list.split(',').collect();
    let is_named = |node: usize| named.contains(&cluster.nodes()[node].address());
    cluster.replicas().into_iter().all(is_named)
}

/// Returns when no client of the load has a call in flight.
async fn pause_load(stage: &Stage) -> Result<()> {
    stage.pause.set(true);
    let wait = Wait::until("every client has finished its call");
    while stage.pause.waiting() < 2 * CLIENTS {
        wait.pause().await?;
    }
    Ok(())
}

/// Stops the stand-by nodes in turn, so that their logs differ and all lack the last writes.
async fn fall_behind(stage: &mut Stage, site: &[usize], acknowledged: &mut Writes) -> Result<()> {
    stage.wait_for_replicas().await?;
    for &node in site {
        stage.note(format!("{} stops following", stage.cluster.name(node)));
        stage.cluster.terminate(node, Signal::TERM).await?;
        write(stage, acknowledged).await?;
    }
    Ok(())
}

async fn write(stage: &Stage, acknowledged: &mut Writes) -> Result<()> {
    for _ in 0..WRITES_PER_STEP {
        let key = Bytes::from(format!("{}/{}", stage.round, acknowledged.len()));
        let value = Bytes::from(stage.timeline.now_us().to_string());
        let txn = Txn::new().put(TREE, key.clone(), value.clone());
        let committed = stage.client.txn(txn.idempotent()).await;
        committed.context("the client cannot write")?;
        acknowledged.insert((key, value));
    }
    Ok(())
}

async fn promote(stage: &mut Stage, nodes: &[usize]) -> Result<()> {
    let mut addresses = Vec::new();
    for &node in nodes {
        stage
            .cluster
            .replica_until(node, "responds", |_| true)
            .await?;
        addresses.push(stage.cluster.nodes()[node].address().to_owned());
    }
    stage.repair("the stand-by site is promoted");
    let credentials = stage.cluster.credentials().for_database(DEFAULT_DATABASE);
    let site = Site::new(addresses, credentials, LIMIT);
    let plan = site.plan_promotion().await;
    let plan = plan.context("cannot plan the promotion")?;
    let promoted = site.promote(&plan, &|_| ()).await;
    promoted.context("cannot promote the stand-by site")?;
    for node in 0..stage.cluster.nodes().len() {
        let is_old = !nodes.contains(&node);
        stage.cluster.node_mut(node).set_replica(is_old);
    }
    Ok(())
}

/// Restarts the old members as they were. They must become stand-by nodes by themselves.
async fn bring_back(stage: &mut Stage, site: &[usize]) -> Result<()> {
    // Until they are fenced, they may serve a client that has not reached the new site yet.
    pause_load(stage).await?;
    stage.pause.set(false);
    for &node in site {
        stage.restart(node)?;
    }
    for &node in site {
        stage
            .cluster
            .replica_until(node, "follows as a stand-by", |status| {
                status.kind() == Kind::Standby && status.is_current
            })
            .await?;
    }
    stage.wait_for_replicas().await
}

/// Checks that each acknowledged write is either in the cluster or in an export.
async fn account_for(stage: &mut Stage, acknowledged: &Writes, old_site: &[usize]) -> Result<()> {
    let kept = kept_writes(&mut stage.cluster).await?;
    let mut exported = Writes::new();
    for &node in old_site {
        let node = &stage.cluster.nodes()[node];
        // No user of `default` may read the lines of a named database.
        let channel = match stage.cluster.database() {
            Some(_) => stage.cluster.channel_as_node(node)?,
            None => node.channel(),
        };
        let lines = export(channel, stage.cluster.database_id()).await;
        let lines = lines.map_err(|error| node.error(error))?;
        exported.extend(writes_in(&lines)?);
    }
    match count_lost(acknowledged, &kept, &exported) {
        Ok(lost) => stage.remark(format!(
            "the promotion lost {lost} of the script's {} writes; the old members export them all",
            acknowledged.len()
        )),
        Err(finding) => stage.finding(finding),
    }
    Ok(())
}

/// Counts the acknowledged writes that are only in the exports, or says what is wrong.
fn count_lost(acknowledged: &Writes, kept: &Writes, exported: &Writes) -> Result<usize, String> {
    let lost = acknowledged - kept;
    if let Some((key, _)) = lost.difference(exported).next() {
        return Err(format!(
            "the acknowledged key {key:?} is neither in the cluster nor in an export"
        ));
    }
    if lost.is_empty() {
        return Err("the promotion lost nothing, so the exports prove nothing".to_owned());
    }
    Ok(lost.len())
}

async fn kept_writes(cluster: &mut Cluster) -> Result<Writes> {
    let leader = cluster.leader().await?;
    let scan = cluster.nodes()[leader].scan(TREE, Consistency::Linearizable);
    let entries = scan.await.context("cannot read the script's writes")?;
    Ok(entries
        .into_iter()
        .map(|entry| (entry.key, entry.value))
        .collect())
}

async fn export(channel: Channel, database_id: Option<&str>) -> Result<Vec<u8>, Status> {
    let response = if let Some(id) = database_id {
        let mut request = ExportLostOfRequest::default();
        request.id = id.to_owned();
        in_time(SitesClient::new(channel).export_lost_of(request)).await?
    } else {
        in_time(ReplicasClient::new(channel).export_lost(ExportLostRequest::default())).await?
    };
    let mut chunks = response.into_inner();
    let mut lines = Vec::new();
    while let Some(chunk) = in_time(chunks.message()).await? {
        lines.extend_from_slice(&chunk.text);
    }
    Ok(lines)
}

/// The script's writes among the lines of an export.
fn writes_in(lines: &[u8]) -> Result<Writes> {
    let bytes = |text: &Value| Bytes::from(text.as_str().unwrap_or_default().to_owned());
    let mut writes = Writes::new();
    for change in serde_json::Deserializer::from_slice(lines).into_iter::<Value>() {
        let change = change.context("an export is malformed")?;
        if change["tree"] == TREE && change["op"] == "put" {
            writes.insert((bytes(&change["key"]), bytes(&change["value"])));
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_must_be_exported_with_its_value() {
        let one =
            |key: &'static str, value: &'static str| Writes::from([(key.into(), value.into())]);
        let kept = one("a", "1");
        let all = &kept | &one("b", "2");
        assert_eq!(count_lost(&all, &kept, &one("b", "2")), Ok(1));
        assert!(count_lost(&all, &kept, &one("b", "3")).is_err());
        assert!(count_lost(&all, &kept, &Writes::new()).is_err());
        assert!(count_lost(&all, &all, &Writes::new()).is_err());
    }
}
