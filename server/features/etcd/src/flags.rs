//! The flags for etcd's API.

use calamus_etcd::Retention;
use calamus_host::config::urls::Urls;
use clap::builder::FalseyValueParser;
use clap::{Args, value_parser};

const DEFAULT_PROGRESS_MS: u32 = 5000;
/// A change holds two values, and must fit one value of the engine.
pub(crate) const MAX_REQUEST_KIB: u32 = 4000;
const DEFAULT_REQUEST_KIB: u32 = 1536;
const DEFAULT_TXN_OPS: u32 = 128;
const DEFAULT_MAX_LEARNERS: u32 = 1;

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "etcd's API")]
pub(crate) struct EtcdConfig {
    /// The addresses that the member list gives to etcd's clients, written as for --etcd-listen.
    /// Default: those of --etcd-listen if there are any, or else the advertised address.
    #[arg(long, env = "CALAMUS_ETCD_ADVERTISE", value_name = "HOST:PORT")]
    pub etcd_advertise: Option<Urls>,
    /// With etcd's API, answer a plain /livez and /readyz as etcd does: with "ok", and a node that
    /// does not vote is not ready.
    #[arg(long, env = "CALAMUS_ETCD_PROBES", value_parser = FalseyValueParser::new())]
    pub etcd_probes: bool,
    /// While this node leads, compact the history to this age or length, such as 1h or
    /// 10000revisions. Default: only when a client asks.
    #[arg(long, env = "CALAMUS_ETCD_RETENTION", value_name = "LIMIT")]
    pub etcd_retention: Option<Retention>,
    /// Store only what differs between the versions of a value, even before `calamus cluster
    /// upgrade`. That switches the whole cluster for good. A new or upgraded cluster needs no flag.
    #[arg(long, env = "CALAMUS_ETCD_DELTAS", value_parser = FalseyValueParser::new())]
    pub etcd_deltas: bool,
    /// In etcd's API, let a token expire --token-s after its sign-in, even if it is in use.
    #[arg(long, env = "CALAMUS_ETCD_FIXED_TOKENS", value_parser = FalseyValueParser::new())]
    pub etcd_fixed_tokens: bool,
    /// Raise the alarm NOSPACE when the keys and their history would take more than this in etcd.
    /// It does not apply to named databases. Default: no quota.
    #[arg(
        long,
        env = "CALAMUS_ETCD_QUOTA_BYTES",
        value_parser = value_parser!(u64).range(1..),
        value_name = "BYTES"
    )]
    pub etcd_quota_bytes: Option<u64>,
    /// The interval of progress notifications for idle watchers that ask for them, in milliseconds.
    #[arg(
        long,
        env = "CALAMUS_ETCD_PROGRESS_MS",
        default_value_t = DEFAULT_PROGRESS_MS,
        value_parser = value_parser!(u32).range(100..),
        value_name = "MS"
    )]
    pub etcd_progress_ms: u32,
    /// The largest request, in KiB.
    #[arg(
        long,
        env = "CALAMUS_ETCD_REQUEST_KIB",
        default_value_t = DEFAULT_REQUEST_KIB,
        value_parser = value_parser!(u32).range(1..=i64::from(MAX_REQUEST_KIB)),
        value_name = "KIB"
    )]
    pub etcd_request_kib: u32,
    /// The most compares, and operations in each branch, of a transaction.
    #[arg(
        long,
        env = "CALAMUS_ETCD_TXN_OPS",
        default_value_t = DEFAULT_TXN_OPS,
        value_parser = value_parser!(u32).range(1..=10_000),
        value_name = "N"
    )]
    pub etcd_txn_ops: u32,
    /// Refuse `etcdctl member add --learner` while the cluster has this many learners.
    #[arg(
        long,
        env = "CALAMUS_ETCD_MAX_LEARNERS",
        default_value_t = DEFAULT_MAX_LEARNERS,
        value_parser = value_parser!(u32).range(0..=64),
        value_name = "N"
    )]
    pub etcd_max_learners: u32,
}
