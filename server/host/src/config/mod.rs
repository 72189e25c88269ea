//! The configuration of a node. Flags override the environment, then the file, then the values
//! stored in the directory.
//!
//! `node.meta` stores the name, the listen address and the advertised address, so only the first
//! start needs more than `--dir`. On later starts, flags can change the addresses, but a different
//! name is rejected.

pub mod databases;
mod endpoint;

pub mod etcd_tls;
pub mod faults;
pub mod file;
pub mod flags;
pub mod initial_cluster;
pub mod memory;
pub mod node_dir;
pub mod overrides;
pub mod ports;
pub mod replica;
pub mod security;
mod seed_source;
mod sizes;
pub mod urls;
mod written_flags;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use calamus_engine::replica::SpaceOptions;
use calamus_proto::v1::{Aim, Setting};
use calamus_replication::options::Reach;
use clap::builder::{FalseyValueParser, Resettable};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::names::{node_name, zone_name};
use crate::peer::Peers;
use crate::process::log::LogFormat;
pub use endpoint::Endpoint;
pub use endpoint::EndpointList;
use file::ConfigFile;
use security::SecurityConfig;
pub use seed_source::PreferredSource;

/// The default log filter. It silences openraft, which logs every retry; Calamus logs the important
/// events itself.
pub const DEFAULT_LOG: &str = "info,openraft=error";

/// The intended role of a joining node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinAs {
    /// A voter as soon as it has caught up.
    Voter,
    /// A learner until it is promoted.
    Learner,
    /// A member that never votes.
    Observer,
}

impl From<JoinAs> for Aim {
    fn from(role: JoinAs) -> Aim {
        match role {
            JoinAs::Voter => Aim::Voter,
            JoinAs::Learner => Aim::Learner,
            JoinAs::Observer => Aim::Observer,
        }
    }
}

