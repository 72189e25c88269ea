//! Runs a scenario on a scratch cluster.
//!
//! 1. Start the cluster and the load.
//! 2. Run the script once per round. If it fails, for example because a node does not recover,
//!    record a finding and skip the remaining rounds.
//! 3. Stop the load and wait until all nodes have the same state. Read the lists locally on each
//!    node. They must be equal.
//! 4. Shut the nodes down, check their directories and compare their data files.
//! 5. Compare the lists with the outcomes that the clients saw. Check the histories, with the lists
//!    as a final read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_client::proto::NodeStatus;
use calamus_harness::secure::ADMIN;
use calamus_harness::{Cluster, Error, Plan, Result};
use futures::future::LocalBoxFuture;
use released_rand::SeedableRng;
use released_rand::rngs::SmallRng;

use super::list::Outside;
use super::stage::CLIENTS;
use super::watch::RolePoller;
use super::{CALM_TIME, Calm, Monitoring, QUIET, Scenario, Stage, check, lost_parent, lost_site};
use crate::load::{self, Histories, LISTS, Lists, Load, LoadOptions, decode_lists};
use crate::timeline::{Gap, Timeline};
use crate::verdict::{Judgement, Run, Verdict};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How to start the cluster.
    pub plan: Plan,
    /// How many times the script runs. That of a calm scenario runs once.
    pub rounds: u32,
    /// The seed of all random choices.
    pub seed: u64,
    /// The approximate number of calls per second.
    pub rate: u32,
    /// Whether to keep the nodes' directories after a bad verdict.
    pub keep: bool,
}

/// The parameters of a run that most callers leave as they are.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Extras {
    /// Adjusts the stopped nodes, as in [`run_prepared`].
    pub prepare: fn(&mut Cluster) -> Result<()>,
    /// What the drill does for a monitoring system.
    pub monitoring: Monitoring,
    /// How long the condition of a calm scenario lasts.
    pub calm_time: Duration,
    /// Creates a database with this name, and runs the scenario on it in place of `default`.
    pub database: Option<String>,
    /// Prolongs each partition until the status of some node meets this condition. A test awaits
    /// the effect of a planted bug with it.
    #[doc(hidden)]
    pub cut_until: Option<fn(&NodeStatus) -> bool>,
}

impl Default for Extras {
    fn default() -> Extras {
        Extras {
            prepare: |_| Ok(()),
            monitoring: Monitoring::default(),
            calm_time: CALM_TIME,
            database: None,
            cut_until: None,
        }
    }
}

/// A completed scenario, with the figures that its verdict does not hold.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Measured {
    /// The verdict and the timeline.
    pub run: Run,
    /// Present after a calm scenario that ran to its end.
    pub calm: Option<Calm>,
}

