//! `calamus drill`: injects faults into a cluster under load and prints a verdict.

mod live;
mod rival;
mod show;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_drill::checker::{self, Bounds};
use calamus_drill::history::file::{self, AnyHistory};
use calamus_drill::report::{About, page};
use calamus_drill::scenario::{self, Calm, Extras, RunningCluster, Scenario, Settings};
use calamus_drill::timeline::Timeline;
use calamus_drill::verdict::Run;
use calamus_harness::{Cluster, Plan};
use calamus_host::config::Endpoint;
use calamus_host::failure::{Exit, Failure};
use clap::{Args, ValueEnum};
use live::Live;
use rival::EtcdRun;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::common::print;
use crate::credentials::{CredentialFlags, user_peers};

const DATABASE_HELP: &str =
    "Drill this database in place of `default`. A scratch cluster creates it";

/// Injects faults into a cluster under load and reports whether any write was lost. By default it
/// runs the standard scenarios, each on a temporary three-node cluster on this machine. Exits with
/// 0 if all verdicts are good, else with 4.
#[derive(Debug, Args)]
// As with --endpoints, no variable may choose what a drill disturbs.
#[command(mut_arg("chosen_database", |flag| flag.env(None::<&str>).help(DATABASE_HELP)))]
pub struct DrillArgs {
    /// Run this scenario instead of the standard list. Can be repeated.
    #[arg(long = "scenario", value_name = "NAME", value_parser = scenario::find)]
    scenarios: Vec<Scenario>,
    /// The number of rounds per scenario. Default: as shown by --list, or 3 with --endpoints.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// How long a calm scenario lasts: busy-machine, slow-syncs, far-nodes or idle. These have no
    /// rounds.
    #[arg(
        long,
        default_value_t = scenario::CALM_TIME.as_secs(),
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=3_600),
        conflicts_with = "endpoints"
    )]
    seconds: u64,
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
    /// Repeat each scenario on an installed `etcd`, and compare the write gaps and elections.
    /// Without --scenario, this runs those that fail a leader, and the calm ones except
    /// busy-machine.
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
    /// Three members with etcd's defaults, and three with an election timeout of 250 ms.
    Etcd,
}

/// All that one scenario has shown.
struct Outcome {
    run: Run,
    calm: Option<Calm>,
    /// Empty without `--vs`.
    etcd: Vec<EtcdRun>,
}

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

    let began = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
    let outcomes = if args.endpoints.is_empty() {
        crate::common::block_on(until_signal(run_all(args, program, seed)))?
            .ok_or_else(interrupted)?
    } else {
        args.credentials.apply()?;
        vec![Outcome {
            run: crate::common::block_on(run_running(args, seed))?,
            calm: None,
            etcd: Vec::new(),
        }]
    };

    if let Some(file) = &args.report {
        let about = About {
            program: format!("calamus {}", env!("CARGO_PKG_VERSION")),
            began: began.format("%Y-%m-%d %H:%M:%S UTC").to_string(),
            command: command(args, seed),
        };
        let runs: Vec<Run> = outcomes.iter().map(|one| one.run.clone()).collect();
        std::fs::write(file, page(&about, &runs)).map_err(|error| cannot_write(file, &error))?;
    }
    let good = outcomes.iter().all(|one| one.run.verdict.is_good());
    let exit = if good { Exit::Done } else { Exit::No };
    let text = if args.json {
        show::json(&outcomes)
    } else {
        show::table(&outcomes, args.report.as_deref())
    };
    print(text, exit)?;
    if good {
        rival::check_complete(&outcomes)?;
    }
    Ok(exit)
}

/// Checks the combinations of flags that clap does not.
fn check_flags(args: &DrillArgs) -> Result<(), Failure> {
    let incomparable = args.scenarios.iter().find(|one| !one.is_comparable());
    if let (Some(Rival::Etcd), Some(scenario)) = (args.vs, incomparable) {
        let comparable = scenario::all().iter().filter(|one| one.is_comparable());
        let names: Vec<&str> = comparable.map(|one| one.name).collect();
        let why = format!("{} does not run on etcd", scenario.name);
        let next = format!("choose among {}", names.join(", "));
        return Err(Failure::new("cannot compare", why, next).with_exit(Exit::Usage));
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

fn cannot_write(file: &std::path::Path, error: &std::io::Error) -> Failure {
    Failure::new(
        format!("cannot write the report {}", file.display()),
        error,
        "give another file with --report",
    )
}

/// The scenarios that the flags select.
fn selected(args: &DrillArgs) -> Vec<Scenario> {
    if !args.scenarios.is_empty() {
        return args.scenarios.clone();
    }
    match args.vs {
        Some(Rival::Etcd) => scenario::compared(),
        None => scenario::standard(),
    }
}

async fn run_all(args: &DrillArgs, program: PathBuf, seed: u64) -> Result<Vec<Outcome>, Failure> {
    // Detect a missing etcd before the drill runs for minutes.
    let etcd_version = args.vs.map(|_| rival::version()).transpose()?;
    let scenarios = selected(args);
    let mut plan = Plan::new(program, &["drill-node"]);
    plan.within.clone_from(&args.within);
    // Tests plant bugs, to see that a drill finds them. The nodes of other builds ignore this.
    let fail_points = "CALAMUS_MUTANTS";
    if let Ok(names) = std::env::var(fail_points) {
        plan.environment.push((fail_points.to_owned(), names));
    }
    let mut extras = Extras::default();
    extras.monitoring.targets = args.targets.clone();
    extras.monitoring.hold = Duration::from_secs(args.hold.into());
    extras.calm_time = Duration::from_secs(args.seconds);
    extras.database = args.credentials.database().map(str::to_owned);
    if args.tls {
        extras.prepare = Cluster::secure;
    }

    let live = Live::new(!args.json, scenarios.len());
    let mut outcomes = Vec::new();
    for scenario in &scenarios {
        let rounds = args.count.unwrap_or(scenario.rounds);
        let settings = Settings {
            plan: plan.clone(),
            rounds,
            seed,
            rate: args.rate,
            keep: args.keep,
        };
        live.begin(scenario, rounds);
        let begun = |timeline: &Arc<Timeline>| live.watch(timeline);
        let measured = scenario::run_measured(scenario, settings, &extras, &begun)
            .await
            .map_err(|error| cannot_run(scenario, &error))?;
        live.end(&measured.run);
        // Give the previous cluster's sockets and files time to close.
        tokio::time::sleep(Duration::from_millis(50)).await;

        let mut etcd = Vec::new();
        if let Some(version) = &etcd_version {
            live.begin_etcd(scenario);
            etcd = rival::run_both(args, scenario, rounds, version).await;
        }
        outcomes.push(Outcome {
            run: measured.run,
            calm: measured.calm,
            etcd,
        });
    }
    Ok(outcomes)
}

fn cannot_run(scenario: &Scenario, error: &calamus_harness::Error) -> Failure {
    Failure::new(
        format!("cannot run the scenario {}", scenario.name),
        error,
        "this is not a verdict on the cluster; check the free disk space and this user's limits",
    )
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
    if args.seconds != scenario::CALM_TIME.as_secs() {
        text += &format!(" --seconds {}", args.seconds);
    }
    if args.tls {
        text += " --tls";
    }
    if let Some(name) = args.credentials.database() {
        text += &format!(" --database {name}");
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
