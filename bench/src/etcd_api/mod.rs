//! Compares the etcd API of Calamus with etcd. One client drives both, in alternating rounds on
//! three nodes each. Both are started by etcd's flags, and have TLS on every connection.
//!
//! ```text
//! rows       the workloads, and their ratios
//! server     a cluster of either system, and its data
//! load       the requests of each workload
//! benchmark  the loads of etcd's own program `benchmark`
//! memory     the memory of one node with many keys
//! plot       the ratios as bars
//! ```

mod benchmark;
pub mod load;
mod memory;
mod plot;
mod rows;
pub mod server;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::Common;
use crate::cases::{Case, Scale};
use crate::report::{Figures, Ratios, Table};
use rows::{GROWTH, Row};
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
    /// Also draw the ratios into this SVG file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Instead of these workloads, run those of etcd's own program `benchmark`.
    #[arg(long, conflicts_with_all = ["millis", "plot", "memory"])]
    benchmark: bool,
    /// A factor for the numbers of calls and objects of --benchmark.
    #[arg(long, default_value = "1", requires = "benchmark")]
    scale: Scale,
    /// Instead of speed, compare the memory of one node with many keys and 1,000 leases.
    #[arg(long, conflicts_with_all = ["millis", "rounds", "only", "plot"])]
    memory: bool,
    /// The number of keys for --memory.
    #[arg(long, default_value_t = 10_000_000, requires = "memory")]
    #[arg(value_parser = clap::value_parser!(u64).range(1000..=100_000_000))]
    keys: u64,
    /// Run a second etcd instead of Calamus, to test the benchmark itself.
    #[arg(long, hide = true)]
    rival_only: bool,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

impl EtcdArgs {
    fn wants(&self, workload: &str) -> bool {
        self.only.iter().any(|text| workload.contains(text))
    }
}

/// Runs the loads, and prints a table for each, and a summary.
pub async fn run(args: EtcdArgs) -> anyhow::Result<()> {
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
    if args.benchmark {
        return benchmark::run(&args, binaries, dir.path()).await;
    }
    let rows: Vec<Row> = rows::all().filter(|row| args.wants(&row.name())).collect();
    ensure!(
        !rows.is_empty(),
        "--only matches none of {:?}",
        rows::all().map(|row| row.name()).collect::<Vec<_>>()
    );
    if rows.iter().any(|row| row.kind.has_objects()) {
        // Both clusters exist at once, and begin almost empty.
        crate::calamus::require_space(dir.path(), 6, 0)?;
    }
    let mut servers = Vec::new();
    for binary in binaries {
        let server = Arc::new(Server::start_secure(binary, dir.path(), 3).await?);
        load::prepare(&server, &rows).await?;
        servers.push(server);
    }

    let mut tables = Vec::new();
    for &row in &rows {
        let table = measure(&args, &servers, row).await?;
        if args.json {
            row.print_json(&table);
        } else {
            table.print();
        }
        tables.push(table);
    }
    let mut summary = Figures::default();
    let mut comparisons = Vec::new();
    for (row, table) in rows.iter().zip(&tables) {
        if args.json {
            row.print_json_ratios(table);
        }
        row.summarise(table, &mut summary);
        comparisons.push(row.comparison(table));
    }
    summary.print_summary(args.json);
    if let Some(file) = &args.plot {
        let image = plot::draw(&comparisons)?;
        std::fs::write(file, image).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

async fn measure(args: &EtcdArgs, servers: &[Arc<Server>], row: Row) -> anyhow::Result<Table> {
    let length = Duration::from_millis(args.millis) * row.stretch();
    let mut case = Case::new(row.name(), args.rounds).rotating_from(0);
    let mut sizes_before = Vec::new();
    for server in servers {
        case.add(server.name(), server);
        sizes_before.push(server.size().await?);
    }
    let mut table = case
        .measure(async |server, round| {
            let (measured, delivery) = load::run(server, row, length, round + 1).await?;
            if let Err(errors) = measured.ensure_no_errors() {
                eprintln!("{}: {errors}", server.name());
            }
            Ok(rows::figures(&measured, delivery.as_ref()))
        })
        .await?;
    if row.kind.has_objects() {
        for (system, before) in sizes_before.into_iter().enumerate() {
            let growth = servers[system].size().await?.growth_since(before);
            table.columns[system].figures.add(GROWTH, growth);
        }
    }
    if rows::has_errors(&table) {
        table.ratios = Ratios::None;
    }
    Ok(table)
}
