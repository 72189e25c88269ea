//! Runs the workloads on three nodes, alternating between Calamus and etcd.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use calamus_harness::Node;
use calamus_harness::process::{Process, tail};

use crate::Common;
use crate::calamus::{self, Calamus};
use crate::etcd::{self, Etcd};
use crate::process::{Usage, disk_usage, rss_anon, usage};
use crate::report::{Line, Report};
use crate::workload::{Target, WORKLOADS, Workload, WorkloadResult};

/// The memory sampling interval.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// Options of `cluster`.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterArgs {
    /// Also run each workload against this system, in alternating runs.
    #[arg(long, value_parser = ["etcd"])]
    vs: Option<String>,
    /// Seconds per workload in each round.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of rounds per workload and system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run only workloads whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Skip Calamus, to test the benchmark itself.
    #[arg(long, hide = true, requires = "vs")]
    rival_only: bool,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    common: Common,
}

/// A system under test.
struct Subject<T> {
    name: &'static str,
    target: Arc<T>,
    file_kind: fn(&Path) -> String,
    memory: Memory,
}

/// The peak anonymous memory of any node, in bytes: overall, and since the last `take_recent_peak`.
struct Memory {
    most: Arc<[AtomicU64; 2]>,
    stop: Arc<AtomicBool>,
    sampler: Option<std::thread::JoinHandle<()>>,
}

impl Memory {
    fn watch(nodes: &[Node]) -> Memory {
        let most = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let stop = Arc::new(AtomicBool::new(false));
        let pids: Vec<u32> = nodes.iter().filter_map(Node::process).map(Process::id).collect();
        let (shared, stopped) = (most.clone(), stop.clone());
        let sampler = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                // `Subject::usages` reports a process exit.
                let now = pids.iter().filter_map(|pid| rss_anon(*pid).ok()).max().unwrap_or(0);
                shared.iter().for_each(|most| _ = most.fetch_max(now, Ordering::Relaxed));
                std::thread::sleep(SAMPLE_EVERY);
            }
        });
        Memory { most, stop, sampler: Some(sampler) }
    }

    fn take_recent_peak(&self) -> u64 {
        self.most[1].swap(0, Ordering::Relaxed)
    }

    fn overall_peak(&self) -> u64 {
        self.most[0].load(Ordering::Relaxed)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(sampler) = self.sampler.take() {
            // A panic in the sampler would not affect cleanup.
            let _ = sampler.join();
        }
    }
}

/// Cluster state that both systems expose.
trait Cluster: Target {
    fn nodes(&self) -> &[Node];
    /// Connects to the current leader.
    async fn reconnect(&self) -> anyhow::Result<()>;
    /// The total of completed checkpoints on all nodes, or `None` if the system has no checkpoints.
    async fn checkpoints(&self) -> anyhow::Result<Option<u64>>;
    /// The latest term. Each election increases it.
    async fn term(&self) -> anyhow::Result<u64>;
}

impl Cluster for Calamus {
    fn nodes(&self) -> &[Node] {
        self.cluster.nodes()
    }
    async fn reconnect(&self) -> anyhow::Result<()> {
        self.refresh().await
    }
    async fn checkpoints(&self) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.statuses().await?.iter().map(|status| status.checkpoints).sum()))
    }
    async fn term(&self) -> anyhow::Result<u64> {
        self.statuses().await?.iter().map(|status| status.term).max().context("no node")
    }
}

impl Cluster for Etcd {
    fn nodes(&self) -> &[Node] {
        &self.cluster.members
    }
    async fn reconnect(&self) -> anyhow::Result<()> {
        self.refresh().await
    }
    async fn checkpoints(&self) -> anyhow::Result<Option<u64>> {
        Ok(None)
    }
    async fn term(&self) -> anyhow::Result<u64> {
        self.leader_term().await
    }
}

impl<T: Cluster> Subject<T> {
    fn new(name: &'static str, target: T, file_kind: fn(&Path) -> String) -> Subject<T> {
        let memory = Memory::watch(target.nodes());
        Subject { name, target: Arc::new(target), file_kind, memory }
    }

