//! Runs the workloads on three nodes, alternating between Calamus and the systems that it is
//! compared with.
//!
//! ```text
//! rows      the workloads
//! subject   measures one round on one system
//! line      the results of one row on one system
//! limits    what the machine can do without a database
//! summary   the ratios between the lines
//! plot      latency against load
//! ```

mod limits;
mod line;
mod plot;
mod rows;
mod subject;
mod summary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::Common;
use crate::calamus::{self, Calamus};
use crate::cases::Case;
use crate::etcd::Etcd;
use crate::postgres::Postgres;
use crate::report::mib;
use line::Line;
use rows::{CURVE, ClusterRow, ROWS};
use subject::{Subject, System};

// The names of the systems.
const CALAMUS: &str = "calamus";
const ETCD: &str = "etcd";
const POSTGRES: &str = "postgres";
/// Calamus without TLS, beside one with it.
const PLAIN: &str = "plain";
/// Calamus with the writers of a row, but without its watchers.
const UNWATCHED: &str = "unwatched";
/// Calamus with 256 puts in flight.
const SHALLOW: &str = "shallow";
/// Calamus with empty calls to the leader, from as many clients.
const EMPTY: &str = "empty";
/// Another binary of Calamus.
const BASELINE: &str = "baseline";

/// How many times as long a round of a large row is.
const LARGE_STRETCH: u32 = 4;

/// Options of `cluster`.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterArgs {
    /// Also run each workload against these systems, in alternating runs, and print the machine's
    /// limits.
    #[arg(long, value_delimiter = ',', value_parser = [ETCD, POSTGRES])]
    vs: Vec<String>,
    /// Also run each workload against a cluster of this other `calamus` binary.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Run Calamus with TLS, access control and a token, and compare it with a cluster without
    /// them.
    #[arg(long, conflicts_with = "rival_only")]
    tls: bool,
    /// Worker threads of each Calamus node. By default the node chooses.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=64))]
    workers: Option<u8>,
    /// Worker threads of each baseline node, if they differ from --workers.
    #[arg(long, requires = "baseline", value_parser = clap::value_parser!(u8).range(1..=64))]
    baseline_workers: Option<u8>,
    /// Seconds per workload in each round.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Milliseconds instead of --seconds. Many short rounds resolve a small difference on a machine
    /// whose speed drifts.
    #[arg(long, conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(10..1000))]
    millis: Option<u64>,
    /// Number of rounds per workload and system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Run only workloads whose name contains this text. Can be repeated.
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Instead of the usual workloads, run single puts from 1 to 256 clients, and draw their latency
    /// against their rate into this SVG file.
    #[arg(long, value_name = "FILE", conflicts_with = "only")]
    plot: Option<PathBuf>,
    /// Skip Calamus, to test the benchmark itself.
    #[arg(long, hide = true, requires = "vs")]
    rival_only: bool,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Runs the loads, and prints a table for each, and a summary.
