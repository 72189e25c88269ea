//! Kills a node that feeds replicas. Its children must follow another parent while it is down.

use std::collections::BTreeMap;

use calamus_harness::{Cluster, Result, Wait};

use super::Stage;

/// Starts a tree of three levels, so that a replica has both children and a grandchild.
pub(super) async fn add_replicas(cluster: &mut Cluster) -> Result<()> {
    let top = cluster.add_replica("r1", 0).await?;
    let middle = cluster.add_replica("r2", top).await?;
    cluster.add_replica("r3", top).await?;
    cluster.add_replica("r4", middle).await?;
    Ok(())
}

pub(super) async fn script(stage: &mut Stage) -> Result<()> {
    let (parent, children) = choose_parent(stage).await?;
    let name = stage.cluster.name(parent).to_owned();
    let names: Vec<_> = children
        .iter()
        .map(|&child| stage.cluster.name(child))
        .collect();
    let names = names.join(", ");
    let since = stage.fault(format!("kill -9 {name}, which feeds {names}"));
    stage.cluster.kill(parent);

    let dead = stage.cluster.nodes()[parent].address().to_owned();
    for child in children {
        stage
            .cluster
            .replica_until(child, "follows another parent", |status| {
                !status.parent.is_empty() && status.parent != dead
            })
            .await?;
    }
    stage.wait_for_replicas().await?;
    let mended = stage.note("all other replicas have a new write");
    let took_ms = (mended - since) / 1000;
    stage.remark(format!(
        "{names} followed another parent within {took_ms} ms of the loss of {name}"
    ));

    stage.hold().await;
    stage.restart(parent)?;
    stage.wait_for_replicas().await?;
    stage.wait_for_recovery(since).await
}

/// Returns the node with the most children, and these. Odd rounds prefer a replica, and even rounds
/// a member.
async fn choose_parent(stage: &Stage) -> Result<(usize, Vec<usize>)> {
    let wants_replica = stage.round % 2 == 1;
    let rank = |(parent, children): &(usize, Vec<usize>)| {
        let is_replica = stage.cluster.nodes()[*parent].is_replica();
        (is_replica == wants_replica, children.len())
    };
    let wait = Wait::until("a replica has a parent");
    loop {
        let families = children_by_parent(&stage.cluster).await;
        if let Some(family) = families.into_iter().max_by_key(rank) {
            return Ok(family);
        }
        wait.pause().await?;
    }
}

async fn children_by_parent(cluster: &Cluster) -> BTreeMap<usize, Vec<usize>> {
    let nodes = cluster.nodes();
    let mut families: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for child in cluster.replicas() {
        let status = nodes[child].replica_status().await.unwrap_or_default();
        if let Some(parent) = nodes
            .iter()
            .position(|node| node.address() == status.parent)
        {
            families.entry(parent).or_default().push(child);
        }
    }
    families
}
