//! `calamus drill`: injects faults into a cluster under load and prints a verdict.

mod live;
mod show;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_drill::checker::{self, Bounds};
use calamus_drill::history::file::{self, AnyHistory};
use calamus_drill::report::{About, page};
use calamus_drill::rival::kill_leaders;
use calamus_drill::scenario::{self, Monitoring, RunningCluster, Scenario, Settings};
use calamus_drill::timeline::{Gap, Timeline};
use calamus_drill::verdict::Run;
use calamus_harness::{Cluster, Plan};
use calamus_host::config::Endpoint;
use calamus_host::failure::{Exit, Failure};
use clap::{Args, ValueEnum};
use live::Live;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::common::print;
use crate::credentials::{CredentialFlags, user_peers};

/// Injects faults into a cluster under load and reports whether any write was lost. By default it
/// runs the standard scenarios, each on a temporary three-node cluster on this machine. Exits with
/// 0 if all verdicts are good, else with 4.
#[derive(Debug, Args)]
pub struct DrillArgs {
    /// Run this scenario instead of the standard list. Can be repeated.
    #[arg(long = "scenario", value_name = "NAME", value_parser = scenario::find)]
    scenarios: Vec<Scenario>,
    /// The number of rounds per scenario. Default: as shown by --list, or 3 with --endpoints.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// The seed of all random choices. Timing still varies between runs. Default: a random seed.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The approximate number of calls per second.
    #[arg(
        long,
        default_value_t = 600,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(10..=100_000)
    )]
    rate: u32,
    /// Create the scratch clusters in this directory. Default: the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    within: Option<PathBuf>,
    /// Run the scratch clusters with TLS and access control.
    #[arg(long)]
    tls: bool,
    /// List the nodes of the running scenario in this file, for `file_sd_configs` of Prometheus.
    #[arg(long, value_name = "FILE", conflicts_with = "endpoints")]
    targets: Option<PathBuf>,
    /// Leave each kill, cut and disk fault in place this much longer, so that alerts can fire.
    #[arg(
        long,
        value_name = "SECONDS",
        conflicts_with = "endpoints",
        default_value_t = 0
    )]
    hold: u16,
    /// Keep the directories and histories of failed scenarios, and print their location.
    #[arg(long)]
    keep: bool,
    /// Write an HTML page with a timeline of each scenario.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Repeat the drill on three etcd nodes and compare the write gaps. Requires
    /// `--scenario kill-leader` and an installed `etcd`.
    #[arg(long, value_name = "RIVAL")]
    vs: Option<Rival>,
    /// Drill a cluster that is in use. Each round transfers its leadership and briefly freezes the
    /// processes named by --pid-file. Requires --i-mean-it.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "A,B,C",
        conflicts_with_all = ["scenarios", "within", "keep", "vs", "tls"]
    )]
    endpoints: Vec<Endpoint>,
    /// With --endpoints: the pid file of a local node that the drill may freeze for 2.5 s.
    #[arg(long = "pid-file", value_name = "FILE", requires = "endpoints")]
    pid_files: Vec<PathBuf>,
    /// With --endpoints: confirm that the drill may disturb this cluster.
    #[arg(long, requires = "endpoints")]
    i_mean_it: bool,
    /// Check a history saved by --keep, without running a drill.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["scenarios", "endpoints", "report", "vs", "list"]
    )]
    check: Option<PathBuf>,
    /// List the scenarios and exit.
    #[arg(long)]
    list: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    credentials: CredentialFlags,
}

/// The system to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Rival {
    /// Three members with etcd's defaults.
    Etcd,
}

/// The same as the number of clients in a drill's load.
const WRITERS: usize = 12;

