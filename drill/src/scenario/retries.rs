//! Transactions that retry, through lost answers and kills. They run beside the usual load.

use std::time::Duration;

use calamus_client::Options;
use calamus_harness::{Result, Wait};
use released_rand::Rng;

use super::calm::far_link;
use super::{Stage, kills};
use crate::load::{self, Runs, RunsReport};

/// Less than a round trip on a far link. The client then abandons the first copy of each commit,
/// which the cluster still applies, and sends it again.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(20);
const PATIENT_CLIENTS: usize = 2;
/// How many runs must be acknowledged before the next step, on fast links and on far links.
const RUNS_PER_STEP: u64 = 20;
const RUNS_PER_SLOW_STEP: u64 = 3;

pub(super) async fn script(stage: &mut Stage) -> Result<()> {
    let mut clients = Vec::new();
    for _ in 0..PATIENT_CLIENTS {
        clients.push(stage.cluster.client(load::default_client_options()).await?);
    }
    let tree = format!("drill-runs-{}", stage.round);
    let runs = Runs::begin(&clients, &tree, PAUSE, stage.rng.random()).await?;

    wait_for_runs(&runs, RUNS_PER_STEP).await?;
    lose_answers(stage).await?;
    wait_for_runs(&runs, RUNS_PER_STEP).await?;
    kills::all(stage).await?;
    wait_for_runs(&runs, RUNS_PER_STEP).await?;

    let report = runs.end(&stage.client).await?;
    if report.audits == 0 {
        stage.finding("no run that only reads has succeeded, so no sum was checked");
    }
    record(stage, "the patient clients", report);
    Ok(())
}

/// Slows the links, and then kills the leader while commits wait for their quorum. The impatient
/// client has its own tree, because it would lose nearly every race against the others.
async fn lose_answers(stage: &mut Stage) -> Result<()> {
    let options = Options {
        attempt_timeout: SHORT_TIMEOUT,
        ..load::default_client_options()
    };
    let client = stage.cluster.client(options).await?;
    stage.note("the links are slow, so a client abandons its commits and sends them again");
    stage.cluster.links().set_all(far_link()).await?;
    let tree = format!("drill-impatient-runs-{}", stage.round);
    let runs = Runs::begin(&[client], &tree, PAUSE, stage.rng.random()).await?;
    wait_for_runs(&runs, RUNS_PER_SLOW_STEP).await?;

    let leader = stage.cluster.leader().await?;
    let name = stage.cluster.name(leader);
    let since = stage.fault(format!("kill -9 {name}, the leader"));
    stage.cluster.kill(leader);
    stage.cluster.heal().await?;
    stage.wait_for_new_write().await?;
    stage.hold().await;
    stage.restart(leader)?;
    stage.wait_for_recovery(since).await?;

    let report = runs.end(&stage.client).await?;
    record(stage, "the impatient client", report);
    Ok(())
}

/// Each run has its own time limit, so that a slow machine is no finding.
async fn wait_for_runs(runs: &Runs, count: u64) -> Result<()> {
    let before = runs.acknowledged();
    for goal in before + 1..=before + count {
        let wait = Wait::until("another run is acknowledged");
        while runs.acknowledged() < goal {
            wait.pause().await?;
        }
    }
    Ok(())
}

fn record(stage: &mut Stage, who: &str, report: RunsReport) {
    stage.remark(format!(
        "{who}: {} runs were acknowledged, {} refused and {} unknown, in {} attempts; \
         {} more only read",
        report.acknowledged, report.refused, report.unknown, report.attempts, report.audits
    ));
    stage.findings.extend(report.violations);
}
