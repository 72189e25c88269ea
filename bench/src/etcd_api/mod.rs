//! Compares the etcd API of Calamus with etcd. One client drives both, in alternating rounds on
//! three nodes each.
//!
//! ```text
//! rows     the workloads, and their ratios
//! server   a cluster of either system, and its data
//! load     the requests of each workload
//! memory   the memory of one node with many keys
//! ```

pub mod load;
mod memory;
mod rows;
pub mod server;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;

use crate::Common;
use crate::report::{print_line, print_marks};
use rows::{Comparison, Line, Row};
use server::Server;

/// Options of `etcd`.
#[derive(Clone, Debug, clap::Args)]
pub struct EtcdArgs {
    /// Milliseconds per workload in each round.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(10..=60_000))]
    millis: u64,
    /// Number of rounds per workload and system.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Run only workloads whose name contains this text. Can be repeated.
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Instead of speed, compare the memory of one node with many keys and 1,000 leases.
    #[arg(long, conflicts_with_all = ["millis", "rounds", "only"])]
    memory: bool,
    /// The number of keys for --memory.
    #[arg(long, default_value_t = 10_000_000, requires = "memory")]
    #[arg(value_parser = clap::value_parser!(u64).range(1000..=100_000_000))]
    keys: u64,
    /// Put a second etcd in the place of Calamus, to test the benchmark itself.
    #[arg(long, hide = true)]
    rival_only: bool,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Runs the loads and prints lines, ratios and marks.
pub async fn run(args: EtcdArgs) -> anyhow::Result<()> {
    let chosen = |row: &Row| args.only.iter().any(|text| row.name().contains(text));
    let rows: Vec<Row> = rows::all().filter(chosen).collect();
    ensure!(
        !rows.is_empty(),
        "--only matches none of {:?}",
        rows::all().map(|row| row.name()).collect::<Vec<_>>()
    );
    let binary = if args.rival_only {
        None
    } else {
        Some(crate::calamus::binary(args.common.binary.as_deref())?)
    };
    // Calamus first, then etcd.
    let binaries = [binary.as_deref(), None];
    let dir = args.common.temp_dir()?;
    if args.memory {
        return memory::run(binaries, dir.path(), args.keys, args.json).await;
    }
    if rows.iter().any(|row| row.kind.has_objects()) {
        // Both clusters exist at once, and begin almost empty.
        crate::calamus::require_space(dir.path(), 6, 0)?;
    }
    let mut servers = Vec::new();
    for binary in binaries {
        let server = Arc::new(Server::start(binary, dir.path(), 3).await?);
        load::prepare(&server, &rows).await?;
        servers.push(server);
    }

    let mut comparisons = Vec::new();
    let mut marks = Vec::new();
    for row in rows {
        let mut lines = [0, 1].map(|system| Line::new(servers[system].name(), row));
        let length = Duration::from_millis(args.millis) * row.stretch();
        let before = [servers[0].size().await?, servers[1].size().await?];
        for round in 0..args.rounds {
            // Each system goes first in turn, so that leftover background work affects both
            // equally.
            for system in [round as usize % 2, (round as usize + 1) % 2] {
                let (measured, delivery) =
                    load::run(&servers[system], row, length, round + 1).await?;
                lines[system].add(&measured, delivery.as_ref());
            }
        }
        if row.kind.has_objects() {
            for (system, line) in lines.iter_mut().enumerate() {
                line.growth = Some(servers[system].size().await?.growth_since(before[system]));
            }
        }
        lines
            .iter()
            .for_each(|line| print_line(args.json, &line.text(), &line.json()));
        let comparison = Comparison::of(&lines[0], &lines[1]);
        marks.extend(comparison.disk());
        comparisons.push(comparison);
    }
    if !args.json {
        println!("\nCalamus against etcd, medians of the rounds' ratios");
    }
    comparisons
        .iter()
        .for_each(|comparison| print_line(args.json, &comparison.text(), &comparison.json()));
    print_marks(args.json, &marks);
    Ok(())
}
