//! Runs a whole cluster, with its clients and its faults, on one thread and from one seed.
//! `docs/internals/simulation.md` explains how to use it and how to extend it.
//!
//! A module uses only those listed after it, except that all write to the trace.
//!
//! | module | job |
//! | --- | --- |
//! | `scenarios` | tests of whole nodes, with chosen faults |
//! | `search` | runs many seeds, each in a process |
//! | `year` | a run with `--year` |
//! | `run` | the phases of one run |
//! | `sites` | the replicas and the stand-by site of a run with `--replicas` |
//! | `backups` | the location, the clone and the checks of a run with `--backups` |
//! | `databases` | the operator, the clients and the checks of a run with `--databases` |
//! | `load` | the clients, and the promises that they check |
//! | `operator` | changes of membership, upgrades, backups and restores |
//! | `repairs` | waits until no rot is left |
//! | `rollback` | returns a disk or a folder to an earlier image |
//! | `faults` | what goes wrong, and when |
//! | `loss` | damages or removes any part of one node's files |
//! | `cluster` | the nodes, their disks, and the rules between them |
//! | `plan` | the sizes and timeouts that a seed draws |
//! | `heap` | the allocator |
//! | `kernel` | the crate `calamus-kernel`: threads, clocks and sockets in place of the real ones |
//! | `trace` | the record of a run |

mod backups;
mod cluster;
mod databases;
mod faults;
mod heap;
mod load;
mod loss;
mod operator;
mod plan;
mod repairs;
mod rollback;
mod run;
#[cfg(test)]
mod scenarios;
mod search;
mod sites;
mod trace;
mod year;

use std::num::NonZeroUsize;
use std::process::ExitCode;

use calamus_disk::FailPoints;
use calamus_kernel as kernel;
use clap::Parser;
use clap::builder::PossibleValuesParser;
use tracing_subscriber::filter::Targets;

const DEFAULT_LOG: &str = "info,openraft=error";
/// The multiples of this seed have the loads of the layers, which take much processor time.
const SEED_WITH_LAYERS: u64 = 10;

/// The fail points that the simulation is known to find.
const PLANTED_BUGS: [&str; 41] = [
    "acknowledge_before_sync",
    "vote_not_synced",
    "enable_leader_restore",
    "read_index_without_quorum",
    "staged_kept_after_refusal",
    "session_result_not_in_batch",
    "checkpoint.pages_before_target",
    "journal.truncation_not_synced",
    "journal.lock_not_awaited",
    "journal.short_write_accepted",
    "journal.uncertain_end_forgotten",
    "journal.mark_ignored",
    "refill.folder_not_synced",
    "copies.rename_not_synced",
    "planner.trusts_wall_clock",
    "seed.no_sync_before_switch",
    "range_check_skipped",
    "index_hook_skipped",
    "index.delete_not_logged",
    "etcd.hub_splits_revision",
    "sessions.stored_floor_ignored",
    "copies.unlisted_displaced",
    "copies.deleted_by_any_catalog",
    "copies.opening_not_noted",
    "copies.drop_record_ignored",
    "refill.before_quorum_applies",
    "rollback.short_wait",
    "rollback.refusal_forgotten",
    "rollback.closed_vote_unread",
    "rollback.closing_forgotten",
    "relay.ships_before_commit",
    "relay.beacon_without_quorum",
    "relay.reused_answer",
    "relay.no_chain_check",
    "relay.log_end_not_saved",
    "relay.database_not_saved",
    "relay.namesake_ends_fence",
    "routes.forwarder_trusted",
    "routes.incarnations_mix",
    "sites.converted_without_saving",
    "backups.own_clock_trusted",
];

