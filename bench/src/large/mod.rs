//! Measures nodes that hold real amounts of data. Each case starts new nodes, prints a table, and
//! verifies what they have stored.
//!
//! ```text
//! entries      a cluster with small entries, and the bytes that their ordered load writes
//! checkpoints  the bytes and the latency of random puts, over whole checkpoints
//! cold         gets and puts of pages that are only on a slow disk
//! slow_reads   makes that disk slow, within a node's process
//! objects      the load of Kubernetes on many objects
//! member       restarts and replaces a member of Calamus or etcd
//! memory       the memory of the nodes, against their budget
//! ```

mod checkpoints;
mod cold;
mod entries;
mod member;
mod memory;
mod objects;
// Declared for rustfmt. `cold` compiles it.
#[cfg(false)]
mod slow_reads;

use std::time::Duration;

use anyhow::Result;
use clap::{ValueEnum, value_parser};

use crate::cases::run_cases;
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
}

/// Options of `large`.
#[derive(Clone, Debug, clap::Args)]
pub struct LargeArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<CaseName>,
    /// Also run `kubernetes` on this system.
    #[arg(long, value_parser = ["etcd"])]
    vs: Option<String>,
    /// The data to load, in MiB. Defaults to 128 in `ordered`, 1024 in `checkpoints` and `cold`,
    /// and 8192 in `kubernetes` and `budget`.
    #[arg(long, value_parser = value_parser!(u64).range(1..=MAX_DATA_MIB))]
    data_mib: Option<u64>,
    /// The second size of the data in `budget`, in MiB.
    #[arg(long, default_value_t = 20_480, value_parser = value_parser!(u64).range(1..=MAX_DATA_MIB))]
    larger_mib: u64,
    /// The node's memory budget in `budget`, in MiB.
    #[arg(long, default_value_t = 4096)]
    budget_mib: u32,
    /// The size of an object in `kubernetes` and `budget`.
    #[arg(long, default_value_t = 4096, value_parser = value_parser!(u16).range(2048..=8000))]
    object_bytes: u16,
    /// Nodes of the cluster, except in `budget`. They share one disk. A new member needs two.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Seconds per round in `kubernetes` and `budget`, and the most for a round of `cold`.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// The number of checkpoints at each rate in `checkpoints`.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=100))]
    checkpoints: u64,
    #[command(flatten)]
    common: Common,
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
            CaseName::Kubernetes => objects::kubernetes(&args, &binary, dir).await,
            CaseName::Budget => objects::budget(&args, &binary, dir).await,
        }
    })
    .await
}
