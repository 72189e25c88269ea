//! Benchmarks of replicas and stand-by nodes, compared with PostgreSQL's cascading standbys.
//!
//! ```text
//! lag          the time from commit to visible, in a chain and in a tree of many processes
//! costs        the leader's processor time, and an idle replica
//! faults       a frozen child and a lost parent
//! simulation   thousands of replicas in one process
//! switch       a planned switch and back
//!
//! fleet        a cluster with replica processes
//! load         puts at a fixed rate, and readers that wait for them
//! named        the named databases of a switch
//! ```

mod costs;
mod faults;
mod fleet;
mod lag;
mod load;
mod named;
mod simulation;
mod switch;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use tempfile::TempDir;

use crate::cases::run_cases;
use crate::{Common, calamus};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CaseName {
    /// Commit to visible after three hops
    Hops,
    /// Commit to visible on many replicas, and whether their files are equal
    Many,
    /// The leader's processor time with many replicas and with four
    Leader,
    /// The memory and processor time of an idle replica
    Idle,
    /// The cluster's rate with a frozen child
    Frozen,
    /// The time until the children of a lost parent follow another
    Killed,
    /// A simulated tree in which half of the replicas die
    Simulated,
    /// A planned switch and back
    Switch,
}

#[derive(Clone, Debug, clap::Args)]
pub struct ReplicasArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<CaseName>,
    /// Also run `hops` and `many` on this system.
    #[arg(long, value_parser = ["postgres"])]
    vs: Option<String>,
    /// Seconds per round.
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// Number of rounds.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Puts a second in `hops`.
    #[arg(long, default_value_t = 1000)]
    hops_rate: u32,
    /// Puts a second in `many`, `leader` and `killed`.
    #[arg(long, default_value_t = 100)]
    rate: u32,
    /// Replica processes in `many` and `leader`.
    #[arg(long, default_value_t = 100)]
    replicas: usize,
    /// Replicas in `simulated`.
    #[arg(long, default_value_t = 10_000)]
    simulated: usize,
    /// The seed of the first round of `simulated`.
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Data to preload for `switch`, in MiB. Each node of both sites stores a copy.
    #[arg(long, default_value_t = 1024)]
    data_mib: u64,
    /// Nodes of each site in `switch`.
    #[arg(long, default_value_t = 3)]
    site_nodes: usize,
    /// Named databases in `switch`. Each has a writer with up to two puts a second.
    #[arg(long, default_value_t = 0)]
    databases: usize,
    #[command(flatten)]
    common: Common,
}

impl ReplicasArgs {
    fn round_length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.seconds > 0 && self.rounds > 0,
            "seconds and rounds must be greater than 0"
        );
        ensure!(
            self.rate > 0 && self.hops_rate > 0,
            "rates must be greater than 0"
        );
        ensure!(
            self.replicas > 0 && self.simulated > 0 && self.site_nodes > 0,
            "the numbers of replicas and nodes must be greater than 0"
        );
        Ok(())
    }
}

/// The binary and the directory of one case.
struct Setup {
    binary: PathBuf,
    home: TempDir,
}

pub async fn run(args: ReplicasArgs) -> Result<()> {
    args.check()?;
    run_cases(&args.only, async |case| run_case(case, &args).await).await
}

async fn run_case(case: CaseName, args: &ReplicasArgs) -> Result<()> {
    let setup = || {
        let binary = calamus::binary(args.common.binary.as_deref())?;
        let home = args.common.temp_dir()?;
        anyhow::Ok(Setup { binary, home })
    };
    match case {
        CaseName::Hops => lag::hops(args, &setup()?).await,
        CaseName::Many => lag::many(args, &setup()?).await,
        CaseName::Leader => costs::leader(args, &setup()?).await,
        CaseName::Idle => costs::idle(args, &setup()?).await,
        CaseName::Frozen => faults::frozen_child(args, &setup()?).await,
        CaseName::Killed => faults::lost_parent(args, &setup()?).await,
        CaseName::Switch => switch::run(args, &setup()?).await,
        CaseName::Simulated => simulation::run(args),
    }
}
