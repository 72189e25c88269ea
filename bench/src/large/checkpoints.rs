//! Random puts by stream, at the full rate and then at half of it.
//!
//! Each round begins and ends when the leader finishes a checkpoint, so it pays for as many pages
//! as it changes. The puts only replace values, so nothing but a checkpoint writes to a data file.
//! A node is therefore *in a checkpoint* from a change of that file's time until its count of
//! checkpoints rises. The nodes share a disk, so the checkpoint of any node counts.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_harness::compare::data_file;
use calamus_harness::{LIMIT, Node, Wait, node_status};
use tokio::time::Instant;

use super::entries::Entries;
use super::memory::{BUDGET, Memory};
use super::{LONG_LIMIT, LargeArgs};
use crate::calamus::SharedClient;
use crate::cases::Case;
use crate::engine::device::DeviceCounter;
use crate::layers::load::{ENDLESS, Load, Work};
use crate::process::{Usage, usage};
use crate::report::Figures;
use crate::scrape::budget_mib;
use crate::workload::{PUTS, Target, WorkloadResult, key, values};

const DATA_MIB: u64 = 1024;
const IN_FLIGHT: u16 = 1024;
const POLL_MS: u64 = 50;
const RATE: &str = "puts a second";

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let mut entries = Entries::start(args, binary, dir, DATA_MIB).await?;
    let memory = Memory::watch(entries.calamus.cluster.nodes())?;
    entries.fill().await?;
    let term = entries.calamus.leader().await?.term;
    let mut checkpoints = Checkpoints {
        leader: entries.calamus.cluster.leader().await?,
        nodes: entries.calamus.cluster.nodes(),
        finished: vec![None; args.nodes.into()],
    };
    warm_up(&entries, &mut checkpoints).await?;

    let mut pace = None;
    let mut case = Case::new("random puts", 1);
    case.add("full rate", ());
    case.add("half rate", ());
    case.run(async |(), _| {
        let mut figures = round(args, &entries, &mut checkpoints, pace).await?;
        pace = Some(figures.get(RATE) / 2.0);
        memory.add_to(&mut figures)?;
        figures.add(BUDGET, budget_mib(&checkpoints.nodes[0]).await?);
        Ok(figures)
    })
    .await?;
    let last_term = entries.calamus.leader().await?.term;
    ensure!(
        last_term == term,
        "an election disturbed the case; run it again"
    );
    entries.verify().await
}

/// Puts until a checkpoint has written the last pages of the ordered load.
async fn warm_up(entries: &Entries, checkpoints: &mut Checkpoints<'_>) -> Result<()> {
    let loaded = entries.calamus.leader().await?.applied;
    let loaded = loaded.context("the leader has applied nothing")?.index;
    let puts = Puts::new(entries, None);
    let mut load = Load::start(&puts, IN_FLIGHT, ENDLESS);
    loop {
        load.rate_during(checkpoints.await_next(&puts)).await?;
        let checkpointed = entries.calamus.leader().await?.checkpointed;
        if checkpointed.is_some_and(|position| position.index >= loaded) {
            load.stop().await?;
            return Ok(());
        }
    }
}

async fn round(
    args: &LargeArgs,
    entries: &Entries,
    checkpoints: &mut Checkpoints<'_>,
    pace: Option<f64>,
) -> Result<Figures> {
    let device = DeviceCounter::for_dir(entries.calamus.cluster.home())?;
    let device_before = device.bytes()?;
    let leader = checkpoints.nodes[checkpoints.leader].running()?.id();
    let leader_before = usage(leader)?;
    let puts = Puts::new(entries, pace);
    let mut load = Load::start(&puts, IN_FLIGHT, ENDLESS);
    for _ in 0..args.checkpoints {
        load.rate_during(checkpoints.await_next(&puts)).await?;
    }
    let count = load.stop().await? as f64;
    let seconds = puts.began.elapsed().as_secs_f64();
    let mut used = Usage::default();
    used.add_between(&leader_before, &usage(leader)?);
    let device_bytes = (device.bytes()? - device_before) as f64 / f64::from(args.nodes);

    let [between, during] = &*puts.latencies.lock().expect("the lock is not poisoned");
    Ok(Figures::from([
        ("seconds", seconds),
        (RATE, count / seconds),
        (
            "bytes written for a put, by the leader",
            used.written_bytes as f64 / count,
        ),
        (
            "the same for a node, by the device's count",
            device_bytes / count,
        ),
        (
            "read calls for a put, by the leader",
            used.read_calls as f64 / count,
        ),
        (
            "share of the puts during checkpoints",
            during.latency.len() as f64 / count,
        ),
        ("p99 ms during checkpoints", during.p99()),
        ("p99 ms between them", between.p99()),
        ("p99 during, against between", during.p99() / between.p99()),
    ]))
}

