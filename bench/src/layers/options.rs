//! The flags of `calamus-bench layers`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use crate::Common;
use crate::cases::Scale;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CaseName {
    /// Instructions for a put on a tree without an index, under Valgrind
    Instructions,
    /// Puts with one index
    Puts,
    /// A follower's processor time for a put with three indexes
    Follower,
    /// Building an index beside writers
    Build,
    /// Ranges of 100 documents
    Range,
    /// One hot counter
    Counter,
    /// Bytes a sample, once folded
    Bytes,
    /// Indexing text, and the best ten matches
    Text,
    /// Samples, one a transaction
    Singly,
    /// Samples in batches
    Batches,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Rival {
    /// In `puts`, `range`, `counter` and `text`
    Postgres,
    /// In `batches`. Needs `influxd` of version 1
    Influx,
    /// In `bytes`. Needs `promtool`
    Prometheus,
    /// FTS5, in `text`. It is built in
    Sqlite,
}

#[derive(Clone, Debug, clap::Args)]
pub struct LayersArgs {
    /// Run only these cases, separated by commas. By default all run.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) only: Vec<CaseName>,
    /// Also run on these systems, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) vs: Vec<Rival>,
    /// An earlier `calamus` of the same profile, with which `instructions` compares.
    #[arg(long, value_name = "BINARY")]
    pub(super) before: Option<PathBuf>,
    /// The folder that bench/drivers/layers_data.py has filled. Defaults to calamus-layers in the
    /// user's cache.
    #[arg(long)]
    pub(super) data: Option<PathBuf>,
    /// Multiplies the numbers of documents and series, by 0.01 to 100.
    #[arg(long, default_value = "1")]
    pub(super) scale: Scale,
    /// The memory budget of each node, if not its default.
    #[arg(long)]
    pub(super) memory_mib: Option<u32>,
    /// Seconds per round.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=100))]
    pub(super) rounds: u64,
    /// Seconds of `singly`.
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    pub(super) singly_seconds: u64,
    /// Seconds of `batches`, for each system.
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    pub(super) batches_seconds: u64,
    /// Clients in `puts`, `follower`, `build`, `range` and `counter`.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    pub(super) clients: u16,
    /// Clients that send batches: in `batches`, in `text`, and to fill a tree.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u16).range(1..))]
    pub(super) batch_clients: u16,
    /// Samples in flight in `singly`.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u16).range(1..))]
    pub(super) in_flight: u16,
    #[command(flatten)]
    pub(super) common: Common,
}

impl LayersArgs {
    pub(super) fn round_length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// A count times the scale, rounded up.
    pub(super) fn scaled(&self, count: u64) -> u64 {
        self.scale.of(count)
    }
}
