//! Measures what changes as the data grows, and under lopsided loads.
//!
//! ```text
//! sizes    the same puts and gets on ever more entries in limited memory, beside other engines
//! load     `calamus load` of random keys on three nodes, beside another client
//! mixed    puts on three nodes: to a hot key, beside slow readers, beside a scan
//! cgroup   limits the memory of a child process
//! ```

pub mod cgroup;
mod load;
mod mixed;
mod sizes;

use std::path::PathBuf;

use clap::value_parser;

use crate::Common;
use crate::engine::store::Rival;
pub use sizes::{StepArgs, run_step};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum GrowthPart {
    Sizes,
    Load,
    Mixed,
}

/// Options of `growth`.
#[derive(Clone, Debug, clap::Args)]
pub struct GrowthArgs {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_value = "sizes,load,mixed")]
    only: Vec<GrowthPart>,
    /// sizes: the numbers of entries. A million take about 0.3 GB of disk.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1000000,10000000,100000000"
    )]
    #[arg(value_parser = value_parser!(u64).range(1..=200_000_000))]
    sizes: Vec<u64>,
    /// sizes: the engines to measure.
    #[arg(long, value_delimiter = ',', default_value = "calamus,lmdb")]
    rivals: Vec<Rival>,
    /// sizes: the memory that an engine may use, including the page cache, in MiB. 0 needs no
    /// cgroup and sets no limit.
    #[arg(long, default_value_t = 2048)]
    memory_mib: u32,
    /// sizes: the cgroup in which to create the limited one. Defaults to that of this process.
    #[arg(long, value_name = "DIR")]
    cgroup_parent: Option<PathBuf>,
    /// load: the number of documents of 200 B.
    #[arg(long, default_value_t = 3_300_000, value_parser = value_parser!(u64).range(1000..))]
    documents: u64,
    /// mixed: the number of entries.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    entries: u64,
    /// sizes and mixed: seconds per workload.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// Runs the chosen parts, each in a directory of its own.
pub async fn run(args: GrowthArgs) -> anyhow::Result<()> {
    for part in &args.only {
        let dir = args.common.temp_dir()?;
        match part {
            GrowthPart::Sizes => sizes::run(&args, dir.path()).await?,
            GrowthPart::Load => load::run(&args, dir.path()).await?,
            GrowthPart::Mixed => mixed::run(&args, dir.path()).await?,
        }
    }
    Ok(())
}
