//! Benchmarks of operations that copy a whole database, compared with a raw copy or with etcd.
//!
//! ```text
//! alone      backup and restore of an embedded engine, and the effect on writers
//! seeding    seeding compared with a TCP copy, and the effect on writers
//! add_node   adding an empty node to a two-node cluster, compared with etcd
//!
//! data       the database that is backed up
//! node       starts and removes `calamus serve` processes
//! tcp        file copy over a loopback connection
//! writers    background write load on an embedded engine
//! clients    background write load on a node
//! memory     peak memory of a process
//! ```
//!
//! All nodes and backups share one directory. A second disk would give backups an unfair advantage
//! over the copy.

mod add_node;
mod alone;
mod clients;
mod data;
pub mod memory;
mod node;
mod seeding;
mod tcp;
mod writers;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::cases::Case;
use crate::report::{Combine, Figures, Ratios};
use crate::{Common, calamus, until_ended};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Backup,
    Seeding,
    AddNode,
}

#[derive(Clone, Debug, clap::Args)]
pub struct BackupArgs {
    /// Run only this part. By default all parts run, except that `add-node` needs `--vs`.
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Also add a node to a cluster of this system, in alternating runs.
    #[arg(long, value_parser = ["etcd"])]
    vs: Option<String>,
    /// Data to preload, in MiB. The directory needs three times as much free space.
    #[arg(long, default_value_t = 4096)]
    data_mib: u64,
    /// Data to preload for `add-node`, in MiB.
    #[arg(long, default_value_t = 1024)]
    add_node_mib: u64,
    /// Entries between etcd's snapshots, after which it compacts its log. Defaults to etcd's own
    /// setting.
    #[arg(long, requires = "vs")]
    rival_snapshot_count: Option<u64>,
    /// Value size in bytes. Values are incompressible.
    #[arg(long, default_value_t = 16_000)]
    value_bytes: usize,
    /// Number of rounds. Medians are reported.
    #[arg(long, default_value_t = 3)]
    rounds: u64,
    /// Concurrent writers during backup and seeding. 0 skips these measurements.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Backup rate limits to measure the writers under, in MiB/s. A backup that is slower than the
    /// journal grows cannot finish and is aborted.
    #[arg(long, default_value = "200", value_delimiter = ',')]
    limit_mib_s: Vec<u64>,
    /// Also measure the writers under this seeding rate limit, in MiB/s. The source node receives
    /// it as `--seed-mib-s`.
    #[arg(long)]
    seed_limit_mib_s: Option<u64>,
    #[command(flatten)]
    common: Common,
}

/// One measurement.
struct CopyStats {
    bytes: u64,
    seconds: f64,
    /// Peak growth of anonymous memory, in bytes.
    rss_growth: u64,
}

impl CopyStats {
    fn mb_a_second(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.seconds
    }

    fn figures(&self) -> Figures {
        let mut figures = Figures::from([("MB/s", self.mb_a_second()), ("seconds", self.seconds)]);
        let growth_mb = self.rss_growth as f64 / 1e6;
        figures.add_as(Combine::Most, "most growth of RssAnon, MB", growth_mb);
        figures
    }
}

pub fn run(args: &BackupArgs) -> Result<()> {
    ensure!(
        args.rounds > 0 && args.data_mib > 0 && args.value_bytes > 0,
        "rounds, data and values must be greater than 0"
    );
    let home = args.common.temp_dir()?;
    // Each part has its own directory, which is removed before the next part starts.
    let folder = |part: &str| -> Result<PathBuf> {
        let folder = home.path().join(part);
        std::fs::create_dir(&folder)?;
        Ok(folder)
    };
    let wanted = |part: Part| {
        args.only
            .map_or(part != Part::AddNode || args.vs.is_some(), |only| {
                only == part
            })
    };
    if wanted(Part::Backup) {
        let folder = folder("alone")?;
        alone::run(args, &folder)?;
        std::fs::remove_dir_all(folder)?;
    }
    if wanted(Part::Seeding) || wanted(Part::AddNode) {
        let binary = calamus::binary(args.common.binary.as_deref())?;
        until_ended(async {
            if wanted(Part::Seeding) {
                let folder = folder("seeding")?;
                seeding::run(args, &folder, &binary).await?;
                std::fs::remove_dir_all(folder)?;
            }
            if wanted(Part::AddNode) {
                add_node::run(args, &folder("add-node")?, &binary).await?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Arguments of the child process that fills the database.
#[derive(Clone, Debug, clap::Args)]
pub struct FillArgs {
    #[arg(long)]
    directory: PathBuf,
    #[arg(long)]
    data_mib: u64,
    #[arg(long)]
    value_bytes: usize,
}

/// The entry point of the child process.
pub fn run_fill(args: &FillArgs) -> Result<()> {
    data::Data::open(&args.directory, args.data_mib << 20, args.value_bytes)?.fill()
}

/// Fills the database in a child process. Memory retained from the fill would otherwise hide the
/// backup's memory use.
fn fill_in_child(args: &BackupArgs, directory: &Path) -> Result<()> {
    let status = std::process::Command::new(std::env::current_exe()?)
        .arg("backup-fill")
        .arg("--directory")
        .arg(directory)
        .args([
            "--data-mib",
            &args.data_mib.to_string(),
            "--value-bytes",
            &args.value_bytes.to_string(),
        ])
        .status()?;
    ensure!(status.success(), "filling the database failed: {status}");
    Ok(())
}

/// A case whose first contender is a plain copy of `bytes`, with which the others are compared.
fn against_copy<C>(args: &BackupArgs, bytes: u64) -> Case<C> {
    let title = format!("{} MB of data", bytes / 1_000_000);
    let case = Case::new(title, args.rounds);
    case.ratios(Ratios::OthersToFirst).dividing_medians()
}
