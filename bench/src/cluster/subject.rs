//! Measures one round of a row on one system, with the resources that its nodes use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use calamus_harness::Node;
use calamus_harness::process::{Process, tail};

use super::limits::EmptyCalls;
use super::line::Line;
use super::rows::{ClusterRow, Way};
use crate::calamus::{self, Calamus};
use crate::etcd::{self, Etcd};
use crate::postgres::{self, Postgres};
use crate::process::{ThreadTimes, Usage, disk_usage, family, rss_anon, usage};
use crate::report::Figures;
use crate::watchers::{self, Delivery};
use crate::workload::{Workload, WorkloadResult};

/// The memory sampling interval.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// A running cluster of three nodes.
pub enum System {
    Calamus(Arc<Calamus>),
    Etcd(Arc<Etcd>),
    Postgres(Arc<Postgres>),
}

/// A system under test.
pub struct Subject {
    pub name: &'static str,
    pub system: System,
    memory: Memory,
}

/// The counters of a node. Usage and memory include its running children, which do all of
/// PostgreSQL's work. Memory that they share since their fork counts once for each.
struct Reading {
    usage: Usage,
    rss_anon: u64,
    threads: ThreadTimes,
}

impl Reading {
    fn of(pid: u32) -> anyhow::Result<Reading> {
        let mut reading = Reading {
            usage: Usage::default(),
            rss_anon: 0,
            threads: ThreadTimes::of(pid)?,
        };
        for member in family(pid)? {
            // A child can end at any time.
            reading
                .usage
                .add_between(&Usage::default(), &usage(member).unwrap_or_default());
            reading.rss_anon += rss_anon(member).unwrap_or(0);
        }
        Ok(reading)
    }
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
        let pids: Vec<u32> = nodes
            .iter()
            .filter_map(Node::process)
            .map(Process::id)
            .collect();
        let shared = most.clone();
        let stopped = stop.clone();
        let sampler = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                // The workload reports a process exit.
                let now = pids
                    .iter()
                    .filter_map(|pid| rss_anon(*pid).ok())
                    .max()
                    .unwrap_or(0);
                shared
                    .iter()
                    .for_each(|most| _ = most.fetch_max(now, Ordering::Relaxed));
                std::thread::sleep(SAMPLE_EVERY);
            }
        });
        Memory {
            most,
            stop,
            sampler: Some(sampler),
        }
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

impl System {
    fn nodes(&self) -> &[Node] {
        match self {
            System::Calamus(calamus) => calamus.cluster.nodes(),
            System::Etcd(etcd) => &etcd.cluster.members,
            System::Postgres(postgres) => &postgres.nodes,
        }
    }

    /// Connects to the current leader, and writes the keys that the workload reads.
    async fn prepare(&self, workload: &Workload) -> anyhow::Result<()> {
        match self {
            System::Calamus(calamus) => {
                calamus.refresh().await?;
                workload.prepare(calamus).await
            }
            System::Etcd(etcd) => {
                etcd.refresh().await?;
                workload.prepare(etcd).await
            }
            System::Postgres(postgres) => workload.prepare(postgres).await,
        }
    }

    /// The latest term, and the total of completed checkpoints on all nodes if the system reports
    /// them.
    async fn term_and_checkpoints(&self) -> anyhow::Result<(u64, Option<u64>)> {
        match self {
            System::Calamus(calamus) => {
                let statuses = calamus.statuses().await?;
                let term = statuses
                    .iter()
                    .map(|status| status.term)
                    .max()
                    .context("no node")?;
                Ok((
                    term,
                    Some(statuses.iter().map(|status| status.checkpoints).sum()),
                ))
            }
            System::Etcd(etcd) => Ok((etcd.leader_term().await?, None)),
            System::Postgres(_) => Ok((0, None)),
        }
    }

