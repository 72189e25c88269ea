//! The flags of `calamus-bench transactions`.

use std::time::Duration;

use clap::{ValueEnum, value_parser};

use crate::Common;

pub const NODES: usize = 3;
/// The same load runs for this long before each measurement.
pub const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CaseName {
    /// Transfers between many accounts
    Transfers,
    /// Transfers between ten accounts
    Contended,
    /// Many keys that expire, beside other writers
    Expiry,
    /// Puts from Python's asyncio
    Python,
    /// Puts from Node
    Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Rival {
    /// In all cases but `expiry`. Needs Go, and etcd 3.7 as from tests/go/with-etcd
    Etcd,
    /// In `transfers` and `contended`
    Postgres,
}

#[derive(Clone, Debug, clap::Args)]
pub struct TransactionsArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) only: Vec<CaseName>,
    /// Also run on these systems, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) vs: Vec<Rival>,
    /// Seconds per round.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    pub(super) seconds: u32,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    pub(super) rounds: u32,
    /// Accounts in `transfers`.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(2..))]
    pub(super) accounts: u64,
    /// Clients in `transfers` and `contended`.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    pub(super) clients: u16,
    /// Keys in `expiry`.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1..))]
    pub(super) keys: u32,
    /// Seconds for writing those keys. The first is due after that.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    pub(super) load_seconds: u32,
    /// Seconds within which all of those keys are due.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u32).range(1..))]
    pub(super) expiry_seconds: u32,
    /// Puts a second of the other writers in `expiry`.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(super) rate: u32,
    /// Puts in flight in `python` and `node`.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u16).range(1..))]
    pub(super) in_flight: u16,
    #[command(flatten)]
    pub(super) common: Common,
}

impl TransactionsArgs {
    pub(super) fn round_length(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}
