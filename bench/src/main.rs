//! Benchmarks Calamus and compares it with other systems (rivals). A benchmark reports figures and
//! has no goals. It fails if a result is wrong.
//!
//! ```text
//! cluster       puts and gets on three nodes, compared with etcd and PostgreSQL
//! etcd_api      the etcd API of Calamus, compared with etcd
//! counts        instructions, system calls, switches and bytes of a put and a get
//! serial        the cost of an update in each part that cannot spread over cores
//! distance      a lone put on slow links and disks
//! replicas      replicas and a planned switch, compared with PostgreSQL's cascading standbys
//! transactions  transactions that retry, keys that expire, and the Python and Node clients
//! layers        indexes, counters, time series and full text, each compared with a rival
//! databases     many databases on three nodes, compared with a cluster of etcd for each
//! restart       node restart time
//! engine        the embedded engine, compared with other engines
//! readers       opening and dropping read transactions
//! space         data file growth under random changes
//! backup        backup, restore, seeding and adding a node
//! dump          a whole tree out by `dump` and back in by `load`
//! pacing        commit latency during checkpoints
//! costs         write overhead of sessions and watchers
//! transfer      write stalls during leadership transfers
//! allocations   allocations and copied bytes of a transaction
//! growth        large data, limited memory and lopsided loads
//! large         checkpoints, cold pages and gigabytes of Kubernetes' objects
//! soak          a long run with faults, and a verdict
//! workload      the load generator for all systems
//! watchers      puts beside watchers that verify what they receive
//! calamus       a Calamus cluster and its client
//! etcd          an etcd cluster and its client
//! postgres      a PostgreSQL primary with two standbys, and its client
//! process       resource usage and output of a process
//! cases         the runner, which alternates the rounds of a case
//! scrape        reads a node's metrics
//! report        figures, and the table that prints them
//! ```

mod allocations;
mod backup;
mod calamus;
mod cases;
mod cluster;
mod costs;
mod counts;
mod databases;
mod distance;
mod dump;
mod engine;
mod etcd;
mod etcd_api;
mod growth;
mod large;
mod layers;
mod metrics;
mod pacing;
mod postgres;
mod process;
mod readers;
mod replicas;
mod report;
mod restart;
mod scrape;
mod serial;
mod soak;
mod space;
mod transactions;
mod transfer;
mod watchers;
mod workload;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(
    name = "calamus-bench",
    about = "Benchmarks Calamus and compares it with other systems"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure throughput, latency and resource usage of puts and gets on three nodes.
    Cluster(cluster::ClusterArgs),
    /// Compare the etcd API of Calamus with etcd, through the same client: speed, or with --memory,
    /// memory.
    Etcd(etcd_api::EtcdArgs),
    /// Count the instructions, system calls, context switches, and bytes copied and written for a put
    /// and a get, on leader, follower and client. Needs perf, Valgrind and root.
    Counts(counts::CountsArgs),
    /// Count the instructions and the processor time of Kubernetes' update in each part of a node
    /// that cannot spread over cores, and those of a put beside idle watchers. Needs perf, Valgrind
    /// and root.
    Serial(serial::SerialArgs),
    /// Time a lone put with 1 ms between the nodes and syncs of 2 ms.
    Distance(distance::DistanceArgs),
    /// Measure the lag, cost and repair of a tree of replicas, and a planned switch of sites.
    Replicas(replicas::ReplicasArgs),
    /// Measure transactions that retry, keys that expire, and the clients for Python and Node.
    Transactions(transactions::TransactionsArgs),
    /// Compare indexes, counters, time series and full text with PostgreSQL, InfluxDB, Prometheus and
    /// SQLite. Run bench/drivers/layers_data.py first.
    Layers(layers::LayersArgs),
    /// Measure many databases on three nodes: idle, busy, overloaded and with a node killed.
    Databases(databases::DatabasesArgs),
    /// Time a clean restart with 1 GiB of data, and a restart after kill -9 with 256 MiB of journal
    /// to replay.
    Restart(restart::RestartArgs),
    /// Compare the embedded engine with LMDB, redb and fjall.
    Engine(engine::EngineArgs),
    /// Time opening and dropping read transactions.
    Readers(readers::ReadersArgs),
    /// Measure data file growth under random changes, and allocation speed in a large file.
    Space(space::SpaceArgs),
    /// Measure backup, restore and seeding, their effect on writers, and the time to add a node.
    Backup(backup::BackupArgs),
    /// Time `dump` and `load` of a whole tree, as any bytes and as CSV, and compare the copy.
    Dump(dump::DumpArgs),
    /// What metrics and a scrape a second cost.
    Metrics(metrics::MetricsArgs),
    /// Measure commit latency with and without a concurrent checkpoint.
    Pacing(pacing::PacingArgs),
    /// Measure the write overhead of sessions and watchers on three nodes.
    Costs(costs::CostsArgs),
    /// Measure write stalls during leadership transfers at half of the maximum load.
    Transfer(transfer::TransferArgs),
    /// Count the allocations and copied bytes of a transaction on the leader.
    Allocations(allocations::AllocationsArgs),
    /// Measure large data in limited memory, a load of random keys, a hot key, and puts beside
    /// scans.
    Growth(growth::GrowthArgs),
    /// Measure nodes with much data: an ordered load, checkpoints, cold pages, and gigabytes of
    /// Kubernetes' objects.
    Large(large::LargeArgs),
    /// Run three nodes for an hour with backups, a watcher, a seeding and leader kills, and print a
    /// verdict.
    Soak(soak::SoakArgs),
    #[command(hide = true)]
    CountsClient(counts::ClientArgs),
    #[command(hide = true)]
    GrowthStep(growth::StepArgs),
    #[command(hide = true)]
    EngineWindow(engine::WindowArgs),
    #[command(hide = true)]
    BackupFill(backup::FillArgs),
}

