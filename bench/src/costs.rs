//! Measures how sessions and watchers affect write throughput. The same puts run on one cluster in
//! each mode.
//!
//! The watchers run in this process and share the CPUs, so the results include their event
//! handling.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_client::{Client, Options, ReadFrom, WatchEvent, WatchOptions};
use calamus_proto::v1::{OpenSessionRequest, TxnSession};
use tokio::task::JoinSet;

use crate::Common;
use crate::calamus::{self, Calamus, TREE, kv, put_request};
use crate::cases::Case;
use crate::report::Ratios;
use crate::workload::{PUTS, Target, Workload, WorkloadResult};

/// The timeout for watchers to catch up after the load stops.
const CATCH_UP: Duration = Duration::from_secs(60);

/// Options of `costs`.
#[derive(Clone, Debug, clap::Args)]
pub struct CostsArgs {
    /// Seconds per mode in each round.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Watcher counts to measure. Each watcher receives every change.
    #[arg(long, value_delimiter = ',', default_value = "1,10,100")]
    watchers: Vec<usize>,
    #[command(flatten)]
    common: Common,
}

/// The mode in which the puts run.
#[derive(Clone, Copy)]
enum Mode {
    Plain,
    InSessions,
    Watched(usize),
}

impl Mode {
    fn name(self) -> String {
        match self {
            Mode::Plain => "plain".to_owned(),
            Mode::InSessions => "in sessions".to_owned(),
            Mode::Watched(1) => "1 watcher".to_owned(),
            Mode::Watched(count) => format!("{count} watchers"),
        }
    }
}

/// Each client puts in a session of its own.
struct InSessions {
    calamus: Arc<Calamus>,
    /// Each client's session id and last sequence number.
    sessions: Vec<(u64, AtomicU64)>,
}

impl InSessions {
    async fn open(calamus: Arc<Calamus>, clients: usize) -> anyhow::Result<InSessions> {
        let mut sessions = Vec::new();
        for client in 0..clients {
            let opened = kv(calamus.leader_channel(client))
                .open_session(OpenSessionRequest { ttl_ms: 0 })
                .await?;
            sessions.push((opened.into_inner().session_id, AtomicU64::new(0)));
        }
        Ok(InSessions { calamus, sessions })
    }
}

impl Target for InSessions {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let (id, last) = &self.sessions[client];
        let sequence = last.fetch_add(1, Ordering::Relaxed) + 1;
        let mut request = put_request(key, value);
        // Clients are closed loops, so all earlier requests have been answered.
        request.session = Some(TxnSession {
            id: *id,
            sequence,
            lowest_unanswered: sequence,
        });
        kv(self.calamus.leader_channel(client)).txn(request).await?;
        Ok(())
    }

    async fn get(&self, client: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
        self.calamus.get(client, key).await
    }
}

/// Watchers that receive every change with its value, spread over all nodes.
struct Watchers {
    /// The txn id that each watcher has reached.
    positions: Arc<[AtomicU64]>,
    /// The total of transactions received by all watchers.
    events: Arc<AtomicU64>,
    running: JoinSet<anyhow::Result<()>>,
}

impl Watchers {
    async fn begin(calamus: &Calamus, count: usize) -> anyhow::Result<Watchers> {
        let options = Options {
            read_from: ReadFrom::Spread,
            ..Options::default()
        };
        let client = Client::connect(calamus.cluster.addresses(), options).await?;
        let positions: Arc<[AtomicU64]> = (0..count).map(|_| AtomicU64::new(0)).collect();
        let events = Arc::new(AtomicU64::new(0));
        let mut running = JoinSet::new();
        for watcher in 0..count {
            let mut watch = client.watch(TREE, WatchOptions::default());
            // The first event confirms that the watch is established.
            watch.next_event().await?;
            let positions = positions.clone();
            let events = events.clone();
            running.spawn(async move {
                loop {
                    if let WatchEvent::Txn(_) = watch.next_event().await? {
                        events.fetch_add(1, Ordering::Relaxed);
                    }
                    let position = watch.position().context("the watch has no position")?;
                    positions[watcher].store(position.txn_id, Ordering::Relaxed);
                }
            });
        }
        Ok(Watchers {
            positions,
            events,
            running,
        })
    }

