//! What metrics cost: the rate with them and a scrape of each node a second, against the rate with
//! `--no-metrics`.
//!
//! Two equal clusters differ by more than the metrics cost. So one cluster changes between the two
//! by SIGHUP, in many short rounds. A round with metrics is too short for a scrape, so the figure
//! compares the sums of all rounds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_harness::Wait;
use rustix::process::Signal;

use crate::Common;
use crate::calamus::{self, Calamus};
use crate::cases::Case;
use crate::report::{Combine, Figures};
use crate::workload::{PUTS, Workload};

const ROUND: Duration = Duration::from_millis(100);
const ROUNDS_PER_SCRAPE: u64 = 10;
const RATE: &str = "mean op/s";

/// Options of `metrics`.
#[derive(Clone, Debug, clap::Args)]
pub struct MetricsArgs {
    /// Pairs of rounds for each workload. A pair takes about 0.3 s.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..))]
    rounds: u32,
    #[command(flatten)]
    common: Common,
}

pub async fn run(args: MetricsArgs) -> anyhow::Result<()> {
    let dir = args.common.temp_dir()?;
    let config = dir.path().join("node.toml");
    let mut plan = calamus::plan(&calamus::binary(args.common.binary.as_deref())?, dir.path());
    std::fs::write(&config, "")?;
    plan.flags.push(format!("--config={}", config.display()));
    let calamus = Arc::new(Calamus::form(plan).await?);
    for (name, streamed) in [("256 clients", false), ("256 by stream", true)] {
        let mut case = Case::new(format!("put 256 B, {name}"), args.rounds.into()).rotating_from(0);
        case.add("with metrics", true);
        case.add("without", false);
        let table = case
            .measure(async |&mut is_on, round| {
                switch(&calamus, &config, is_on).await?;
                measure(&calamus, streamed, is_on, round).await
            })
            .await?;
        table.print();
        let ratio = table.ratio(RATE, 0, 1);
        let error = error(table.figures(0).values(RATE), table.figures(1).values(RATE));
        println!(
            " 95 % confidence: {:.3} to {:.3}",
            ratio - error,
            ratio + error
        );
    }
    Ok(())
}

async fn measure(
    calamus: &Arc<Calamus>,
    streamed: bool,
    is_on: bool,
    round: u64,
) -> anyhow::Result<Figures> {
    let workload = Workload {
        clients: 256,
        ..PUTS
    };
    let seed = 2 * round + u64::from(is_on);
    let load = async {
        if streamed {
            workload.run(&calamus.shared(), ROUND, seed).await
        } else {
            workload.run(calamus, ROUND, seed).await
        }
    };
    let is_due = is_on && round.is_multiple_of(ROUNDS_PER_SCRAPE);
    let (measured, ()) = tokio::try_join!(load, scrape_in_round(calamus, is_due))?;
    measured.ensure_no_errors()?;
    let mut figures = Figures::default();
    figures.add_as(Combine::Mean, RATE, measured.operations_a_second());
    Ok(figures)
}

/// Twice the standard error of the ratio of the sums.
fn error(with: &[f64], without: &[f64]) -> f64 {
    let sum_without: f64 = without.iter().sum();
    let ratio = with.iter().sum::<f64>() / sum_without;
    let pairs = with.iter().zip(without);
    let squares = pairs.map(|(with, without)| (with - ratio * without).powi(2));
    2.0 * squares.sum::<f64>().sqrt() / sum_without
}

/// Turns the metrics of all nodes on or off, and waits until that is in force.
async fn switch(calamus: &Calamus, config: &Path, is_on: bool) -> anyhow::Result<()> {
    std::fs::write(config, format!("no_metrics = {}", !is_on))?;
    let wait = Wait::until("a node reloads").every_ms(1);
    for node in calamus.cluster.nodes() {
        node.signal(Signal::HUP)?;
        while scrape(node.address()).await? != is_on {
            wait.pause().await?;
        }
    }
    Ok(())
}

/// Scrapes all nodes just after the warm-up, so that the measured time bears the whole cost.
async fn scrape_in_round(calamus: &Calamus, is_due: bool) -> anyhow::Result<()> {
    if is_due {
        tokio::time::sleep(ROUND / 2).await;
        let answers = futures::future::try_join_all(
            calamus
                .cluster
                .nodes()
                .iter()
                .map(|node| scrape(node.address())),
        );
        anyhow::ensure!(
            answers.await?.into_iter().all(|has_metrics| has_metrics),
            "a scrape failed"
        );
    }
    Ok(())
}

/// Reads `/metrics`, and returns whether the node has served them.
async fn scrape(address: &str) -> anyhow::Result<bool> {
    let answer = crate::scrape::response(address).await?;
    Ok(answer.starts_with("HTTP/1.1 200"))
}

#[test]
fn the_error_is_the_scatter_around_the_ratio() {
    assert_eq!(error(&[50.0, 150.0], &[100.0, 300.0]), 0.0);
    assert_eq!(error(&[110.0, 90.0, 110.0, 90.0], &[100.0; 4]), 0.1);
}
