//! The flags of `calamus-bench databases`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use crate::Common;
use crate::cases::Scale;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CaseName {
    /// 1,000 idle databases
    Idle,
    /// Creating a database, and the first write to a closed one
    Create,
    /// System calls of open databases with few or no puts; needs perf and root
    Quiet,
    /// Ten busy databases, through the Rust client
    Ten,
    /// Ten busy databases, through etcd's API
    TenEtcdApi,
    /// A hundred busy databases
    Hundred,
    /// A node killed under a hundred busy databases
    Kill,
    /// A node frozen under a hundred busy databases
    Freeze,
    /// The command `calamus put` under a frozen leader, of `default` and of a named database
    FrozenPut,
    /// The same under a leader that is cut off from its peers, but not from the command
    CutOffPut,
    /// A database beside an overloaded one
    Overload,
    /// Tenants that compete for the same nodes, through etcd's API
    Tenants,
    /// Instructions for a put, a get and a list of a lone tenant, under Valgrind
    TenantInstructions,
    /// Instructions for a put on a cluster with one database, under Valgrind
    Instructions,
}

/// The phases of `tenants`, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// The neighbour floods writes
    Writes,
    /// The neighbour lists all its data in a loop
    Lists,
    /// The neighbour opens watchers until it is refused
    Watchers,
    /// The neighbour opens connections until it is refused
    Connections,
    /// The neighbour sends wrong passwords
    Passwords,
    /// Two tenants list with 64 and 4 listers
    Shares,
    /// 40 databases list at once
    Crowd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Rival {
    /// A cluster of etcd 3.7 for each database, in `ten` and `ten-etcd-api`
    Etcd,
}

#[derive(Clone, Debug, clap::Args)]
pub struct DatabasesArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) only: Vec<CaseName>,
    /// Also run on this system.
    #[arg(long, value_enum)]
    pub(super) vs: Option<Rival>,
    /// An earlier `calamus` of the same profile, with which `instructions` and `tenant-instructions`
    /// compare.
    #[arg(long, value_name = "BINARY")]
    pub(super) before: Option<PathBuf>,
    /// Multiplies the numbers of databases, and the calls that Valgrind counts, by 0.01 to 100.
    #[arg(long, default_value = "1")]
    pub(super) scale: Scale,
    /// The memory budget of each node. Without it, tenants get 1024, and other cases the default.
    #[arg(long)]
    pub(super) memory_mib: Option<u32>,
    /// Seconds per round, and for which `idle` and `quiet` observe the nodes.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) seconds: u64,
    /// Number of rounds, and of faults.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=100))]
    pub(super) rounds: u64,
    /// Seconds of `hundred`. From 2400 on, it also reports the growth of the memory after minute 20.
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) hundred_seconds: u64,
    /// Callers of each database in `ten` and `ten-etcd-api`.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u16).range(1..))]
    pub(super) ten_clients: u16,
    /// Callers of each database in `hundred`, `kill` and `freeze`.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    pub(super) hundred_clients: u16,
    /// Callers of the overloaded database, and of the neighbour that floods writes in `tenants`.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u16).range(1..))]
    pub(super) overload_clients: u16,
    /// The overloaded database's quota of writes a second. 0 means none.
    #[arg(long, default_value_t = 0)]
    pub(super) overload_quota: u32,
    /// The nodes' `--database-share`, if not their default.
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(1..=100))]
    pub(super) database_share: Option<u8>,
    /// Run only these phases of `tenants`, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Seconds of each phase of `tenants`.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..=86_400))]
    phase_seconds: u64,
    /// The size of a tenant's list.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=100))]
    pub(super) list_mib: u64,
    /// The data that the neighbour lists in `tenants`.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(1..=65_536))]
    pub(super) neighbour_mib: u64,
    #[command(flatten)]
    pub(super) common: Common,
}

impl DatabasesArgs {
    pub(super) fn round_length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    pub(super) fn phase_length(&self) -> Duration {
        Duration::from_secs(self.phase_seconds)
    }

    pub(super) fn has_phase(&self, phase: Phase) -> bool {
        self.phases.is_empty() || self.phases.contains(&phase)
    }

    /// Names for `count` databases, times the scale.
    pub(super) fn names(&self, count: u64) -> Vec<String> {
        let numbers = 0..self.scale.of(count);
        numbers.map(|number| format!("db-{number:04}")).collect()
    }
}
