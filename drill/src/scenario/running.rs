//! Drills a cluster that is in use. The drill transfers leadership and briefly freezes the
//! processes whose pid files are given. It kills nothing and touches no node's files.
//!
//! The load uses its own trees and drops them at the end. A drill does not start while they exist,
//! because another drill may be running.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use calamus_client::{Client, Consistency, Credentials, ScanOptions, Txn};
use calamus_harness::{Context, Error, LIMIT, Result, Wait, caught_up};
use calamus_proto::v1::NodeStatus;
use futures::TryStreamExt;
use rustix::process::{Pid, Signal, kill_process};

use super::watch::RolePoller;
use super::{OUTAGE, QUIET, STEADY, check};
use crate::load::{self, LISTS, Lists, Load, LoadOptions, REGISTERS, decode_lists};
use crate::timeline::{Gap, MarkKind, Timeline};
use crate::verdict::{Run, Verdict};

/// The number of clients of each kind.
const CLIENTS: usize = 4;

/// The cluster to drill, and the parameters of the drill.
#[derive(Clone, Debug)]
pub struct RunningCluster {
    /// HOST:PORT of some nodes.
    pub endpoints: Vec<String>,
    /// The pid files of local nodes that the drill may freeze.
    pub pid_files: Vec<PathBuf>,
    /// How many times to transfer leadership and freeze each process.
    pub rounds: u32,
    /// The seed of all random choices.
    pub seed: u64,
    /// The approximate number of calls per second.
    pub rate: u32,
}

/// A drill of a cluster that is in use.
struct Drill {
    cluster: RunningCluster,
    client: Client,
    timeline: Arc<Timeline>,
    voters: usize,
    redundancy_us: Vec<u64>,
    findings: Vec<String>,
}

/// Runs the drill. `begun` is called with the timeline when the load begins.
///
/// # Errors
/// If the drill cannot run, or its trees already exist.
pub async fn run_running(
    cluster: RunningCluster,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Run> {
    run_running_as(cluster, Credentials::default(), begun).await
}

/// As [`run_running`], with TLS and an identity.
///
/// # Errors
/// As [`run_running`].
#[calamus_proto::compiled_once]
pub async fn run_running_as(
    cluster: RunningCluster,
    credentials: Credentials,
    begun: &(dyn Fn(&Arc<Timeline>) + Send + Sync),
) -> Result<Run> {
    let started = Instant::now();
    // Validate the pid files before changing anything.
    for file in &cluster.pid_files {
        pid_of(file)?;
    }
    let client = Client::connect_as(
        cluster.endpoints.clone(),
        load::client_options(&credentials),
        credentials.clone(),
    )
    .await;
    let client = client.context("no node of the cluster answers")?;
    refuse_leftovers(&client).await?;
    let members = members(&client).await?;
    let timeline = Arc::new(Timeline::default());
    begun(&timeline);
    let poller = RolePoller::new(credentials.clone());
    poller.set(
        members
            .iter()
            .map(|member| (member.name.as_str(), member.address.as_str())),
    );
    let watching = poller.run(Arc::clone(&timeline));
    let options = LoadOptions {
        clients: CLIENTS,
        rate: cluster.rate,
        seed: cluster.seed,
    };
    let addresses: Vec<String> = members
        .iter()
        .map(|member| member.address.clone())
        .collect();
    let load = Load::begin_as(&addresses, &credentials, &options, Arc::clone(&timeline)).await?;
    let voters = members.iter().filter(|member| member.voter).count();
    let mut drill = Drill {
        cluster,
        client,
        timeline,
        voters,
        redundancy_us: Vec::new(),
        findings: Vec::new(),
    };
    let ended = drill.rounds().await;
    let (histories, errors) = load.stop().await;
    watching.abort();
    for error in ended.err().into_iter().chain(errors) {
        drill.findings.push(error.to_string());
    }

    let recorded = drill.timeline.recorded();
    let lists = match drill.lists().await {
        Ok(lists) => Some(lists),
        Err(error) => {
            drill.findings.push(error.to_string());
            None
        }
    };
    if let Err(error) = drop_trees(&drill.client).await {
        drill.findings.push(error.to_string());
    }

    let checked = check::all(histories, lists).await;
    let verdict = Verdict {
        redundancy: Gap::of(std::mem::take(&mut drill.redundancy_us)),
        findings: drill.findings,
        ..checked.verdict("running", drill.cluster.seed, &recorded, started)
    };
    Ok(Run {
        about: "leadership is transferred and processes are frozen".to_owned(),
        verdict,
        timeline: recorded,
    })
}

async fn refuse_leftovers(client: &Client) -> Result<()> {
    let trees = client
        .trees(Consistency::Linearizable, false)
        .await
        .context("cannot list the trees")?
        .trees;
    for tree in trees {
        if tree.name == LISTS || tree.name == REGISTERS {
            return Err(Error::new(format!(
                "the tree {} exists: another drill is running or was interrupted; if none runs, \
                 drop {LISTS} and {REGISTERS}",
                tree.name
            )));
        }
    }
    Ok(())
}

async fn members(client: &Client) -> Result<Vec<NodeStatus>> {
    let status = client.cluster().status(true).await;
    Ok(status.context("cannot list the members")?.members)
}

fn pid_of(file: &Path) -> Result<Pid> {
    let text = std::fs::read_to_string(file)
        .context(format!("cannot read the pid file {}", file.display()))?;
    let pid = text.trim().parse().ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| {
        Error::new(format!(
            "{} holds {text:?}, not a process id",
            file.display()
        ))
    })?;
    let name =
        std::fs::read_to_string(format!("/proc/{}/comm", pid.as_raw_nonzero())).unwrap_or_default();
    // The id may have been reused by another program.
    if !name.starts_with("calamus") {
        let what = if name.is_empty() {
            "no process".to_owned()
        } else {
            format!("a process called {}", name.trim())
        };
        return Err(Error::new(format!(
            "{} names {what}, not a node of Calamus",
            file.display()
        )));
    }
    Ok(pid)
}

