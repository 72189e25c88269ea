//! Network partitions between nodes. Clients still reach every node, so a partitioned leader
//! receives reads and must not return stale data.

use std::fmt;
use std::time::Duration;

use calamus_harness::{Result, Wait};
use released_rand::Rng;
use released_rand::seq::SliceRandom;

use super::{OUTAGE, Stage};

/// How many times a flapping connection breaks, and the time between breaks.
const FLAPS: u32 = 12;
const FLAP: Duration = Duration::from_millis(120);

/// The leader is cut off from all others.
pub(super) async fn leader(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let name = stage.cluster.name(leader).to_owned();
    let since = stage.fault(format!("{name}, the leader, is cut off"));
    stage.cluster.links().isolate(&name).await?;
    stage.wait_for_new_write().await?;
    stage.prolong_outage(OUTAGE / 2).await;
    heal(stage, since).await
}

/// Isolates a follower. Its return must not cause an election.
pub(super) async fn follower(stage: &mut Stage) -> Result<()> {
    let leadership = stage.leader_and_term().await?;
    let follower = stage.draw_other(leadership.0);
    let name = stage.cluster.name(follower).to_owned();
    let since = stage.fault(format!("{name}, a follower, is cut off"));
    stage.cluster.links().isolate(&name).await?;
    stage.wait_for_new_write().await?;
    stage.for_a_while(OUTAGE).await;
    heal(stage, since).await?;
    stage
        .check_same_leader(leadership, "a follower that was cut off came back")
        .await
}

/// The leader can receive but not send. The others must replace it.
pub(super) async fn one_way(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let name = stage.cluster.name(leader).to_owned();
    let since = stage.fault(format!("{name}, the leader, cannot send"));
    for other in stage.cluster.others(leader) {
        stage
            .cluster
            .links()
            .cut_one_way(&name, stage.cluster.name(other))
            .await?;
    }
    stage.wait_for_new_write().await?;
    stage.for_a_while(OUTAGE / 2).await;
    heal(stage, since).await
}

/// The leader can send but not receive. It commits nothing, and its heartbeats prevent an election
/// until it stops sending them.
pub(super) async fn deaf(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let name = stage.cluster.name(leader).to_owned();
    let names: Vec<String> = stage
        .cluster
        .nodes()
        .iter()
        .map(|node| node.name().to_owned())
        .collect();
    let since = stage.fault(format!("{name}, the leader, cannot receive"));
    Cut::Deaf(name).apply(stage, &names).await?;
    stage.wait_for_new_write().await?;
    stage.prolong_outage(OUTAGE / 2).await;
    heal(stage, since).await
}

/// Resets one connection repeatedly. That must not cause an election.
pub(super) async fn flap(stage: &mut Stage) -> Result<()> {
    let leadership = stage.leader_and_term().await?;
    let follower = stage.draw_other(leadership.0);
    let from = stage.cluster.name(leadership.0).to_owned();
    let to = stage.cluster.name(follower).to_owned();
    let since = stage.fault(format!(
        "connections between {from}, the leader, and {to} break every {} ms",
        FLAP.as_millis()
    ));
    for _ in 0..FLAPS {
        stage.cluster.links().proxy(&from, &to).reset().await;
        stage.cluster.links().proxy(&to, &from).reset().await;
        stage.for_a_while(FLAP).await;
    }
    stage.repair("the connections are stable again");
    stage.wait_for_recovery(since).await?;
    stage
        .check_same_leader(leadership, "one connection flapped")
        .await
}

/// Applies a random partition.
pub(super) async fn random(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let mut names: Vec<String> = stage
        .cluster
        .nodes()
        .iter()
        .map(|node| node.name().to_owned())
        .collect();
    let leader = names[leader].clone();
    names.shuffle(&mut stage.rng);
    let one = names[0].clone();
    let other = names[1].clone();
    let cut = match stage.rng.random_range(0..6) {
        0 => Cut::Alone(leader),
        1 => Cut::Alone(one),
        2 => Cut::Both(one, other),
        3 => Cut::OneWay(one, other),
        4 => Cut::Deaf(one),
        _ => Cut::All,
    };
    let since = stage.fault(cut.to_string());
    cut.apply(stage, &names).await?;
    let length = stage.rng.random_range(OUTAGE / 4..OUTAGE);
    if cut != Cut::All {
        stage.wait_for_new_write().await?;
    }
    stage.for_a_while(length).await;
    heal(stage, since).await
}

/// The shape of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Cut {
    /// Isolates this node in both directions.
    Alone(String),
    /// Separates these two nodes in both directions.
    Both(String, String),
    /// The first does not reach the second.
    OneWay(String, String),
    /// No other node reaches this one.
    Deaf(String),
    /// No node reaches another.
    All,
}

impl Cut {
    async fn apply(&self, stage: &Stage, names: &[String]) -> std::io::Result<()> {
        let links = stage.cluster.links();
        match self {
            Cut::Alone(name) => links.isolate(name).await,
            Cut::Both(one, other) => links.cut(one, other).await,
            Cut::OneWay(from, to) => links.cut_one_way(from, to).await,
            Cut::Deaf(name) => {
                for other in names.iter().filter(|other| *other != name) {
                    links.cut_one_way(other, name).await?;
                }
                Ok(())
            }
            Cut::All => {
                for name in names {
                    links.isolate(name).await?;
                }
                Ok(())
            }
        }
    }
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cut::Alone(name) => write!(f, "{name} is cut off"),
            Cut::Both(one, other) => write!(f, "{one} and {other} do not reach each other"),
            Cut::OneWay(from, to) => write!(f, "nothing from {from} to {to} arrives"),
            Cut::Deaf(name) => write!(f, "nothing to {name} arrives"),
            Cut::All => f.write_str("no node reaches another"),
        }
    }
}

async fn heal(stage: &mut Stage, since: u64) -> Result<()> {
    if let Some(is_met) = stage.cut_until {
        let wait = Wait::until("the partition has its effect");
        while !stage.cluster.statuses().await.iter().flatten().any(is_met) {
            wait.pause().await?;
        }
    }
    stage.hold().await;
    stage.repair("all nodes reach each other again");
    stage.cluster.heal().await?;
    stage.wait_for_recovery(since).await
}
