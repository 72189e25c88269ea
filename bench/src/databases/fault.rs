//! The ways to lose a node, and to get it back.

use std::time::Duration;

use anyhow::Result;
use calamus_harness::{Cluster, caught_up};
use calamus_proto::v1::NodeStatus;
use tokio::time::sleep;

use super::nodes::Nodes;

/// A node that returns within a second counts as slow. Its peers would then wait longer for it in
/// the next rounds.
const LEAST_ABSENCE: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy)]
pub enum Fault {
    Kill,
    Freeze,
    /// It needs proxies between the nodes.
    CutOff,
}

impl Fault {
    /// What the victim is.
    pub fn participle(self) -> &'static str {
        match self {
            Fault::Kill => "killed",
            Fault::Freeze => "frozen",
            Fault::CutOff => "cut off",
        }
    }

    pub async fn begin(self, cluster: &mut Cluster, victim: usize) -> Result<()> {
        match self {
            Fault::Kill => cluster.kill(victim),
            Fault::Freeze => cluster.nodes()[victim].freeze().await?,
            Fault::CutOff => cluster.links().isolate(cluster.name(victim)).await?,
        }
        Ok(())
    }

    /// Returns once the victim has caught up, in `default` and in `databases`.
    pub async fn end(self, nodes: &mut Nodes, victim: usize, databases: &[String]) -> Result<()> {
        sleep(LEAST_ABSENCE).await;
        match self {
            Fault::Kill => nodes.cluster.restart(victim)?,
            Fault::Freeze => nodes.cluster.nodes()[victim].thaw()?,
            Fault::CutOff => nodes.cluster.heal().await?,
        }
        nodes.cluster.redundant().await?;
        nodes
            .wait_for_copies(databases, "have caught up", have_caught_up)
            .await
    }
}

fn have_caught_up(copies: &[NodeStatus]) -> bool {
    let applied = |copy: &NodeStatus| copy.applied.map_or(0, |position| position.index);
    caught_up(copies.iter().map(applied))
}
