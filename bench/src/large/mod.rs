//! Measures nodes that hold real amounts of data. Each case starts new nodes, prints a table, and
//! verifies what they have stored.
//!
//! ```text
//! entries      a cluster with small entries, and the bytes that their ordered load writes
//! checkpoints  the bytes and the latency of random puts, over whole checkpoints
//! cold         gets and puts of pages that are only on a slow disk
//! slow_reads   makes that disk slow, within a node's process
//! kubernetes   the load of Kubernetes on gigabytes, against etcd and against less data
//! millions     that load on millions of small objects, and a restart with them
//! limited      that load, lists and a seeding in a small cgroup
//! list         one streamed list of many large objects
//! resume       many watchers that resume from an old revision
//! leases       a failover with a million of etcd's leases
//! objects      loads, updates and verifies many objects
//! member       restarts and replaces a member of Calamus or etcd
//! memory       the memory of the nodes, against their budget
//! ```

mod checkpoints;
mod cold;
mod entries;
mod kubernetes;
mod leases;
mod limited;
mod list;
mod member;
mod memory;
mod millions;
mod objects;
mod resume;
// Declared for rustfmt. `cold` compiles it.
#[cfg(false)]
mod slow_reads;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::{ValueEnum, value_parser};

use crate::cases::{Scale, run_cases};
use crate::{Common, calamus};

/// The timeout of a step whose time grows with the data.
const LONG_LIMIT: Duration = Duration::from_secs(900);
const PAGE_BYTES: u64 = 8 << 10;
const MAX_DATA_MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum CaseName {
    /// Bytes written by a load in key order
    Ordered,
    /// Random puts over whole checkpoints, at the full rate and at half of it
    Checkpoints,
    /// Cold gets and puts, with 1 ms added to each read of the data file
    Cold,
    /// Kubernetes' objects with compaction, restarts and a new member
    Kubernetes,
    /// Kubernetes' objects at two sizes, on one node with a fixed memory budget
    Budget,
    /// Updates among ten million objects of 1 KiB on one node, and restarts after kill -9
    Millions,
    /// Updates, lists and a seeding in a cgroup that is far smaller than the data
    Cgroup,
    /// A streamed list of 150,000 objects of 10 KB on one node, warm and cold
    List,
    /// 10,000 watchers resume from 10,000 revisions back
    Resume,
    /// The leader is killed while it has a million of etcd's leases
    Leases,
}

/// Options of `large`.
#[derive(Clone, Debug, clap::Args)]
pub struct LargeArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<CaseName>,
    /// Also run `kubernetes`, `cgroup`, `list`, `resume` and `leases` on this system.
    #[arg(long, value_parser = ["etcd"])]
    vs: Option<String>,
    /// The data to load, in MiB. Defaults to 128 in `ordered`, 1024 in `checkpoints` and `cold`,
    /// and 8192 in `kubernetes`, `budget` and `cgroup`.
    #[arg(long, value_parser = value_parser!(u64).range(1..=MAX_DATA_MIB))]
    data_mib: Option<u64>,
    /// The second size of the data in `budget`, in MiB. The default is 32 GB.
    #[arg(long, default_value_t = 30_518, value_parser = value_parser!(u64).range(1..=MAX_DATA_MIB))]
    larger_mib: u64,
    /// The node's memory budget in `budget`, in MiB.
    #[arg(long, default_value_t = 4096)]
    budget_mib: u32,
    /// The size of an object. Defaults to 4096 in `kubernetes`, and 8000 in `budget` and `cgroup`.
    #[arg(long, value_parser = value_parser!(u16).range(2048..=8000))]
    object_bytes: Option<u16>,
    /// A factor for the counts of `millions`, `list`, `resume` and `leases`.
    #[arg(long, default_value = "1")]
    scale: Scale,
    /// The numbers of streams among which `resume` divides its watchers. Each gets a table.
    #[arg(long, value_delimiter = ',', default_value = "100,1")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    streams: Vec<u64>,
    /// The limit of each member's memory in `cgroup`, in MiB.
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u64).range(1..=MAX_DATA_MIB))]
    cgroup_mib: u64,
    /// The cgroup in which to create the limited ones. Defaults to that of this process.
    #[arg(long)]
    cgroup_parent: Option<PathBuf>,
    /// Seconds after which `cgroup` gives up on a system's start, round or seeding.
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..=LONG_LIMIT.as_secs()))]
    step_seconds: u64,
    /// Nodes of the cluster, in the cases that have more than one. They share one disk. A new member
    /// needs two, and `leases` three.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Rounds on the same data in `budget` and the cases after it.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Seconds per round of updates, and the most for a round of `cold`. With a compaction, a round
    /// takes twice as long.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// The number of checkpoints at each rate in `checkpoints`.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=100))]
    checkpoints: u64,
    #[command(flatten)]
    common: Common,
}

impl LargeArgs {
    /// Calamus, and then `None` for etcd if it is wanted.
    fn systems<'a>(&self, binary: &'a Path) -> Vec<Option<&'a Path>> {
        match self.vs {
            Some(_) => vec![Some(binary), None],
            None => vec![Some(binary)],
        }
    }

    fn round_length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

pub async fn run(args: LargeArgs) -> Result<()> {
    let binary = calamus::binary(args.common.binary.as_deref())?;
    run_cases(&args.only, async |case| {
        let home = args.common.temp_dir()?;
        let dir = &home.path().canonicalize()?;
        match case {
            CaseName::Ordered => entries::ordered(&args, &binary, dir).await,
            CaseName::Checkpoints => checkpoints::run(&args, &binary, dir).await,
            CaseName::Cold => cold::run(&args, &binary, dir).await,
            CaseName::Kubernetes => kubernetes::against_etcd(&args, &binary, dir).await,
            CaseName::Budget => kubernetes::budget(&args, &binary, dir).await,
            CaseName::Millions => millions::run(&args, &binary, dir).await,
            CaseName::Cgroup => limited::run(&args, &binary, dir).await,
            CaseName::List => list::run(&args, &binary, dir).await,
            CaseName::Resume => resume::run(&args, &binary, dir).await,
            CaseName::Leases => leases::run(&args, &binary, dir).await,
        }
    })
    .await
}