/// Simulates a cluster with faults, once for each seed, and checks its promises.
///
/// Exits with 1 if a promise is broken. The same sources and the same seed give the same run.
#[derive(Parser)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// The number of seeds that run at once. The default is the number of processors.
    #[arg(long, default_value_t = processors(), hide_default_value = true)]
    jobs: NonZeroUsize,
    /// Print the whole trace of each run.
    #[arg(long)]
    trace: bool,
    /// Which log lines of the nodes and clients the trace shows.
    #[arg(long, default_value = DEFAULT_LOG, value_parser = filter, value_name = "FILTER")]
    log: String,
    /// Run each seed in two processes, and fail if their traces differ.
    #[arg(long)]
    twice: bool,
    /// Continue after a seed has failed.
    #[arg(long)]
    keep_going: bool,
    /// Begin each run with this many voters. By default, the seed draws three or five.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=5))]
    voters: Option<u8>,
    /// Use this kind of fault, in place of those that the seed draws. A rollback, --replicas and
    /// --databases still adapt them.
    #[arg(long, value_enum, value_name = "KIND")]
    fault: Option<plan::Kind>,
    /// Use this extra load, in place of those that the seed draws.
    #[arg(long, value_enum, value_name = "NAME", conflicts_with_all = ["replicas", "databases", "backups"])]
    load: Option<plan::Extra>,
    /// Add replicas and a stand-by site, which the operator switches to or promotes.
    #[arg(long, conflicts_with = "voters")]
    replicas: bool,
    /// Create, move and drop named databases on four or five nodes, with power cuts after their steps.
    /// With --replicas, the sites have named databases instead.
    #[arg(long, conflicts_with_all = ["voters", "layers"])]
    databases: bool,
    /// Take scheduled backups to a location that loses files, is replaced, unmounted or shared with a
    /// clone, and restore what health reports.
    #[arg(long, conflicts_with_all = ["voters", "layers", "replicas", "databases", "fault"])]
    backups: bool,
    /// Run a secure cluster for a year with a light load, and skip the idle time of each day.
    #[arg(long, conflicts_with_all = ["voters", "layers", "replicas", "databases", "backups", "fault"])]
    year: bool,
    /// Use indexes, text, counters and series in each run. By default, every tenth seed does.
    #[arg(long)]
    layers: bool,
    /// Give all nodes a deliberate bug, which some seed should then find.
    #[arg(long, value_parser = PossibleValuesParser::new(PLANTED_BUGS), value_name = "BUG")]
    plant: Option<String>,
    /// Run the first seed without a child process. The environment must be empty.
    #[arg(long)]
    in_this_process: bool,
    /// Standard input is the memory for the heap. Only a search passes this, to its child processes.
    #[arg(long, hide = true)]
    lent_heap: bool,
}

fn processors() -> NonZeroUsize {
    std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)
}

fn filter(text: &str) -> Result<String, String> {
    match text.parse::<Targets>() {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!("{error}; a filter looks like `{DEFAULT_LOG}`")),
    }
}

impl Arguments {
    /// The flags that decide the run of `seed`.
    fn flags_for(&self, seed: u64) -> Vec<String> {
        let mut flags = vec![format!("--seed={seed}")];
        if let Some(bug) = &self.plant {
            flags.push(format!("--plant={bug}"));
        }
        if let Some(voters) = self.voters {
            flags.push(format!("--voters={voters}"));
        }
        if let Some(kind) = self.fault {
            flags.push(format!("--fault={kind:?}"));
        }
        if let Some(extra) = self.load {
            flags.push(format!("--load={extra:?}"));
        }
        if self.replicas {
            flags.push("--replicas".to_owned());
        }
        if self.databases {
            flags.push("--databases".to_owned());
        }
        if self.backups {
            flags.push("--backups".to_owned());
        }
        if self.year {
            flags.push("--year".to_owned());
        }
        if self.layers {
            flags.push("--layers".to_owned());
        }
        if self.log != DEFAULT_LOG {
            flags.push(format!("--log={}", self.log));
        }
        flags
    }

    /// The command that repeats the run of `seed`.
    fn command_for(&self, seed: u64) -> String {
        let program = std::env::args().next().unwrap_or_default();
        let twice = if self.twice { " --twice" } else { "" };
        format!(
            "{program} {}{twice} --trace",
            self.flags_for(seed).join(" ")
        )
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    FailPoints::obey_environment();
    let needs_fail_points = arguments.plant.is_some() || arguments.year;
    if needs_fail_points && !FailPoints::obeys_environment() {
        eprintln!(
            "--plant and --year need fail points, and this build has none; use `--profile simulation`"
        );
        return ExitCode::from(2);
    }
    if arguments.in_this_process {
        let log = arguments.log.parse().expect("clap has checked it");
        let planted = arguments.plant.unwrap_or_default();
        if arguments.year {
            let whole_year = move || year::run(planted);
            run::simulate_with(arguments.seed, log, arguments.lent_heap, whole_year);
        }
        let given = plan::Given {
            voters: arguments.voters,
            fault: arguments.fault,
            extra: arguments.load,
            has_replicas: arguments.replicas,
            has_databases: arguments.databases,
            has_schedule: arguments.backups,
            uses_layers: arguments.layers || arguments.seed.is_multiple_of(SEED_WITH_LAYERS),
        };
        run::simulate(arguments.seed, given, planted, log, arguments.lent_heap);
    }
    search::search(&arguments)
}