/// Runs `calamus drill`.
pub fn run(args: &DrillArgs) -> Result<Exit, Failure> {
    if args.list {
        return print(show::list(args.json), Exit::Done);
    }
    if let Some(file) = &args.check {
        return check(file, args.json);
    }
    let program = std::env::current_exe()
        .map_err(|error| Failure::new("cannot find the path of this program", error, ""))?;
    if let Some(file) = &args.report {
        // Detect an unwritable path before the drill runs for minutes.
        std::fs::write(file, "").map_err(|error| cannot_write(file, &error))?;
    }
    let seed = args.seed.unwrap_or_else(rand::random);
    check_flags(args)?;

    let scenarios = if args.scenarios.is_empty() {
        scenario::standard()
    } else {
        args.scenarios.clone()
    };
    let began = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
    let runs = if args.endpoints.is_empty() {
        crate::common::block_on(until_signal(run_all(args, &scenarios, program, seed)))?
            .ok_or_else(interrupted)?
    } else {
        args.credentials.apply()?;
        vec![crate::common::block_on(run_running(args, seed))?]
    };
    let rival = match (args.vs, runs.first()) {
        (Some(Rival::Etcd), Some(run)) => {
            let gap = crate::common::block_on(until_signal(against_etcd(args, run)))?;
            Some(gap.ok_or_else(interrupted)?)
        }
        _ => None,
    };

    if let Some(file) = &args.report {
        let about = About {
            program: format!("calamus {}", env!("CARGO_PKG_VERSION")),
            began: began.format("%Y-%m-%d %H:%M:%S UTC").to_string(),
            command: command(args, seed),
        };
        std::fs::write(file, page(&about, &runs)).map_err(|error| cannot_write(file, &error))?;
    }
    let good = runs.iter().all(|run| run.verdict.is_good());
    let exit = if good { Exit::Done } else { Exit::No };
    let text = if args.json {
        show::json(&runs, rival)
    } else {
        show::table(&runs, rival, args.report.as_deref())
    };
    print(text, exit)
}

/// Checks the combinations of flags that clap does not.
fn check_flags(args: &DrillArgs) -> Result<(), Failure> {
    let only_kills_leaders =
        !args.scenarios.is_empty() && args.scenarios.iter().all(|one| one.name == "kill-leader");
    if args.vs.is_some() && !only_kills_leaders {
        let why = "only killed leaders are compared";
        let failure = Failure::new("cannot compare", why, "add `--scenario kill-leader`");
        return Err(failure.with_exit(Exit::Usage));
    }
    if !args.endpoints.is_empty() && !args.i_mean_it {
        let why =
            "the drill would transfer its leadership and freeze the processes named by --pid-file";
        let next = "add --i-mean-it to confirm, or omit --endpoints to drill a scratch cluster";
        let failure = Failure::new("drilling a cluster in use needs confirmation", why, next);
        return Err(failure.with_exit(Exit::Usage));
    }
    Ok(())
}

