//! Runs the scenarios of failover against etcd, for comparison.
//!
//! Three members get the same faults as the nodes of a drill, through the same proxies. The results
//! have the same meaning too: the longest time without an acknowledged write after each fault, and
//! the elections of a calm scenario. `writers.rs` describes the load. No history is checked.

mod slow_syncs;
mod writers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use calamus_harness::etcd::Etcd;
use calamus_harness::{LIMIT, Result};
use serde::Serialize;
use tokio::time::sleep;

use crate::scenario::{
    CALM_TIME, Calm, Condition, LeaderFault, Measure, QUIET, SHORT_OUTAGE, STEADY, Scenario,
    far_link,
};
use crate::timeline::{CallKind, Gap, MarkKind, Timeline, gaps};
use slow_syncs::SlowSyncs;
use writers::Writers;

const MEMBERS: usize = 3;
/// The same as the number of clients in a drill's load.
const WRITERS: usize = 12;

/// The timeouts with which etcd runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Timeouts {
    /// Heartbeats every 100 ms, and an election timeout of 1 s.
    Defaults,
    /// Heartbeats every 25 ms, and an election timeout of 250 ms.
    Tuned,
}

impl Timeouts {
    fn flags(self) -> Vec<String> {
        let flags: &[&str] = match self {
            Timeouts::Defaults => &[],
            Timeouts::Tuned => &["--heartbeat-interval=25", "--election-timeout=250"],
        };
        flags.iter().map(|&flag| flag.to_owned()).collect()
    }
}

/// The parameters of a run against etcd.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Trial {
    /// The timeouts of the members.
    pub timeouts: Timeouts,
    /// How many times the leader fails.
    pub rounds: u32,
    /// How long the condition of a calm scenario lasts.
    pub calm_time: Duration,
    /// The number of writers.
    pub writers: usize,
    /// The writes per second of all writers together.
    pub rate: u32,
    /// The parent of the cluster's directory. The default is the system's temporary directory.
    pub within: Option<PathBuf>,
}

impl Default for Trial {
    /// One round with etcd's defaults, and about as many writes as a drill makes.
    fn default() -> Trial {
        Trial {
            timeouts: Timeouts::Defaults,
            rounds: 1,
            calm_time: CALM_TIME,
            writers: WRITERS,
            rate: 300,
            within: None,
        }
    }
}

/// What a scenario has shown about etcd.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Measurement {
    /// The gaps in writes after the leader failed.
    WriteGap(Gap),
    /// The figures of a calm scenario.
    Calm(Calm),
    /// There is no figure, for this reason.
    NotMeasured(String),
}

/// Runs a scenario on a temporary cluster of the `etcd` in the `PATH`.
///
/// # Errors
/// If etcd is not installed or does not recover.
#[calamus_proto::compiled_once]
pub async fn run(scenario: &Scenario, trial: &Trial) -> Result<Measurement> {
    match scenario.measure {
        None => Ok(Measurement::NotMeasured(
            "this scenario is not compared".to_owned(),
        )),
        Some(Measure::Calm(condition)) => endure(condition, trial).await,
        Some(Measure::Failover(fault)) => {
            fail_leaders(fault, trial).await.map(Measurement::WriteGap)
        }
    }
}

/// Kills the leader of a temporary etcd cluster `rounds` times, while `writers` clients send a
/// total of `rate` writes per second. Returns the write gaps.
///
/// # Errors
/// If etcd is not installed or does not recover.
pub async fn kill_leaders(
    rounds: u32,
    writers: usize,
    rate: u32,
    within: Option<&Path>,
) -> Result<Gap> {
    let trial = Trial {
        rounds,
        writers,
        rate,
        within: within.map(Path::to_owned),
        ..Trial::default()
    };
    fail_leaders(LeaderFault::Killed, &trial).await
}