struct Checkpoints<'a> {
    nodes: &'a [Node],
    leader: usize,
    /// Each node's count of checkpoints, and the time of its data file when that count was new.
    finished: Vec<Option<(u64, SystemTime)>>,
}

impl Checkpoints<'_> {
    /// Tells `puts` whether any node is in a checkpoint, until the leader has finished one.
    async fn await_next(&mut self, puts: &Puts) -> Result<()> {
        let wait = Wait::until("the leader finishes a checkpoint");
        let wait = wait.every_ms(POLL_MS).at_most(LONG_LIMIT);
        let mut has_leader_finished = false;
        while !has_leader_finished {
            wait.pause().await?;
            let mut is_running = false;
            for (number, node) in self.nodes.iter().enumerate() {
                let status = node_status(node.channel(), LIMIT).await;
                let count = status.ok_or_else(|| node.error("no status"))?.checkpoints;
                let time = data_file(node.directory())?.metadata()?.modified()?;
                let (known_count, known_time) = *self.finished[number].get_or_insert((count, time));
                if count == known_count {
                    is_running |= time != known_time;
                } else {
                    self.finished[number] = Some((count, time));
                    has_leader_finished |= number == self.leader;
                }
            }
            puts.is_in_checkpoint.store(is_running, Relaxed);
        }
        Ok(())
    }
}

struct Puts {
    client: Arc<SharedClient>,
    prefix: String,
    keys: u64,
    values: Arc<Vec<Bytes>>,
    began: Instant,
    /// Puts a second, or `None` for as many as possible.
    pace: Option<f64>,
    is_in_checkpoint: AtomicBool,
    /// Between checkpoints, and during them.
    latencies: Mutex<[WorkloadResult; 2]>,
}

impl Puts {
    fn new(entries: &Entries, pace: Option<f64>) -> Arc<Puts> {
        Arc::new(Puts {
            client: entries.calamus.shared(),
            prefix: PUTS.prefix(),
            keys: entries.count,
            values: values(PUTS.value_bytes),
            began: Instant::now(),
            pace,
            is_in_checkpoint: AtomicBool::new(false),
            latencies: Mutex::new([WorkloadResult::new(), WorkloadResult::new()]),
        })
    }

    /// Waits until a put is due, and returns the start of its latency. A late put counts from when
    /// it was due, so that a stall cannot hide the puts that it has delayed.
    async fn await_turn(&self, number: u64) -> Instant {
        if let Some(pace) = self.pace {
            let due = self.began + Duration::from_secs_f64(number as f64 / pace);
            if due < Instant::now() {
                return due;
            }
            tokio::time::sleep_until(due).await;
        }
        Instant::now()
    }
}

impl Work for Puts {
    async fn call(&self, client: usize, number: u64) -> Result<()> {
        let key = key(&self.prefix, rand::random_range(0..self.keys));
        let value = self.values[number as usize % self.values.len()].clone();
        let began = self.await_turn(number).await;
        let was_in_checkpoint = self.is_in_checkpoint.load(Relaxed);
        self.client.put(client, key, value).await?;
        let is_during = was_in_checkpoint || self.is_in_checkpoint.load(Relaxed);
        let mut latencies = self.latencies.lock().expect("the lock is not poisoned");
        latencies[usize::from(is_during)].record(began.elapsed());
        Ok(())
    }
}
