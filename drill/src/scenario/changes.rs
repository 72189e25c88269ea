//! Operator actions: restarts, leadership transfers, and adding and removing nodes.

use std::time::Duration;

use calamus_client::TxnError;
use calamus_harness::{Context, Result, Wait};
use rustix::process::Signal;

use super::Stage;

/// The data that the `seed` scenario writes. It exceeds two journal segments, because only whole
/// segments are purged.
const FILLING_BYTES: usize = 160 << 20;

/// Wipes a follower. It rejoins under its old name with a new Raft id.
pub(super) async fn lost_directory(stage: &mut Stage) -> Result<()> {
    let node = stage.draw_follower().await?;
    wipe_and_rejoin(stage, node).await
}

async fn wipe_and_rejoin(stage: &mut Stage, node: usize) -> Result<()> {
    let since = stage.fault(format!(
        "kill -9 {}, and its directory is removed",
        stage.cluster.name(node)
    ));
    stage.cluster.wipe(node)?;
    stage.wait_for_write(since).await?;
    stage.repair(format!(
        "{} joins with an empty directory",
        stage.cluster.name(node)
    ));
    let host = stage.cluster.leader().await?;
    stage.cluster.rejoin(node, host)?;
    stage.wait_for_recovery(since).await
}

/// Shuts down and restarts each node in turn. A leader first transfers its leadership.
pub(super) async fn rolling_restart(stage: &mut Stage) -> Result<()> {
    for node in 0..stage.cluster.nodes().len() {
        let since = stage.fault(format!("{} shuts down (SIGTERM)", stage.cluster.name(node)));
        stage.cluster.terminate(node, Signal::TERM).await?;
        stage.restart(node)?;
        stage.wait_for_recovery(since).await?;
    }
    Ok(())
}

/// Transfers leadership to the most up-to-date voter.
pub(super) async fn transfer(stage: &mut Stage) -> Result<()> {
    let leader = stage.cluster.leader().await?;
    let since = stage.fault(format!(
        "{} hands leadership over",
        stage.cluster.name(leader)
    ));
    let to = stage
        .client
        .cluster()
        .transfer("")
        .await
        .context("cannot transfer leadership")?;
    stage.note(format!("{to} leads"));
    stage.wait_for_recovery(since).await
}

/// Kills a follower permanently and replaces it with a new node.
pub(super) async fn replace(stage: &mut Stage) -> Result<()> {
    let old = stage.draw_follower().await?;
    let old_name = stage.cluster.name(old).to_owned();
    let since = stage.fault(format!("kill -9 {old_name}, permanently"));
    stage.cluster.kill(old);
    stage.wait_for_write(since).await?;
    let host = stage.cluster.leader().await?;
    let new = stage.cluster.grow(host)?;
    stage.watch_nodes();
    stage.repair(format!("{} joins", stage.cluster.name(new)));
    stage.cluster.joined(new).await?;
    let admin = stage.admin.cluster();
    after_draining(|| admin.remove(&old_name, ""))
        .await
        .context(format!("cannot remove {old_name}"))?;
    stage.cluster.forget(old)?;
    stage.watch_nodes();
    stage.note(format!("{old_name} is removed"));
    stage.wait_for_recovery(since).await
}

/// Repeats a request while the databases of the leaving node move. A timeout returns the last refusal.
pub(super) async fn after_draining<T, F: Future<Output = Result<T, TxnError>>>(
    ask: impl Fn() -> F,
) -> Result<T, TxnError> {
    let wait = Wait::until("the databases have moved").every_ms(100);
    loop {
        let answer = ask().await;
        let is_draining = matches!(&answer, Err(error) if error.failure().reason == "draining");
        if !is_draining || wait.pause().await.is_err() {
            return answer;
        }
    }
}

/// Writes more than the journal retains, then wipes a follower, so that it must be seeded.
pub(super) async fn seed(stage: &mut Stage) -> Result<()> {
    fill(stage, FILLING_BYTES).await?;
    let node = stage.draw_follower().await?;
    wipe_and_rejoin(stage, node).await?;
    let status = stage.cluster.nodes()[node].status().await;
    match status.map(|status| status.seedings_begun) {
        Some(begun) if begun > 0 => stage.remark(format!(
            "{begun} seeding filled {}",
            stage.cluster.name(node)
        )),
        _ => stage.finding(format!(
            "{} was not seeded, so the scenario proves nothing",
            stage.cluster.name(node)
        )),
    }
    Ok(())
}

/// Writes `bytes` of random values, in transactions of 2 MiB.
pub(super) async fn fill(stage: &mut Stage, bytes: usize) -> Result<()> {
    use released_rand::RngCore;
    const VALUE_BYTES: usize = 256 << 10;
    const PER_TXN: usize = 8;
    stage.note(format!("writing {} MiB", bytes >> 20));
    let mut value = vec![0; VALUE_BYTES];
    for batch in 0..bytes / (VALUE_BYTES * PER_TXN) {
        let mut txn = calamus_client::Txn::new()
            .idempotent()
            .deadline(Duration::from_secs(60));
        for number in 0..PER_TXN {
            stage.rng.fill_bytes(&mut value);
            txn = txn.put("drill-filling", format!("{batch}-{number}"), value.clone());
        }
        stage
            .client
            .txn(txn)
            .await
            .context("cannot write the bulk data")?;
    }
    Ok(())
}
