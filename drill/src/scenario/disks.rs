//! Disks that are slow, hang, or are full.

use std::time::Duration;

use calamus_harness::{DiskFault, Node, Result, Wait};

use super::Stage;

/// How much longer a sync of the slow disk takes, in milliseconds.
const SLOW_MS: u64 = 80;
/// How long the disk is slow.
const SLOW: Duration = Duration::from_secs(2);
/// How long syncs keep hanging after another node leads. It is too short for the watchdog to stop
/// the node.
const HANGS: Duration = Duration::from_millis(1_500);
/// How long the full disk stays full.
const FULL: Duration = Duration::from_secs(2);
/// How often the drill takes the space that the node has freed.
const REFILL: Duration = Duration::from_millis(250);

/// Slows the leader's disk down. Writes must continue, under any leader.
pub(super) async fn slow(stage: &mut Stage) -> Result<()> {
    let fault = DiskFault {
        sync_delay_ms: SLOW_MS,
        ..DiskFault::default()
    };
    let (node, since) = break_leader(
        stage,
        fault,
        format!("every sync takes {SLOW_MS} ms longer"),
    )
    .await?;
    stage.for_a_while(SLOW).await;
    stage.wait_for_new_write().await?;
    stage.hold().await;
    repair(stage, node, since).await
}

/// Blocks the leader's syncs. Another node must take over.
pub(super) async fn hung(stage: &mut Stage) -> Result<()> {
    let fault = DiskFault {
        hang_syncs: true,
        ..DiskFault::default()
    };
    let (node, since) = break_leader(stage, fault, "syncs do not return".to_owned()).await?;
    stage.another_leads(node).await?;
    stage.wait_for_new_write().await?;
    stage.for_a_while(HANGS).await;
    stage.hold().await;
    repair(stage, node, since).await
}

/// Fills the leader's disk. The remaining quorum must continue.
pub(super) async fn full(stage: &mut Stage) -> Result<()> {
    let fault = DiskFault {
        space_limit: Some(0),
        ..DiskFault::default()
    };
    let (node, since) = break_leader(stage, fault, "there is no space".to_owned()).await?;
    let leader = &stage.cluster.nodes()[node];
    tokio::select! {
        result = wait_during_shortage(stage, leader) => result?,
        result = keep_full(leader) => result?,
    }
    repair(stage, node, since).await
}

/// Takes the space that the node frees, as a program that fills its disk would. The node would
/// otherwise shrink its own files, and continue as it does on a small disk.
async fn keep_full(node: &Node) -> Result<()> {
    // A node applies only a limit that differs from the last one.
    let mut bytes = 0;
    loop {
        tokio::time::sleep(REFILL).await;
        bytes += 1;
        node.set_disk(DiskFault {
            space_limit: Some(bytes),
            ..DiskFault::default()
        })?;
    }
}

/// Returns once the node has lacked space for a while, and a write has committed meanwhile.
async fn wait_during_shortage(stage: &Stage, node: &Node) -> Result<()> {
    let wait = Wait::until("the node reports that it lacks space");
    loop {
        match node.status_of_default().await {
            Some(status) if status.space_level != "normal" => break,
            _ => wait.pause().await?,
        }
    }
    stage.for_a_while(FULL).await;
    stage.wait_for_new_write().await?;
    stage.hold().await;
    Ok(())
}

async fn break_leader(stage: &mut Stage, fault: DiskFault, what: String) -> Result<(usize, u64)> {
    let leader = stage.cluster.leader().await?;
    let since = stage.fault(format!(
        "on the disk of {}, the leader, {what}",
        stage.cluster.name(leader)
    ));
    stage.cluster.nodes()[leader].set_disk(fault)?;
    Ok((leader, since))
}

async fn repair(stage: &mut Stage, node: usize, since: u64) -> Result<()> {
    stage.repair(format!(
        "the disk of {} works again",
        stage.cluster.name(node)
    ));
    stage.cluster.nodes()[node].set_disk(DiskFault::default())?;
    stage.wait_for_recovery(since).await
}