pub async fn run(args: ClusterArgs) -> anyhow::Result<()> {
    let chosen = |row: &ClusterRow| {
        args.only
            .iter()
            .any(|text| row.workload.name.contains(text))
    };
    ensure!(
        ROWS.iter().any(chosen),
        "--only matches none of {:?}",
        ROWS.map(|row| row.workload.name)
    );
    let dir = args.common.temp_dir()?;
    let subjects = start(&args, dir.path()).await?;
    if let System::Calamus(calamus) = &subjects[0].system
        && !args.vs.is_empty()
    {
        limits::print(calamus, dir.path(), args.json).await?;
    }
    let mut lines = Vec::new();
    let rows: &[ClusterRow] = if args.plot.is_some() { &CURVE } else { &ROWS };
    for row in rows.iter().copied().filter(chosen) {
        lines.extend(measure(&subjects, row, &args).await?);
    }
    if let Some(file) = &args.plot {
        let systems: Vec<&str> = subjects.iter().map(|subject| subject.name).collect();
        let image = plot::draw(&systems, &lines)?;
        std::fs::write(file, image).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let mut summary = summary::of(&lines);
    if let Some(ours) = subjects.iter().find(|subject| subject.name == CALAMUS) {
        summary.add(
            "RssAnon of a node, MiB, throughout",
            mib(ours.peak_memory()),
        );
    }
    summary.print_summary(args.json);
    Ok(())
}

async fn start(args: &ClusterArgs, dir: &Path) -> anyhow::Result<Vec<Subject>> {
    let ours = (!args.rival_only).then_some((CALAMUS, args.common.binary.as_deref(), args.workers));
    let baseline = args
        .baseline
        .as_deref()
        .map(|path| (BASELINE, Some(path), args.baseline_workers));
    let mut subjects = Vec::new();
    let plain = args
        .tls
        .then_some((PLAIN, args.common.binary.as_deref(), args.workers));
    for (name, binary, workers) in ours.into_iter().chain(plain).chain(baseline) {
        let mut plan = calamus::plan(&calamus::binary(binary)?, dir);
        plan.flags.extend(
            workers
                .or(args.workers)
                .map(|workers| format!("--workers={workers}")),
        );
        let calamus = Calamus::form_with(plan, args.tls && name == CALAMUS).await?;
        subjects.push(Subject::new(name, System::Calamus(Arc::new(calamus))));
    }
    if args.vs.iter().any(|name| name == ETCD) {
        subjects.push(Subject::new(
            ETCD,
            System::Etcd(Arc::new(Etcd::start(dir, 3, None).await?)),
        ));
    }
    if args.vs.iter().any(|name| name == POSTGRES) {
        let clients = ROWS
            .iter()
            .filter(|row| row.rivals.contains(&POSTGRES))
            .fold(0, |most, row| row.workload.clients.max(most));
        subjects.push(Subject::new(
            POSTGRES,
            System::Postgres(Arc::new(Postgres::start(dir, clients).await?)),
        ));
    }
    Ok(subjects)
}

/// Runs all rounds of a row, prints them, and returns a line for each system.
async fn measure(
    subjects: &[Subject],
    row: ClusterRow,
    args: &ClusterArgs,
) -> anyhow::Result<Vec<Line>> {
    let mut turns = Vec::new();
    for subject in subjects {
        match &subject.system {
            System::Calamus(ours) if row.is_large => {
                let value_bytes = row.workload.keys * row.workload.value_bytes as u64;
                calamus::require_space(ours.cluster.home(), 3, value_bytes)?;
                calamus::fill(&ours.client, &row.workload).await?
            }
            System::Calamus(_) => {}
            _ if row.rivals.contains(&subject.name) => {}
            _ => continue,
        }
        turns.push((subject, Line::new(subject.name, row)));
        if subject.name == CALAMUS
            && let Some((name, yardstick)) = row.yardstick()
        {
            turns.push((subject, Line::new(name, yardstick)));
        }
    }
    let mut length = args
        .millis
        .map_or(Duration::from_secs(args.seconds), Duration::from_millis);
    if row.is_large {
        length *= LARGE_STRETCH;
    }
    let title = format!("{}; {} keys", row.workload.name, row.workload.keys);
    let mut case = Case::new(title, args.rounds.into()).rotating_from(0);
    for (subject, line) in &mut turns {
        case.add(line.system, (*subject, line));
    }
    let mut table = case
        .measure(async |(subject, line), round| subject.measure(line, length, round + 1).await)
        .await?;

    let lines: Vec<Line> = turns.into_iter().map(|(_, line)| line).collect();
    if args.json {
        summary::print_json(&lines);
    } else {
        for (column, line) in table.columns.iter_mut().zip(&lines) {
            column.figures.append(line.figures());
        }
        table.print();
        lines.iter().for_each(Line::print_threads);
    }
    Ok(lines)
}