/// Runs a scenario. `begun` is called with its timeline when the load begins.
///
/// # Errors
/// If the scenario cannot run, for example because the cluster does not start. A misbehaving
/// cluster yields a bad verdict, not an error.
pub async fn run(
    scenario: &Scenario,
    settings: Settings,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Run> {
    run_prepared(scenario, settings, |_| Ok(()), begun).await
}

/// As [`run`], but `prepare` first adjusts the stopped nodes. For example, it may be
/// [`Cluster::secure`].
///
/// # Errors
/// As [`run`].
pub async fn run_prepared(
    scenario: &Scenario,
    settings: Settings,
    prepare: fn(&mut Cluster) -> Result<()>,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Run> {
    run_monitored(scenario, settings, prepare, &Monitoring::default(), begun).await
}

/// As [`run_prepared`], so that a monitoring system can follow.
///
/// # Errors
/// As [`run`].
pub async fn run_monitored(
    scenario: &Scenario,
    settings: Settings,
    prepare: fn(&mut Cluster) -> Result<()>,
    monitoring: &Monitoring,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Run> {
    let extras = Extras {
        prepare,
        monitoring: monitoring.clone(),
        ..Extras::default()
    };
    let measured = run_measured(scenario, settings, &extras, begun).await?;
    Ok(measured.run)
}

/// As [`run`], with all parameters and all results.
///
/// # Errors
/// As [`run`].
pub async fn run_measured(
    scenario: &Scenario,
    settings: Settings,
    extras: &Extras,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Measured> {
    run_boxed(scenario, settings, extras, begun).await
}

/// Does the job of `compiled_once` for a future that is not `Send`.
fn run_boxed<'a>(
    scenario: &'a Scenario,
    settings: Settings,
    extras: &'a Extras,
    begun: &'a (dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> LocalBoxFuture<'a, Result<Measured>> {
    Box::pin(run_on_new_cluster(scenario, settings, extras, begun))
}

async fn run_on_new_cluster(
    scenario: &Scenario,
    settings: Settings,
    extras: &Extras,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Measured> {
    let started = Instant::now();
    let monitoring = &extras.monitoring;
    let topology = scenario.topology;
    let mut plan = Plan {
        proxied: topology.proxied,
        nodes: topology.nodes,
        ..settings.plan.clone()
    };
    plan.flags
        .extend(topology.flags.iter().map(|&flag| flag.to_owned()));
    if scenario.is_calm() {
        // A named database would close while the clients pause, and its opening is an election.
        let one_day = ("CALAMUS_DATABASE_IDLE_S".to_owned(), "86400".to_owned());
        plan.environment.push(one_day);
    }
    let mut cluster = Cluster::new(plan)?;
    cluster.control_disks()?;
    (extras.prepare)(&mut cluster)?;
    if topology.moves_to_tls && !cluster.credentials().dialer().is_secure() {
        let admin = cluster.certify_user(ADMIN)?;
        cluster.call_with(admin.dialer().clone().or_plain())?;
    }
    cluster.form().await?;
    if let Some(name) = &extras.database {
        cluster.use_database(name).await?;
    }
    match topology.outside {
        Outside::Nothing => {}
        Outside::Replicas => lost_parent::add_replicas(&mut cluster).await?,
        Outside::StandbySite => lost_site::add_site(&mut cluster).await?,
    }
    let credentials = cluster.credentials();
    let timeline = Arc::new(Timeline::default());
    begun(&timeline);
    let options = LoadOptions {
        clients: CLIENTS,
        rate: settings.rate,
        seed: settings.seed,
    };
    let own_options = if topology.moves_to_tls {
        load::default_client_options()
    } else {
        load::client_options(&credentials)
    };
    let client_options = if scenario.is_comparable() {
        load::default_client_options()
    } else {
        own_options.clone()
    };
    let load = Load::begin_with(
        &cluster.addresses(),
        &credentials,
        &options,
        client_options,
        Arc::clone(&timeline),
    )
    .await?;
    if matches!(topology.outside, Outside::StandbySite) {
        load.renew_ended_sessions();
    }
    let client = cluster.client(own_options.clone()).await?;
    let admin = match cluster.database() {
        Some(_) => cluster.client_of_default(own_options).await?,
        None => client.clone(),
    };
    let mut stage = Stage {
        cluster,
        timeline: Arc::clone(&timeline),
        rng: SmallRng::seed_from_u64(settings.seed),
        client,
        admin,
        poller: RolePoller::new(credentials),
        redundancy_us: Vec::new(),
        findings: Vec::new(),
        notes: Vec::new(),
        monitoring: monitoring.clone(),
        round: 0,
        pause: load.pause(),
        load_clients: load.handles.clone(),
        calm_time: extras.calm_time,
        cut_until: extras.cut_until,
        calm: None,
    };
    monitoring.publish(&stage.cluster.copies())?;
    stage.watch_nodes();
    let watching = stage.poller.run(Arc::clone(&timeline));
    rounds(&mut stage, scenario, settings.rounds).await;
    monitoring.publish(&[])?;
    // The nodes must not stop before the monitoring has let go of them.
    stage.hold().await;
    stage.load_clients.clear();
    let (histories, errors) = load.stop().await;
    stage
        .findings
        .extend(errors.iter().map(ToString::to_string));
    watching.abort();
    let calm = stage.calm;
    let run = verdict(stage, scenario, &settings, histories, started).await;
    Ok(Measured { run, calm })
}

async fn rounds(stage: &mut Stage, scenario: &Scenario, rounds: u32) {
    stage.for_a_while(QUIET).await;
    stage.hold().await;
    let rounds = if scenario.is_calm() { 1 } else { rounds };
    for round in 1..=rounds {
        stage.round = round;
        if let Err(error) = (scenario.script)(stage).await {
            stage.finding(format!("round {round}: {error}"));
            // Heal the network, so that the remaining checks can run.
            if let Err(error) = stage.cluster.heal().await {
                stage.finding(error.to_string());
            }
            return;
        }
        stage.steady().await;
    }
    stage.hold().await;
    stage.for_a_while(QUIET).await;
}

async fn verdict(
    mut stage: Stage,
    scenario: &Scenario,
    settings: &Settings,
    histories: Histories,
    started: Instant,
) -> Run {
    let recorded = stage.timeline.recorded();
    let lists = read_all(&mut stage).await;
    let identical = match &lists {
        Ok(_) => match stage.cluster.end().await {
            Ok(_) => Judgement::Good,
            Err(error) => Judgement::Bad(error.to_string()),
        },
        Err(error) => Judgement::Bad(format!("the nodes do not reach the same state: {error}")),
    };
    let checked = check::all(histories, lists.ok()).await;
    let verdict = Verdict {
        redundancy: Gap::of(std::mem::take(&mut stage.redundancy_us)),
        identical,
        findings: std::mem::take(&mut stage.findings),
        notes: std::mem::take(&mut stage.notes),
        ..checked.verdict(scenario.name, settings.seed, &recorded, started)
    };
    let mut run = Run {
        about: scenario.about.to_owned(),
        verdict,
        timeline: recorded,
    };
    if !run.verdict.is_good() && settings.keep {
        let home = stage.cluster.keep();
        let words = match checked.keep(&home) {
            Ok(()) => format!(
                "the nodes' directories, logs and the histories are kept in {}",
                home.display()
            ),
            Err(error) => {
                format!(
                    "the nodes' directories are kept in {}; cannot write the histories: {error}",
                    home.display()
                )
            }
        };
        run.verdict.notes.push(words);
    }
    run
}

/// Reads the lists on every member and replica, and checks that they are equal.
async fn read_all(stage: &mut Stage) -> Result<Lists> {
    stage.cluster.redundant().await?;
    stage.cluster.settle().await?;
    let mut first: Option<(String, Lists)> = None;
    for (node, member) in stage.cluster.nodes().iter().enumerate() {
        if !member.belongs() {
            continue;
        }
        let name = member.name().to_owned();
        let lists = decode_lists(&stage.cluster.scan(node, LISTS).await?)?;
        match &first {
            None => first = Some((name, lists)),
            Some((_, same)) if *same == lists => {}
            Some((other, _)) => {
                return Err(Error::new(format!(
                    "{other} and {name} hold different lists"
                )));
            }
        }
    }
    first
        .map(|(_, lists)| lists)
        .ok_or_else(|| Error::new("there is no node"))
}