/// Options shared by the commands that start nodes.
#[derive(Clone, Debug, clap::Args)]
struct Common {
    /// Parent of the temporary data directory. Defaults to the build's target directory, because
    /// /tmp may be in memory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The `calamus` binary. By default it is built from this source tree with `--profile dist`.
    #[arg(long)]
    binary: Option<PathBuf>,
}

impl Common {
    fn temp_dir(&self) -> anyhow::Result<tempfile::TempDir> {
        let target = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target");
        let within = self.dir.clone().unwrap_or(target);
        Ok(tempfile::Builder::new()
            .prefix("calamus-bench-")
            .tempdir_in(within)?)
    }
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    if cfg!(debug_assertions) {
        eprintln!(
            "debug build: results are not meaningful; use cargo run --profile dist -p \
             calamus-bench --features rivals -- ..."
        );
    }
    // Runtime threads would disturb the commands without `until_ended`. `backup` creates a runtime
    // where it needs one.
    match cli.command {
        Command::Cluster(args) => until_ended(cluster::run(args)),
        Command::Etcd(args) => until_ended(etcd_api::run(args)),
        Command::Counts(args) => until_ended(counts::run(args)),
        Command::CountsClient(args) => counts::run_client(args),
        Command::Serial(args) => until_ended(serial::run(args)),
        Command::Distance(args) => until_ended(distance::run(args)),
        Command::Replicas(args) => until_ended(replicas::run(args)),
        Command::Transactions(args) => until_ended(transactions::run(args)),
        Command::Layers(args) => until_ended(layers::run(args)),
        Command::Databases(args) => until_ended(databases::run(args)),
        Command::Restart(args) => until_ended(restart::run(args)),
        Command::Metrics(args) => until_ended(metrics::run(args)),
        Command::Dump(args) => until_ended(dump::run(args)),
        Command::Costs(args) => until_ended(costs::run(args)),
        Command::Transfer(args) => until_ended(transfer::run(args)),
        Command::Allocations(args) => until_ended(allocations::run(args)),
        Command::Growth(args) => until_ended(growth::run(args)),
        Command::Large(args) => until_ended(large::run(args)),
        Command::Soak(args) => until_ended(soak::run(args)),
        Command::GrowthStep(args) => growth::run_step(&args),
        Command::Engine(args) => engine::run(args),
        Command::EngineWindow(args) => engine::run_window(&args),
        Command::Readers(args) => readers::run(args),
        Command::Space(args) => space::run(&args),
        Command::Pacing(args) => pacing::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::BackupFill(args) => backup::run_fill(&args),
    }
}

/// Runs a benchmark that starts child processes. A termination signal drops the future, which stops
/// the children.
fn until_ended(run: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hang_up = signal(SignalKind::hangup())?;
        tokio::select! {
            done = run => done,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
            _ = terminate.recv() => anyhow::bail!("terminated"),
            _ = hang_up.recv() => anyhow::bail!("the terminal was closed"),
        }
    })
}