/// The flags of `calamus serve`, each with its environment variable.
#[derive(Clone, Debug, Args)]
pub struct NodeConfig {
    /// The directory of this node: its data, journal and identity.
    #[arg(long, env = "CALAMUS_DIR", value_parser = node_dir::parser(), value_name = "DIR")]
    pub dir: PathBuf,
    /// The name of this node. Required on the first start only.
    #[arg(long, env = "CALAMUS_NAME", value_parser = node_name, value_name = "NAME")]
    pub name: Option<String>,
    /// The address to listen on. Required on the first start only. Port 0 picks a free port, which
    /// later starts reuse.
    #[arg(long, env = "CALAMUS_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<Endpoint>,
    /// The address at which other nodes and clients reach this node, if it differs from --listen.
    #[arg(long, env = "CALAMUS_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<Endpoint>,
    /// On the first start, create a new cluster with this node as its only voter.
    #[arg(long, env = "CALAMUS_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// The address of a cluster member. `calamus serve` accepts several, separated by commas or as
    /// repeated flags.
    ///
    /// On the first start, the node joins that cluster. A node that lost its directory rejoins this
    /// way under its old name. On later starts, the node also looks for its peers there; this is
    /// needed once after all addresses change.
    #[arg(long, env = "CALAMUS_JOIN", value_name = "HOST:PORT")]
    pub join: Option<Endpoint>,
    /// The role of this node when it first joins.
    ///
    /// A voter starts as a learner until it has caught up. A learner waits for
    /// `calamus cluster promote`. An observer never votes. The default is the role of the replaced
    /// member with the same name, or otherwise voter.
    #[arg(long = "as", env = "CALAMUS_AS", value_name = "ROLE")]
    pub join_as: Option<JoinAs>,
    /// The source to seed this node from when it is new or lags too far.
    ///
    /// One of `any` (the follower that lags least), `leader`, `node:NAME`, `backup:TARGET` (the
    /// newest backups in a target from --config) or `backup:PLACE` (a directory or bucket). If the
    /// source fails, another node is used.
    #[arg(long, env = "CALAMUS_SEED_FROM", value_name = "WHAT")]
    pub seed_from: Option<PreferredSource>,
    /// The total rate at which this node seeds other nodes, in MiB per second; 0 means no limit.
    #[arg(
        long,
        env = "CALAMUS_SEED_MIB_S",
        default_value_t = 0,
        value_name = "MIB"
    )]
    pub seed_mib_s: u32,
    /// The maximum journal size that this node retains for a seeding, as its source or as the
    /// leader, in MiB.
    ///
    /// Choose more than the cluster writes during one seeding, or the seeding repeats. The same
    /// limit applies to the journal retained for the next backup.
    #[arg(
        long,
        env = "CALAMUS_SEED_HOLD_MIB",
        default_value_t = 8192,
        value_parser = clap::value_parser!(u32).range(64..),
        value_name = "MIB"
    )]
    pub seed_hold_mib: u32,
    /// Confirm that this directory was moved to another disk on purpose, and that the original has
    /// not run since.
    ///
    /// Needed once. Not needed after a rename within one file system. Without this flag a copied
    /// directory is rejected, because two directories must never vote as one node. NFS and XFS
    /// version 4 may need it after every remount. In that case, set the variable permanently and
    /// never start a copy.
    #[arg(long, env = "CALAMUS_DIRECTORY_WAS_MOVED", value_parser = FalseyValueParser::new())]
    pub directory_was_moved: bool,
    /// How long the first start waits for a --join address to respond, in seconds. The other node
    /// may still be starting.
    #[arg(
        long,
        env = "CALAMUS_JOIN_WAIT_S",
        default_value_t = 15,
        value_name = "S"
    )]
    pub join_wait_s: u32,
    /// For tests only: connect to the node NAME at this address instead of its advertised address.
    /// Can be repeated. Tests use it to insert a relay that breaks or slows one link.
    #[arg(long, hide = true, value_parser = reach_entry, value_name = "NAME=HOST:PORT")]
    pub reach: Vec<(String, Endpoint)>,
    /// The number of threads that run requests and the consensus.
    ///
    /// The default is half of the processors. The journal, checkpoints and long jobs have their own
    /// threads, and for a single client, cross-thread wake-ups cost more than a second thread
    /// gains.
    #[arg(
        long,
        env = "CALAMUS_WORKERS",
        default_value_t = default_workers(),
        value_parser = clap::value_parser!(u8).range(1..=64),
        value_name = "N"
    )]
    pub workers: u8,
    /// Start a checkpoint when the journal has grown by this much since the last checkpoint,
    /// in MiB. Unless it is given, it is less on a small disk.
    #[arg(
        long,
        env = "CALAMUS_CHECKPOINT_MIB",
        default_value_t = sizes::CHECKPOINT_MIB,
        value_parser = clap::value_parser!(u32).range(1..),
        value_name = "MIB"
    )]
    pub checkpoint_mib: u32,
    /// Retain at least this much checkpointed journal for lagging nodes, in MiB. Unless it is
    /// given, it is less on a small disk.
    #[arg(
        long,
        env = "CALAMUS_RETENTION_MIB",
        default_value_t = sizes::RETENTION_MIB,
        value_name = "MIB"
    )]
    pub retention_mib: u32,
    /// Memory for page versions, in MiB. It holds committed pages that are not in the data file
    /// yet, and pages that old snapshots still read. The page cache gets what they leave of 1.5
    /// times this size. Unless it is given, it follows --memory-mib, up or down.
    #[arg(
        long,
        env = "CALAMUS_VERSIONS_MIB",
        default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(4..),
        value_name = "MIB"
    )]
    pub versions_mib: u32,
    /// The maximum read rate of the scrub, in MiB per second; 0 disables the scrub.
    #[arg(
        long,
        env = "CALAMUS_SCRUB_MIB_S",
        default_value_t = 16,
        value_name = "MIB"
    )]
    pub scrub_mib_s: u32,
    /// The duration of one full scrub pass, in seconds, unless --scrub-mib-s slows it further.
    /// Damage is found within one pass.
    #[arg(
        long,
        env = "CALAMUS_SCRUB_PASS_S",
        default_value_t = 86_400,
        value_parser = clap::value_parser!(u32).range(1..),
        value_name = "S"
    )]
    pub scrub_pass_s: u32,
    /// Disk space to preallocate so that this node can finish accepted writes on a full disk,
    /// in MiB. Unless it is given, it grows with the node's files, up to the default or a sixteenth
    /// of the disk.
    #[arg(
        long,
        env = "CALAMUS_RESERVE_MIB",
        default_value_t = sizes::RESERVE_MIB,
        value_name = "MIB"
    )]
    pub reserve_mib: u32,
    /// The low mark: accept only deletes and drops when free space, excluding the reserve, falls
    /// below this, in MiB. Unless it is given, it is less on a small disk.
    #[arg(
        long,
        env = "CALAMUS_SPACE_LOW_MIB",
        default_value_t = sizes::SPACE_LOW_MIB,
        value_name = "MIB"
    )]
    pub space_low_mib: u32,
    /// The high mark: reject writes that grow the database when free space, excluding the reserve,
    /// falls below this, in MiB. Must be at least the low mark. Unless it is given, it is less on a
    /// small disk.
    #[arg(
        long,
        env = "CALAMUS_SPACE_HIGH_MIB",
        default_value_t = sizes::SPACE_HIGH_MIB,
        value_name = "MIB"
    )]
    pub space_high_mib: u32,
    /// The minimum election timeout, in milliseconds. The maximum is twice this value.
    #[arg(
        long,
        env = "CALAMUS_ELECTION_TIMEOUT_MS",
        default_value_t = 500,
        value_parser = clap::value_parser!(u32).range(50..=60_000),
        value_name = "MS"
    )]
    pub election_timeout_ms: u32,
    /// A TOML file with any of these flags, and with backup targets. See
    /// docs/operations/configuration.md.
    #[arg(long, env = "CALAMUS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The filter for the log on stderr, such as `info` or `warn,calamus_replication=debug`.
    #[arg(long, env = "CALAMUS_LOG", default_value = DEFAULT_LOG, value_name = "FILTER")]
    pub log: String,
}