    fn usages(&self) -> anyhow::Result<Vec<Usage>> {
        self.target.nodes().iter().map(|node| usage(node.running()?.id())).collect()
    }

    /// Prints the first error and the nodes' warnings, because the logs are deleted with the temporary directory.
    fn print_errors(&self, measured: &WorkloadResult) {
        let first = measured.first_error.as_deref().unwrap_or_default();
        eprintln!("{}: {} errors, the first: {first}", self.name, measured.errors);
        for node in self.target.nodes() {
            let log = tail(node.log());
            let warnings: Vec<&str> = log.lines().filter(|line| !line.contains(" INFO ")).collect();
            eprintln!("--- {} ---\n{}", node.name(), warnings.join("\n"));
        }
    }

    /// Disk usage by file kind, summed over all nodes.
    fn files(&self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for node in self.target.nodes() {
            for (kind, bytes) in disk_usage(node.directory(), self.file_kind) {
                *all.entry(kind).or_default() += bytes;
            }
        }
        all
    }

    /// Runs a workload once and records its resource usage.
    async fn measure(&self, workload: &Workload, length: Duration, seed: u64) -> anyhow::Result<Line> {
        self.target.reconnect().await?;
        workload.prepare(&self.target).await?;
        self.memory.take_recent_peak();
        let (before, checkpoints) = (self.usages()?, self.target.checkpoints().await?);
        let term = self.target.term().await?;
        let measured: WorkloadResult = workload.run(&self.target, length, seed).await?;
        if measured.errors > 0 {
            self.print_errors(&measured);
        }
        let (after, checkpoints_after) = (self.usages()?, self.target.checkpoints().await?);
        let cost = |(before, after): (&Usage, &Usage)| Usage {
            cpu_seconds: after.cpu_seconds - before.cpu_seconds,
            written_bytes: after.written_bytes.saturating_sub(before.written_bytes),
        };
        Ok(Line {
            system: self.name,
            workload: *workload,
            rounds: 1,
            measured,
            usage: before.iter().zip(&after).map(cost).collect(),
            checkpoints: checkpoints.zip(checkpoints_after).map(|(before, after)| after.saturating_sub(before)),
            elections: self.target.term().await?.saturating_sub(term),
            files: self.files(),
            rss_anon_most: self.memory.take_recent_peak(),
        })
    }
}

/// Runs the loads and prints lines, ratios and marks.
pub async fn run(args: ClusterArgs) -> anyhow::Result<()> {
    let dir = args.common.temp_dir()?;
    let rival = match args.vs.as_deref() {
        None => None,
        Some(_) => Some(Subject::new("etcd", Etcd::start(dir.path(), 3, None).await?, etcd::file_kind)),
    };
    let calamus = match args.rival_only {
        true => None,
        false => {
            let binary = calamus::binary(args.common.binary.as_deref())?;
            Some(Subject::new("calamus", Calamus::start(&binary, dir.path(), 3).await?, calamus::file_kind))
        }
    };
    let length = Duration::from_secs(args.seconds);
    let mut report = Report::new(args.json);
    for workload in WORKLOADS.iter().filter(|workload| workload.name.contains(&args.only)) {
        let (mut ours, mut theirs): (Option<Line>, Option<Line>) = (None, None);
        for round in 0..args.rounds {
            let seed = u64::from(round) + 1;
            // Alternate which system runs first, so that leftover background work affects both equally.
            for turn in 0..2 {
                if (turn + round) % 2 == 0 {
                    if let Some(calamus) = &calamus {
                        merge(&mut ours, calamus.measure(workload, length, seed).await?);
                    }
                } else if let Some(rival) = &rival {
                    merge(&mut theirs, rival.measure(workload, length, seed).await?);
                }
            }
        }
        report.workload(ours, theirs);
    }
    let memory = calamus.as_ref().map(|calamus| calamus.memory.overall_peak());
    report.end(memory);
    Ok(())
}

fn merge(all: &mut Option<Line>, line: Line) {
    match all {
        None => *all = Some(line),
        Some(all) => all.add(line),
    }
}