/// Runs `work`, or returns `None` if a signal arrives first. Dropping `work` resumes frozen
/// processes, kills its children and removes its directories. The default signal action would skip
/// that cleanup.
async fn until_signal<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<Option<T>, Failure> {
    let on = |kind| {
        signal(kind).map_err(|error| Failure::new("cannot install signal handlers", error, ""))
    };
    let mut interrupt = on(SignalKind::interrupt())?;
    let mut terminate = on(SignalKind::terminate())?;
    let mut hang_up = on(SignalKind::hangup())?;
    tokio::select! {
        done = work => return done.map(Some),
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
    Ok(None)
}

fn interrupted() -> Failure {
    Failure::new(
        "the drill was interrupted",
        "it received a signal",
        "it has cleaned up; run it again for a verdict",
    )
}

/// Checks a saved history.
fn check(file: &std::path::Path, json: bool) -> Result<Exit, Failure> {
    let cannot = |why: String| {
        Failure::new(
            format!("cannot check {}", file.display()),
            why,
            "give a file saved by --keep",
        )
    };
    let open = std::fs::File::open(file).map_err(|error| cannot(error.to_string()))?;
    let history =
        file::read(std::io::BufReader::new(open)).map_err(|error| cannot(error.to_string()))?;
    let (operations, good, words) = match &history {
        AnyHistory::Keys(keys) => {
            let verdict = checker::linearizable(keys, &Bounds::default());
            (
                keys.operations().len(),
                verdict.is_ok(),
                verdict.to_string(),
            )
        }
        AnyHistory::Transactions(all) => {
            let verdict = checker::transactions(all);
            (all.operations().len(), verdict.is_ok(), verdict.to_string())
        }
    };
    if operations == 0 {
        return Err(cannot("it holds no operation".to_owned()));
    }
    let text = if json {
        format!(
            "{}\n",
            json!({ "operations": operations, "good": good, "verdict": words })
        )
    } else {
        format!("{operations} operations: {words}\n")
    };
    print(text, if good { Exit::Done } else { Exit::No })
}

async fn run_running(args: &DrillArgs, seed: u64) -> Result<Run, Failure> {
    let live = Live::new(!args.json, 1);
    live.say("running: leadership is transferred and processes are frozen");
    let cluster = RunningCluster {
        endpoints: args
            .endpoints
            .iter()
            .map(|endpoint| endpoint.as_str().to_owned())
            .collect(),
        pid_files: args.pid_files.clone(),
        rounds: args.count.unwrap_or(3),
        seed,
        rate: args.rate,
    };
    // Once the load has begun, the trees belong to this drill and it may drop them.
    let loaded = AtomicBool::new(false);
    let begun = |timeline: &Arc<Timeline>| {
        loaded.store(true, Ordering::Relaxed);
        live.watch(timeline);
    };
    let next = "check the cluster with `calamus cluster status`";
    let work = async {
        scenario::run_running_as(cluster.clone(), user_peers().credentials().clone(), &begun)
            .await
            .map_err(|error| Failure::new("cannot drill the cluster", error, next))
    };
    let Some(run) = until_signal(work).await? else {
        if loaded.load(Ordering::Relaxed) {
            cluster
                .drop_trees_as(user_peers().credentials().clone())
                .await
                .map_err(|error| Failure::new("the drill was interrupted", error, next))?;
        }
        return Err(interrupted());
    };
    live.end(&run);
    Ok(run)
}

/// Kills as many etcd leaders as the drill killed Calamus leaders.
async fn against_etcd(args: &DrillArgs, run: &Run) -> Result<Gap, Failure> {
    let rounds = u32::try_from(run.verdict.faults).unwrap_or(u32::MAX);
    let gap = kill_leaders(rounds, WRITERS, args.rate / 2, args.within.as_deref()).await;
    gap.map_err(|error| {
        Failure::new(
            "cannot run the comparison with etcd",
            error,
            "leave out --vs",
        )
    })
}

fn cannot_write(file: &std::path::Path, error: &std::io::Error) -> Failure {
    Failure::new(
        format!("cannot write the report {}", file.display()),
        error,
        "give another file with --report",
    )
}

async fn run_all(
    args: &DrillArgs,
    scenarios: &[Scenario],
    program: PathBuf,
    seed: u64,
) -> Result<Vec<Run>, Failure> {
    let mut plan = Plan::new(program, &["drill-node"]);
    plan.within.clone_from(&args.within);
    let live = Live::new(!args.json, scenarios.len());
    let mut runs = Vec::new();
    let mut monitoring = Monitoring::default();
    monitoring.targets = args.targets.clone();
    monitoring.hold = Duration::from_secs(args.hold.into());
    for scenario in scenarios {
        let settings = Settings {
            plan: plan.clone(),
            rounds: args.count.unwrap_or(scenario.rounds),
            seed,
            rate: args.rate,
            keep: args.keep,
        };
        live.begin(scenario, settings.rounds);
        let prepare: fn(&mut Cluster) -> _ = if args.tls {
            Cluster::secure
        } else {
            |_| Ok(())
        };
        let run = scenario::run_monitored(scenario, settings, prepare, &monitoring, &|timeline| {
            live.watch(timeline)
        })
        .await
        .map_err(|error| {
            let next = "this is not a verdict on the cluster; check the free disk space and this \
                     user's limits";
            Failure::new(
                format!("cannot run the scenario {}", scenario.name),
                error,
                next,
            )
        })?;
        live.end(&run);
        runs.push(run);
        // Give the previous cluster's sockets and files time to close.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(runs)
}

/// The command line that repeats this drill.
fn command(args: &DrillArgs, seed: u64) -> String {
    let mut text = "calamus drill".to_owned();
    for scenario in &args.scenarios {
        text += &format!(" --scenario {}", scenario.name);
    }
    if let Some(count) = args.count {
        text += &format!(" --count {count}");
    }
    if args.tls {
        text += " --tls";
    }
    if args.rate != 600 {
        text += &format!(" --rate {}", args.rate);
    }
    if let Some(directory) = &args.within {
        text += &format!(" --within {}", directory.display());
    }
    if let Some(Rival::Etcd) = args.vs {
        text += " --vs etcd";
    }
    if !args.endpoints.is_empty() {
        let endpoints: Vec<&str> = args.endpoints.iter().map(Endpoint::as_str).collect();
        text += &format!(" --endpoints {} --i-mean-it", endpoints.join(","));
    }
    for file in &args.pid_files {
        text += &format!(" --pid-file {}", file.display());
    }
    text + &format!(" --seed {seed}")
}
