//! The writers and the watcher of a soak, and the proof that no put was lost or repeated.
//!
//! Each writer has a session and keys of its own, and numbers its puts. The watcher must see each
//! writer's numbers without a gap or a repeat. At the end, each key must hold the last value that
//! was acknowledged for it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use calamus_client::{Change, Client, Session, Txn, Watch, WatchFrom};
use calamus_harness::LIMIT;
use tokio::task::JoinSet;

use crate::calamus::TREE;
use crate::workload::{Workload, WorkloadResult, key, values};

/// A value begins with its writer and its number.
const HEAD_BYTES: usize = 16;
/// The key whose put tells the watcher to stop.
const LAST_KEY: &str = "last";

/// What the writers share.
struct Controls {
    /// The time between two puts of a writer. Until it is set, they write as fast as they can.
    period: OnceLock<Duration>,
    stop: AtomicBool,
    measured: Mutex<WorkloadResult>,
    /// The longest time from the sending of a put to its answer.
    slowest_micros: AtomicU64,
}

/// The number of a writer's acknowledged puts, and the last value of each key.
type Ledger = (u64, HashMap<Bytes, Bytes>);

/// The running writers and watcher.
pub struct Traffic {
    client: Client,
    controls: Arc<Controls>,
    writers: JoinSet<Result<Ledger>>,
    /// One task, which returns the number of puts that it saw.
    watcher: JoinSet<Result<u64>>,
    measured_since: Instant,
}

impl Traffic {
    /// Starts at the full rate.
    pub async fn start(client: Client, workload: Workload) -> Result<Traffic> {
        let mut watch = client.tree(TREE).watch(.., WatchFrom::Now);
        watch.next_event().await?;
        let watcher = JoinSet::from_iter([follow(watch, workload.clients)]);
        let measured = Mutex::new(WorkloadResult::new());
        let controls = Arc::new(Controls {
            period: OnceLock::new(),
            stop: AtomicBool::new(false),
            measured,
            slowest_micros: AtomicU64::new(0),
        });
        let mut writers = JoinSet::new();
        for writer in 0..workload.clients as u64 {
            writers.spawn(write(
                client.session().await?,
                writer,
                workload,
                controls.clone(),
            ));
        }
        Ok(Traffic {
            client,
            controls,
            writers,
            watcher,
            measured_since: Instant::now(),
        })
    }

    /// Sets the puts a second, once. From then on a latency counts from when its put was due, so a
    /// stall shows in full.
    pub fn pace(&self, rate: f64) {
        self.controls
            .period
            .get_or_init(|| Duration::from_secs_f64(self.writers.len() as f64 / rate));
    }

    /// The latencies since the last call. Fails if a writer or the watcher has failed.
    pub fn take_measured(&mut self) -> Result<WorkloadResult> {
        if let Some(ended) = self.writers.try_join_next() {
            ended?.context("a writer failed")?;
        }
        if let Some(ended) = self.watcher.try_join_next() {
            ended?.context("the watcher failed")?;
        }
        let seconds = std::mem::replace(&mut self.measured_since, Instant::now())
            .elapsed()
            .as_secs_f64();
        let mut measured = self
            .controls
            .measured
            .lock()
            .expect("the lock is not poisoned");
        Ok(WorkloadResult {
            seconds,
            ..std::mem::replace(&mut *measured, WorkloadResult::new())
        })
    }

    /// The slowest answer since the last call. It tells a stall of the cluster from a backlog of the
    /// writers.
    pub fn take_slowest(&self) -> Duration {
        Duration::from_micros(self.controls.slowest_micros.swap(0, Relaxed))
    }

    /// Stops the writers, and compares what they wrote with what is watched and stored. Returns the
    /// number of puts.
    pub async fn verify(mut self) -> Result<u64> {
        self.controls.stop.store(true, Relaxed);
        let (mut puts, mut expected) = Ledger::default();
        while let Some(ledger) = self.writers.join_next().await {
            let (count, last) = ledger??;
            puts += count;
            expected.extend(last);
        }
        self.client
            .txn(Txn::new().put(TREE, LAST_KEY, "").idempotent())
            .await?;
        let ended = tokio::time::timeout(LIMIT, self.watcher.join_next())
            .await
            .ok()
            .flatten();
        let watched = ended.context("the watcher has not caught up")???;
        ensure!(watched == puts, "the watcher saw {watched} of {puts} puts");

        let mut stored = self.client.tree(TREE).scan(..).await?;
        while let Some(entry) = stored.next_entry().await? {
            let last = expected.remove(&entry.key);
            ensure!(
                last.is_none_or(|value| value == entry.value),
                "{:?} has lost its last put",
                entry.key
            );
        }
        ensure!(expected.is_empty(), "{} keys are lost", expected.len());
        Ok(puts)
    }
}

async fn write(
    session: Session,
    writer: u64,
    workload: Workload,
    controls: Arc<Controls>,
) -> Result<Ledger> {
    let prefix = workload.prefix();
    let values = values(workload.value_bytes);
    let writers = workload.clients as u64;
    let (mut number, mut last) = Ledger::default();
    let mut due = Instant::now();
    while !controls.stop.load(Relaxed) {
        due = controls
            .period
            .get()
            .map_or_else(Instant::now, |period| due + *period);
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        let key = key(
            &prefix,
            rand::random_range(0..workload.keys / writers) * writers + writer,
        );
        let filling = &values[rand::random_range(0..values.len())][HEAD_BYTES..];
        let value = Bytes::from([&writer.to_be_bytes(), &number.to_be_bytes(), filling].concat());
        let sent = Instant::now();
        session
            .txn(Txn::new().put(TREE, key.clone(), value.clone()))
            .await?;
        let micros = sent.elapsed().as_micros() as u64;
        controls.slowest_micros.fetch_max(micros, Relaxed);
        controls
            .measured
            .lock()
            .expect("the lock is not poisoned")
            .record(due.elapsed());
        last.insert(key, value);
        number += 1;
    }
    Ok((number, last))
}

async fn follow(mut watch: Watch, writers: usize) -> Result<u64> {
    let mut next = vec![0; writers];
    loop {
        for (_, change) in watch.next().await?.changes() {
            let Change::Put { key, mut value } = change else {
                continue;
            };
            if key == LAST_KEY {
                return Ok(next.iter().sum());
            }
            let writer = value.get_u64() as usize;
            let number = value.get_u64();
            ensure!(
                number == next[writer],
                "put {number} of writer {writer} came instead of put {}",
                next[writer]
            );
            next[writer] += 1;
        }
    }
}