/// Makes `command` treat empty environment variables as unset, as from `CALAMUS_NAME=${NAME:-}` in
/// a Compose file.
pub fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| {
        arg.get_env()
            .is_some_and(|name| std::env::var_os(name).is_some_and(|value| value.is_empty()))
    };
    command.mut_args(|arg| {
        if is_empty(&arg) {
            arg.env(Resettable::Reset)
        } else {
            arg
        }
    })
}

fn default_workers() -> u8 {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    u8::try_from((processors / 2).clamp(1, 64)).expect("at most 64")
}

/// A [`NodeConfig`] with any number of `--join` addresses.
///
/// New flags go here. Programs build `NodeConfig` with struct literals, so it cannot gain fields.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("join", |join| join.action(ArgAction::Append).value_parser(Endpoint::list)))]
pub struct ServeConfig {
    /// `from_global` reads the flag without declaring it again. This field must come first: it
    /// consumes the lists, which `node.join` could not hold.
    #[arg(id = "join", from_global)]
    join_lists: Vec<EndpointList>,
    #[command(flatten)]
    pub node: NodeConfig,
    /// Write the journal from a thread, even if the kernel allows io_uring.
    #[arg(long, env = "CALAMUS_NO_IO_URING", value_parser = FalseyValueParser::new())]
    pub no_io_uring: bool,
    /// The zone of this node: a name for the machines that can fail together.
    ///
    /// The copies of each database spread over the zones, and health says whether the loss of a zone
    /// is survived.
    #[arg(long, env = "CALAMUS_ZONE", value_parser = zone_name, value_name = "NAME")]
    pub zone: Option<String>,
    #[command(flatten)]
    pub memory: memory::MemoryConfig,
    #[command(flatten)]
    pub monitoring: MonitoringConfig,
    #[command(flatten)]
    pub security: SecurityConfig,
    #[command(flatten)]
    pub etcd: etcd_tls::EtcdPortFlags,
    #[command(flatten)]
    pub replica: replica::ReplicaConfig,

