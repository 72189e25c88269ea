//! The cluster that the harness forms: the members n1, n2, ... and the replicas r1, r2, ...

use std::path::Path;

use calamus_harness::serve::SERVE;
use calamus_harness::{Cluster, Error, Node, Plan, Result, Wait};
use serde_json::{Value, json};

use crate::request::{Restart, Shape};
use crate::users;

/// Creates the stopped members in a new folder within `home`.
pub fn plan(shape: &Shape, home: &Path) -> Result<Cluster> {
    if shape.nodes == 0 {
        return Err(Error::new("a cluster needs at least one node"));
    }
    let mut plan = Plan::new(&shape.program, SERVE);
    plan.nodes = shape.nodes;
    plan.environment.extend(shape.environment.clone());
    plan.within = Some(home.to_owned());
    let mut cluster = Cluster::new(plan)?;
    // They go or stay with `home`.
    cluster.keep_files();
    Ok(cluster)
}

/// Starts all nodes, waits until they serve, and describes them.
pub async fn form(cluster: &mut Cluster, shape: &Shape) -> Result<Value> {
    if shape.tls {
        cluster.secure()?;
    }
    cluster.form().await?;
    if shape.tls {
        users::add_ann(cluster).await?;
    }
    for number in 1..=shape.replicas {
        cluster.add_replica(&format!("r{number}"), 0).await?;
    }
    let nodes: Vec<Value> = cluster.nodes().iter().map(describe).collect();
    let (members, replicas) = nodes.split_at(shape.nodes);
    Ok(json!({ "folder": cluster.home(), "members": members, "replicas": replicas }))
}

fn describe(node: &Node) -> Value {
    json!({ "name": node.name(), "address": node.address() })
}

pub fn find(cluster: &Cluster, name: &str) -> Option<usize> {
    cluster.nodes().iter().position(|node| node.name() == name)
}

fn number(cluster: &Cluster, name: &str) -> Result<usize> {
    find(cluster, name).ok_or_else(|| Error::new(format!("the cluster has no node {name}")))
}

pub async fn add_standby(cluster: &mut Cluster, name: &str) -> Result<Value> {
    let leader = cluster.leader().await?;
    let standby = cluster.add_standby(name, leader).await?;
    Ok(describe(&cluster.nodes()[standby]))
}

pub fn restart(cluster: &mut Cluster, restart: Restart) -> Result<()> {
    let node = number(cluster, &restart.name)?;
    if cluster.nodes()[node].process().is_some() {
        return Err(Error::new(format!("{} runs already", restart.name)));
    }
    let lasting_flags = cluster.nodes()[node].flags.clone();
    cluster.node_mut(node).flags.extend(restart.flags);
    let started = cluster.restart(node);
    cluster.node_mut(node).flags = lasting_flags;
    started
}

pub async fn leader(cluster: &mut Cluster) -> Result<Value> {
    let leader = cluster.leader().await?;
    Ok(describe(&cluster.nodes()[leader]))
}

/// Waits until all members serve, and the node `name` has every entry that the leader then has.
pub async fn recover(cluster: &mut Cluster, name: &str) -> Result<()> {
    let node = number(cluster, name)?;
    cluster.redundant().await?;
    let wait = Wait::until(format!("{name} has caught up"));
    let target = loop {
        let leader = cluster.leader().await?;
        if let Some(index) = last_index(cluster, leader).await {
            break index;
        }
        wait.pause().await?;
    };
    while last_index(cluster, node).await < Some(target) {
        cluster.check_running()?;
        wait.pause().await?;
    }
    Ok(())
}

async fn last_index(cluster: &Cluster, node: usize) -> Option<u64> {
    let status = cluster.nodes()[node].status().await?;
    Some(status.last_log?.index)
}

/// Stops writes, shuts all nodes down, and checks and compares their files.
pub async fn finish(cluster: &mut Cluster) -> Result<()> {
    cluster.settle().await?;
    cluster.end().await?;
    Ok(())
}
