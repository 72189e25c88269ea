//! The script of the calm scenarios.

use std::time::Duration;

use calamus_harness::{DiskFault, Result};

use super::Stage;
use super::calm::{Calm, Condition, SLOW_SYNC_MS, far_link};

/// The verdict allows one election in this time.
const ONE_ELECTION_IN: Duration = Duration::from_secs(600);

/// Runs the cluster under `condition`, and judges the number of elections.
pub(super) async fn endure(stage: &mut Stage, condition: Condition) -> Result<()> {
    let time = stage.calm_time;
    let (_, term_before) = stage.leader_and_term().await?;
    let since_us = if condition == Condition::Idle {
        // It is no fault, because the pause of the clients would count as a gap.
        stage.note(condition.to_string())
    } else {
        stage.fault(condition.to_string())
    };

    switch(stage, condition, true).await?;
    let measured = Calm::measure(condition, time, stage.cluster.nodes(), &stage.timeline).await;
    switch(stage, condition, false).await?;
    let mut calm = measured?;

    if condition == Condition::Idle {
        stage.note("the clients resume");
        stage.wait_for_new_write().await?;
    } else {
        stage.repair("all is normal again");
        stage.wait_for_recovery(since_us).await?;
    }
    let (_, term_after) = stage.leader_and_term().await?;
    calm.elections = term_after - term_before;

    let allowed = time.as_secs().div_ceil(ONE_ELECTION_IN.as_secs()).max(1);
    if calm.elections > allowed {
        let elections = calm.elections;
        stage.finding(format!("{elections} elections, although no node failed"));
    }
    stage.remark(calm.to_string());
    stage.calm = Some(calm);
    Ok(())
}

/// Turns a condition on or off.
async fn switch(stage: &Stage, condition: Condition, on: bool) -> Result<()> {
    match condition {
        Condition::BusyMachine => {}
        Condition::SlowSyncs => {
            let fault = DiskFault {
                sync_delay_ms: if on { SLOW_SYNC_MS } else { 0 },
                ..DiskFault::default()
            };
            for node in stage.cluster.nodes() {
                node.set_disk(fault)?;
            }
        }
        Condition::FarNodes if on => stage.cluster.links().set_all(far_link()).await?,
        Condition::FarNodes => stage.cluster.heal().await?,
        Condition::Idle if on => {
            stage.pause.set(true);
            stage.poller.set(std::iter::empty());
        }
        Condition::Idle => {
            stage.pause.set(false);
            stage.watch_nodes();
        }
    }
    Ok(())
}