    #[command(flatten)]
    pub databases: databases::DatabasesConfig,
    /// All flags as they were parsed, those of the features too.
    #[arg(skip)]
    matches: ArgMatches,
    /// How this node calls others. It is set when the certificates are loaded.
    #[arg(skip)]
    pub peers: Peers,
    /// The arguments that all this came from, for a reload.
    #[arg(skip)]
    pub arguments: Option<Vec<OsString>>,
    /// The file of `--config`, if it has been read.
    #[arg(skip)]
    pub file: Option<ConfigFile>,
    /// All values, with their sources.
    #[arg(skip)]
    pub settings: Vec<Setting>,
    /// If set, it replaces `--bootstrap` and `--join`.
    #[arg(skip)]
    pub initial_cluster: Option<initial_cluster::InitialCluster>,
    /// What a feature's command passes to that feature, by type.
    #[arg(skip)]
    pub extensions: hyper::http::Extensions,
    /// Set by a feature that starts the node by other flags.
    #[arg(skip)]
    pub ports: ports::PortSettings,
    /// Set in the configuration of each database of the catalog.
    #[arg(skip)]
    pub named: Option<databases::Named>,

    /// Set by the simulation.
    #[arg(skip)]
    pub overrides: overrides::Overrides,
}

/// The flags for metrics and the log.
#[derive(Clone, Debug, Args)]
pub struct MonitoringConfig {
    /// The form of the log's lines.
    #[arg(
        long,
        env = "CALAMUS_LOG_FORMAT",
        value_enum,
        default_value_t = LogFormat::Plain,
        value_name = "FORMAT"
    )]
    pub log_format: LogFormat,
    /// Log reads and writes that take this long, in milliseconds; 0 for none. At most one line a
    /// second for each kind.
    #[arg(long, env = "CALAMUS_SLOW_MS", default_value_t = DEFAULT_SLOW_MS, value_name = "MS")]
    pub slow_ms: u32,
    /// Also serve /metrics, /livez and /readyz at these addresses, separated by commas: without TLS
    /// and to any caller, or after https:// with the certificates of --cert-file.
    #[arg(long, env = "CALAMUS_METRICS_LISTEN", value_name = "HOST:PORT")]
    pub metrics_listen: Option<urls::Urls>,
    /// Do not time calls and frames, and do not serve /metrics.
    #[arg(long, env = "CALAMUS_NO_METRICS", value_parser = FalseyValueParser::new())]
    pub no_metrics: bool,
}

const DEFAULT_SLOW_MS: u32 = 1000;

impl Deref for ServeConfig {
    type Target = NodeConfig;

    fn deref(&self) -> &NodeConfig {
        &self.node
    }
}

impl ServeConfig {
    /// `node`, with the default for every other flag in `declared`.
    pub fn new(node: &NodeConfig, declared: &Command) -> ServeConfig {
        ServeConfig {
            node: node.clone(),
            ..ServeConfig::defaults(declared)
        }
    }

    /// The default for every flag in `declared`, whatever the environment holds. `dir` is empty.
    pub fn defaults(declared: &Command) -> ServeConfig {
        let matches = flags::default_matches(declared);
        ServeConfig::of_matches(matches).expect("the defaults are valid")
    }

    fn of_matches(matches: ArgMatches) -> Result<ServeConfig, clap::Error> {
        let config = ServeConfig::from_arg_matches(&matches)?;
        Ok(ServeConfig { matches, ..config })
    }

    /// The flags that a feature has added to `calamus serve`.
    ///
    /// # Panics
    /// If no feature has declared them.
    pub fn flags<F: FromArgMatches>(&self) -> F {
        F::from_arg_matches(&self.matches).expect("the flags were declared and parsed")
    }

    /// Clears the flags that apply to a single start. The directory records the listen address, which
    /// port 0 would change.
    pub fn clear_one_time_flags(&mut self) {
        let config = &mut self.node;
        config.name = None;
        config.listen = None;
        config.advertise = None;
        config.join_as = None;
        config.bootstrap = false;
        // The flag applies to one start, the environment variable to every start.
        config.directory_was_moved &= std::env::var_os("CALAMUS_DIRECTORY_WAS_MOVED").is_some();
    }

