//! Killed and frozen processes.

use calamus_harness::Result;

use super::{OUTAGE, Stage};

/// Kills the leader, and restarts it once a new leader acknowledges writes.
pub(super) async fn leader(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    kill_one(stage, leader, "the leader").await
}

/// Kills and restarts a follower.
pub(super) async fn follower(stage: &mut Stage) -> Result<()> {
    let follower = stage.draw_follower().await?;
    kill_one(stage, follower, "a follower").await
}

async fn kill_one(stage: &mut Stage, node: usize, what: &str) -> Result<()> {
    let since = stage.fault(format!("kill -9 {}, {what}", stage.cluster.name(node)));
    stage.cluster.kill(node);
    stage.wait_for_write(since).await?;
    stage.hold().await;
    stage.restart(node)?;
    stage.wait_for_recovery(since).await
}

/// Kills all nodes at once and restarts them.
pub(super) async fn all(stage: &mut Stage) -> Result<()> {
    let since = stage.fault("kill -9 of all nodes");
    stage.cluster.kill_all().await?;
    stage.hold().await;
    stage.repair("all nodes restart");
    for node in 0..stage.cluster.nodes().len() {
        stage.cluster.restart(node)?;
    }
    stage.wait_for_recovery(since).await
}

/// Freezes the leader for a while, as a debugger or heavy swapping would.
pub(super) async fn freeze_leader(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let since = stage.fault(format!(
        "{}, the leader, is frozen",
        stage.cluster.name(leader)
    ));
    stage.cluster.nodes()[leader].freeze().await?;
    let resumed = stage.wait_for_new_write().await;
    if resumed.is_ok() {
        stage.prolong_outage(OUTAGE).await;
        stage.hold().await;
    }
    stage.repair(format!("{} resumes", stage.cluster.name(leader)));
    stage.cluster.nodes()[leader].thaw()?;
    resumed?;
    stage.wait_for_recovery(since).await
}