    /// Waits until every watcher reaches `txn_id`. Returns the total of transactions received.
    async fn end(mut self, txn_id: u64) -> anyhow::Result<u64> {
        let begun = Instant::now();
        while self
            .positions
            .iter()
            .any(|position| position.load(Ordering::Relaxed) < txn_id)
        {
            if let Some(ended) = self.running.try_join_next() {
                ended??;
            }
            ensure!(
                begun.elapsed() < CATCH_UP,
                "a watcher has not reached txn {txn_id} after {CATCH_UP:?}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.running.shutdown().await;
        Ok(self.events.load(Ordering::Relaxed))
    }
}

/// A mode, with its results in all rounds together.
struct Totals {
    mode: Mode,
    measured: WorkloadResult,
    /// Transactions delivered to watchers.
    events: u64,
}

/// Runs each mode and prints its median rate and the ratio to plain puts.
pub async fn run(args: CostsArgs) -> anyhow::Result<()> {
    let dir = args.common.temp_dir()?;
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let calamus = Arc::new(Calamus::start(&binary, dir.path(), 3).await?);
    let workload = PUTS;
    let modes = [Mode::Plain, Mode::InSessions]
        .into_iter()
        .chain(args.watchers.iter().map(|count| Mode::Watched(*count)));
    let empty = |mode| Totals {
        mode,
        measured: WorkloadResult::new(),
        events: 0,
    };
    let mut all: Vec<Totals> = modes.map(empty).collect();
    let length = Duration::from_secs(args.seconds);
    // Create the tree before the watchers start.
    calamus.store("warm".into(), "up".into()).await?;

    let mut case = Case::new(workload.name, args.rounds.into())
        .rotating_from(1)
        .ratios(Ratios::OthersToFirst)
        .dividing_medians();
    for totals in &mut all {
        case.add(totals.mode.name(), totals);
    }
    let mut table = case
        .measure(async |totals, round| {
            let (measured, events) =
                measure(&calamus, totals.mode, &workload, length, round + 1).await?;
            measured.ensure_no_errors()?;
            totals.measured.add(&measured);
            totals.events += events;
            Ok([("op/s", measured.operations_a_second())].into())
        })
        .await?;
    for (column, totals) in table.columns.iter_mut().zip(all) {
        // The events include those of the warm-up, and so do the answers.
        let events_per_put = totals.events as f64 / totals.measured.answered as f64;
        let delivered = events_per_put * totals.measured.operations_a_second();
        column.figures.add("p50 ms", totals.measured.quantile(0.5));
        column.figures.add("p99 ms", totals.measured.quantile(0.99));
        column
            .figures
            .add("transactions a second to watchers", delivered);
    }
    table.print();
    Ok(())
}

async fn measure(
    calamus: &Arc<Calamus>,
    mode: Mode,
    workload: &Workload,
    length: Duration,
    seed: u64,
) -> anyhow::Result<(WorkloadResult, u64)> {
    calamus.refresh().await?;
    match mode {
        Mode::Plain => Ok((workload.run(calamus, length, seed).await?, 0)),
        Mode::InSessions => {
            let target = Arc::new(InSessions::open(calamus.clone(), workload.clients).await?);
            Ok((workload.run(&target, length, seed).await?, 0))
        }
        Mode::Watched(count) => {
            let watchers = Watchers::begin(calamus, count).await?;
            let measured = workload.run(calamus, length, seed).await?;
            let last = calamus.leader().await?.applied_txn;
            Ok((measured, watchers.end(last).await?))
        }
    }
}