    /// The `--join` addresses in their given order, without duplicates.
    pub fn hosts(&self) -> Vec<String> {
        let mut hosts = Vec::new();
        let given = self.join.iter().chain(self.join_lists.iter().flatten());
        for host in given.map(ToString::to_string) {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts
    }
}

impl NodeConfig {
    /// The reserve and the free space marks for the engine.
    ///
    /// # Errors
    /// If the high mark is below the low mark.
    pub fn space(&self) -> Result<SpaceOptions, Failure> {
        if self.space_high_mib < self.space_low_mib {
            return Err(Failure::new(
                "the free space marks are the wrong way round",
                format!(
                    "the high mark is {} MiB, the low mark {} MiB",
                    self.space_high_mib, self.space_low_mib
                ),
                "set --space-high-mib (rejects growth) to at least --space-low-mib (rejects all \
                 but deletes)",
            ));
        }
        let bytes = |mib: u32| u64::from(mib) << 20;
        let mut space = SpaceOptions::default();
        space.reserve_bytes = bytes(self.reserve_mib);
        space.low_bytes = bytes(self.space_low_mib);
        space.high_bytes = bytes(self.space_high_mib);
        Ok(space)
    }

    /// The address overrides from `--reach`.
    ///
    /// # Errors
    /// If a node is listed twice.
    pub fn reach(&self) -> Result<Reach, Failure> {
        let mut overrides = BTreeMap::new();
        for (name, address) in &self.reach {
            let earlier = overrides.insert(name.clone(), address.to_string());
            if earlier.is_some() {
                return Err(Failure::new(
                    "cannot use --reach",
                    format!("{name} is listed twice"),
                    "list each node once",
                ));
            }
        }
        Ok(Reach::new(overrides))
    }

    /// The range from which each election timeout is drawn.
    #[must_use]
    pub fn election_timeout(&self) -> std::ops::Range<Duration> {
        let least = Duration::from_millis(u64::from(self.election_timeout_ms));
        least..2 * least
    }

    /// The heartbeat interval: a fifth of the minimum election timeout, so that four heartbeats can
    /// be lost.
    #[must_use]
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(u64::from(self.election_timeout_ms / 5))
    }
}

/// Parses `NAME=HOST:PORT`.
fn reach_entry(text: &str) -> Result<(String, Endpoint), String> {
    let (name, address) = text
        .split_once('=')
        .ok_or_else(|| format!("`{text}` is not NAME=HOST:PORT: there is no `=`"))?;
    Ok((node_name(name)?, address.parse()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reach_entry_names_a_node_and_an_address() {
        let address: Endpoint = "127.0.0.1:1".parse().unwrap();
        assert_eq!(
            reach_entry("n2=127.0.0.1:1"),
            Ok(("n2".to_owned(), address))
        );
        for bad in ["n2", "=127.0.0.1:1", "n2=", "n2=nowhere", "a b=127.0.0.1:1"] {
            assert!(reach_entry(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn join_accepts_lists_and_repeated_flags() {
        let hosts = |flags: &[&str]| {
            let command = ServeConfig::augment_args(Command::new("serve"));
            let matches = command
                .try_get_matches_from([&["serve", "--dir", "d"], flags].concat())
                .ok()?;
            Some(
                <ServeConfig as clap::FromArgMatches>::from_arg_matches(&matches)
                    .unwrap()
                    .hosts(),
            )
        };
        assert_eq!(hosts(&["--join", ""]), Some(Vec::new()));
        for list in ["a:1,b:2", " a:1, b:2,", "a:1 b:2", "a:1;\nb:2\n"] {
            assert_eq!(
                hosts(&["--join", list]).unwrap(),
                ["a:1", "b:2"],
                "{list:?}"
            );
        }
        assert_eq!(
            hosts(&["--join", "b:2", "--join", "a:1,b:2"]).unwrap(),
            ["b:2", "a:1"]
        );
        assert_eq!(hosts(&["--join", "a:1,b"]), None);
    }
}