/// Starts a cluster and its load, and lets both run for a moment.
async fn start(trial: &Trial, proxied: bool) -> Result<(Etcd, Arc<Timeline>, Writers)> {
    let within = trial.within.as_deref();
    let flags = trial.timeouts.flags();
    let etcd = if proxied {
        Etcd::start_proxied(within, MEMBERS, flags).await?
    } else {
        Etcd::start(within, MEMBERS, flags).await?
    };
    let timeline = Arc::new(Timeline::default());
    let writers = Writers::start(&etcd.members, trial.writers, trial.rate, &timeline);
    sleep(QUIET).await;
    Ok((etcd, timeline, writers))
}

async fn fail_leaders(fault: LeaderFault, trial: &Trial) -> Result<Gap> {
    let proxied = matches!(fault, LeaderFault::CutOff | LeaderFault::Deaf);
    let (mut etcd, timeline, _writers) = start(trial, proxied).await?;
    for _ in 0..trial.rounds {
        let leader = etcd.leader().await?;
        timeline.mark(MarkKind::Fault, "the leader fails");
        inject(&mut etcd, leader, fault).await?;
        timeline.wait_for_write(timeline.now_us(), LIMIT).await?;
        repair(&mut etcd, leader, fault).await?;
        wait_for_recovery(&mut etcd, &timeline).await?;
        sleep(STEADY).await;
    }
    Ok(gaps(&timeline.recorded(), CallKind::Write))
}

async fn inject(etcd: &mut Etcd, leader: usize, fault: LeaderFault) -> Result<()> {
    let name = etcd.members[leader].name().to_owned();
    match fault {
        LeaderFault::Killed => etcd.members[leader].kill(),
        LeaderFault::Frozen => etcd.members[leader].freeze().await?,
        LeaderFault::CutOff => etcd.links().isolate(&name).await?,
        LeaderFault::Deaf => {
            for other in etcd.members.iter().filter(|other| other.name() != name) {
                etcd.links().cut_one_way(other.name(), &name).await?;
            }
        }
    }
    Ok(())
}

/// Ends a fault as late after the failover as a repeated round of the drill does.
async fn repair(etcd: &mut Etcd, failed: usize, fault: LeaderFault) -> Result<()> {
    if !matches!(fault, LeaderFault::Killed) {
        sleep(SHORT_OUTAGE).await;
    }
    match fault {
        LeaderFault::Killed => etcd.restart(failed),
        LeaderFault::Frozen => etcd.members[failed].thaw(),
        LeaderFault::CutOff | LeaderFault::Deaf => Ok(etcd.links().heal().await?),
    }
}

async fn wait_for_recovery(etcd: &mut Etcd, timeline: &Timeline) -> Result<()> {
    etcd.redundant().await?;
    timeline.wait_for_write(timeline.now_us(), LIMIT).await?;
    timeline.mark(MarkKind::Whole, "all members have caught up");
    Ok(())
}

async fn endure(condition: Condition, trial: &Trial) -> Result<Measurement> {
    let is_far = condition == Condition::FarNodes;
    let (mut etcd, timeline, writers) = start(trial, is_far).await?;
    let term_before = etcd.term().await?;
    if is_far {
        etcd.links().set_all(far_link()).await?;
    }
    let mut slow_syncs = Vec::new();
    if condition == Condition::SlowSyncs {
        for member in &etcd.members {
            match SlowSyncs::of(member.running()?.id()) {
                Ok(of_member) => slow_syncs.push(of_member),
                Err(why) => return Ok(Measurement::NotMeasured(why)),
            }
        }
    }
    let mut writers = Some(writers);
    if condition == Condition::Idle {
        drop(writers.take());
    }

    let mut calm = Calm::measure(condition, trial.calm_time, &etcd.members, &timeline).await?;
    if !slow_syncs.into_iter().all(SlowSyncs::has_lasted) {
        return Ok(Measurement::NotMeasured(
            "strace has ended early".to_owned(),
        ));
    }
    if is_far {
        etcd.links().heal().await?;
    }
    calm.elections = etcd.term().await? - term_before;
    Ok(Measurement::Calm(calm))
}