    async fn run(
        &self,
        row: ClusterRow,
        length: Duration,
        seed: u64,
    ) -> anyhow::Result<(WorkloadResult, Option<Delivery>)> {
        let ClusterRow {
            workload,
            way,
            watchers,
            ..
        } = row;
        let plain = |measured| (measured, None);
        let watched = |(measured, delivery)| (measured, Some(delivery));
        match (self, watchers) {
            (System::Calamus(calamus), 0) if way == Way::Empty => {
                let target = Arc::new(EmptyCalls(calamus.clone()));
                workload.run(&target, length, seed).await.map(plain)
            }
            (System::Calamus(calamus), 0) if way == Way::Stream => workload
                .run(&calamus.shared(), length, seed)
                .await
                .map(plain),
            (System::Calamus(calamus), 0) => workload.run(calamus, length, seed).await.map(plain),
            (System::Calamus(calamus), _) => {
                watchers::run(calamus, &workload, watchers, length, seed)
                    .await
                    .map(watched)
            }
            (System::Postgres(postgres), 0) => {
                workload.run(postgres, length, seed).await.map(plain)
            }
            (System::Postgres(_), _) => anyhow::bail!("PostgreSQL has no watchers"),
            (System::Etcd(etcd), 0) => workload.run(etcd, length, seed).await.map(plain),
            (System::Etcd(etcd), _) => watchers::run(etcd, &workload, watchers, length, seed)
                .await
                .map(watched),
        }
    }
}

impl Subject {
    pub fn new(name: &'static str, system: System) -> Subject {
        Subject {
            name,
            memory: Memory::watch(system.nodes()),
            system,
        }
    }

    /// The most anonymous memory that any node has had, in bytes.
    pub fn peak_memory(&self) -> u64 {
        self.memory.overall_peak()
    }

    fn readings(&self) -> anyhow::Result<Vec<Reading>> {
        self.system
            .nodes()
            .iter()
            .map(|node| Reading::of(node.running()?.id()))
            .collect()
    }

    /// Prints the first error and the nodes' warnings, because the logs are deleted with the
    /// temporary directory.
    fn print_errors(&self, measured: &WorkloadResult) {
        let first = measured.first_error.as_deref().unwrap_or_default();
        eprintln!(
            "{}: {} errors, the first: {first}",
            self.name, measured.errors
        );
        for node in self.system.nodes() {
            let log = tail(node.log());
            let warnings: Vec<&str> = log
                .lines()
                .filter(|line| !line.contains(" INFO "))
                .collect();
            eprintln!("--- {} ---\n{}", node.name(), warnings.join("\n"));
        }
    }

    /// Disk usage by file kind, summed over all nodes.
    fn files(&self) -> BTreeMap<String, u64> {
        let file_kind = match self.system {
            System::Calamus(_) => calamus::file_kind,
            System::Etcd(_) => etcd::file_kind,
            System::Postgres(_) => postgres::file_kind,
        };
        let mut all = BTreeMap::new();
        for node in self.system.nodes() {
            for (kind, bytes) in disk_usage(node.directory(), file_kind) {
                *all.entry(kind).or_default() += bytes;
            }
        }
        all
    }

    /// Runs one round of the line's row, adds the results to the line, and returns its rate.
    pub async fn measure(
        &self,
        line: &mut Line,
        length: Duration,
        seed: u64,
    ) -> anyhow::Result<Figures> {
        self.system.prepare(&line.row.workload).await?;
        self.memory.take_recent_peak();
        let (term, checkpoints) = self.system.term_and_checkpoints().await?;
        let before = self.readings()?;
        let load_before = usage(std::process::id())?;
        let (measured, delivery) = self.system.run(line.row, length, seed).await?;
        if measured.errors > 0 {
            self.print_errors(&measured);
        }

        line.add(&measured, delivery);
        line.load_cpu_seconds += usage(std::process::id())?.cpu_seconds - load_before.cpu_seconds;
        for (node, (before, after)) in before.iter().zip(self.readings()?).enumerate() {
            line.usage[node].add_between(&before.usage, &after.usage);
            line.threads[node].add_between(&before.threads, &after.threads);
            line.rss_anon_most = line.rss_anon_most.max(after.rss_anon);
        }
        let (term_after, checkpoints_after) = self.system.term_and_checkpoints().await?;
        line.elections += term_after.saturating_sub(term);
        if let Some((before, after)) = checkpoints.zip(checkpoints_after) {
            *line.checkpoints.get_or_insert(0) += after.saturating_sub(before);
        }
        line.files = self.files();
        line.rss_anon_most = line.rss_anon_most.max(self.memory.take_recent_peak());
        Ok([("op/s of a round", measured.operations_a_second())].into())
    }
}