/// Resumes a frozen process when dropped, even if the drill is cancelled.
struct Frozen(Pid);

impl Drop for Frozen {
    fn drop(&mut self) {
        // The process may have been killed meanwhile.
        let _ = kill_process(self.0, Signal::CONT);
    }
}

impl Drill {
    async fn rounds(&mut self) -> Result<()> {
        tokio::time::sleep(QUIET).await;
        for _ in 0..self.cluster.rounds {
            let since = self
                .timeline
                .mark(MarkKind::Fault, "leadership is handed over");
            let to = self
                .client
                .cluster()
                .transfer("")
                .await
                .context("cannot transfer leadership")?;
            self.timeline.mark(MarkKind::Note, format!("{to} leads"));
            self.wait_for_recovery(since).await?;
            tokio::time::sleep(STEADY).await;
            for file in self.cluster.pid_files.clone() {
                // Read the file again, because the node may have restarted.
                self.freeze(pid_of(&file)?).await?;
            }
        }
        tokio::time::sleep(QUIET).await;
        Ok(())
    }

    async fn freeze(&mut self, pid: Pid) -> Result<()> {
        let number = pid.as_raw_nonzero();
        let since = self
            .timeline
            .mark(MarkKind::Fault, format!("process {number} is frozen"));
        kill_process(pid, Signal::STOP).context(format!("cannot stop process {number}"))?;
        let frozen = Frozen(pid);
        tokio::time::sleep(OUTAGE).await;
        drop(frozen);
        self.timeline
            .mark(MarkKind::Repair, format!("process {number} resumes"));
        self.wait_for_recovery(since).await?;
        tokio::time::sleep(STEADY).await;
        Ok(())
    }

    /// Waits until all members have caught up, the number of voters is restored, and a write
    /// succeeds.
    async fn wait_for_recovery(&mut self, since_us: u64) -> Result<()> {
        let began = Instant::now();
        let wait = Wait::until("all nodes have caught up");
        let mut polled_us = self.timeline.now_us();
        while !self.has_recovered().await {
            wait.pause().await?;
            polled_us = self.timeline.now_us();
        }
        self.timeline
            .wait_for_write(polled_us, LIMIT.saturating_sub(began.elapsed()))
            .await?;
        let at_us = self
            .timeline
            .mark(MarkKind::Whole, "all nodes have caught up");
        self.redundancy_us.push(at_us - since_us);
        Ok(())
    }

    async fn has_recovered(&self) -> bool {
        let Ok(members) = members(&self.client).await else {
            return false;
        };
        let all_know_a_leader = members
            .iter()
            .all(|member| !member.unreachable && !member.leader.is_empty());
        let applied = members
            .iter()
            .map(|member| member.applied.map_or(0, |position| position.index));
        let voters = members.iter().filter(|member| member.voter).count();
        all_know_a_leader && caught_up(applied) && voters == self.voters
    }

    async fn lists(&self) -> Result<Lists> {
        let scan = async {
            self.client
                .scan(LISTS, ScanOptions::default())
                .await?
                .try_collect::<Vec<_>>()
                .await
        };
        decode_lists(&scan.await.context("cannot read the lists")?)
    }
}

impl RunningCluster {
    /// Drops the trees of an interrupted drill.
    ///
    /// # Errors
    /// If the trees may still exist.
    pub async fn drop_trees(&self) -> Result<()> {
        self.drop_trees_as(Credentials::default()).await
    }

    /// As [`Self::drop_trees`], with TLS and an identity.
    ///
    /// # Errors
    /// If the trees may still exist.
    pub async fn drop_trees_as(&self, credentials: Credentials) -> Result<()> {
        let options = load::client_options(&credentials);
        let client = Client::connect_as(self.endpoints.clone(), options, credentials).await;
        drop_trees(&client.context(still_there())?).await
    }
}

fn still_there() -> String {
    format!("the trees {LISTS} and {REGISTERS} of the drill may still exist: drop them")
}

async fn drop_trees(client: &Client) -> Result<()> {
    for tree in [LISTS, REGISTERS] {
        // A tree that was never written does not exist.
        match client.txn(Txn::new().drop_tree(tree).idempotent()).await {
            Err(error) if error.failure().reason != "no_such_tree" => {
                return Err(Error::during(still_there(), error));
            }
            _ => {}
        }
    }
    Ok(())
}
