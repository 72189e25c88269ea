//! The clients of a run. Each checks the answers that it gets.
//!
//! | file | promise |
//! | --- | --- |
//! | here, with the drills' load | histories are linearizable, and a session's write runs once |
//! | here, with the drills' runs | transactions that retry are serializable, and commit once |
//! | `churn` | a large value is that of its last write, and does not change within a snapshot |
//! | `watch` | a watch delivers every change, once and in order |
//! | `leases` | a lease ends, but never early |
//! | `expiry` | a key expires, but never early, and not after it was overwritten |
//! | `replicas` | no read is older than it claims, and a promotion loses no write without a trace |
//! | `etcd` | revisions count the writes in their real order, and one history explains all reads and watches |
//! | `late_copies` | no copy of a session's request runs after its outcome is final |
//! | `holders` | no change of leader ends a lease or a session early |
//! | `resumes` | a watch can begin after any transaction of a frame |
//! | `layers` | indexes agree with their tree; counters and series have what was acknowledged |
//!
//! Without `layers` and the [`Extra`] loads, they make about 60 calls a second. `nodes` has the calls to
//! single nodes.

mod churn;
mod etcd;
mod expiry;
pub mod holders;
pub mod late_copies;
pub mod layers;
mod leases;
mod nodes;
pub mod replicas;
mod resumes;
mod watch;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::{Client, Entry, Options, ReadError, ScanOptions};
use calamus_drill::load::{LISTS, Load, LoadOptions, Runs};
use calamus_drill::timeline::Timeline;
use futures::TryStreamExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub use self::churn::churn;
use crate::cluster::cluster;
use crate::plan::Extra;
use crate::trace::{self, require};

/// How long a check may wait for a healthy cluster.
const PATIENCE: Duration = Duration::from_secs(30);
/// The pause after each pair of transactions that retry.
const RUNS_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two builds of an index.
const BUILDS_PAUSE_MS: f64 = 4000.0;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

fn is_ending() -> bool {
    cluster().is_ending.load(Ordering::Relaxed)
}

/// A client with the default options.
pub async fn connect() -> Client {
    connect_to(cluster().addresses()).await
}

pub async fn connect_to(addresses: Vec<String>) -> Client {
    let connected = Client::connect(addresses, Options::default()).await;
    connected.unwrap_or_else(|error| trace::fail(format!("a client cannot connect: {error}")))
}

pub struct Loads {
    histories: Load,
    runs: Runs,
    others: JoinSet<()>,
}

impl Loads {
    pub async fn begin() -> Loads {
        let options = LoadOptions {
            clients: 2,
            rate: 30,
            seed: rand::random(),
        };
        let timeline = Arc::new(Timeline::default());
        let histories = Load::begin(&cluster().addresses(), &options, timeline).await;
        let client = connect().await;
        let clients = std::slice::from_ref(&client);
        let runs = Runs::begin(clients, "runs", RUNS_PAUSE, rand::random()).await;
        let mut others = JoinSet::new();
        if cluster().plan.uses_layers {
            layers::begin(&client, &mut others);
        }
        begin_extras(&client, &mut others);
        others.spawn(churn::run(client.clone()));
        others.spawn(leases::run(client.clone()));
        others.spawn(expiry::run(client.clone()));
        others.spawn(watch::run(client));
        others.spawn(etcd::run());
        Loads {
            histories: histories.unwrap_or_else(|error| trace::fail(error)),
            runs: runs.unwrap_or_else(|error| trace::fail(error)),
            others,
        }
    }

    /// Ends the loads, and checks what they have recorded. The cluster must be healthy.
    pub async fn end(self, client: &Client) {
        cluster().is_ending.store(true, Ordering::Relaxed);
        let (histories, errors) = self.histories.stop().await;
        require!(errors.is_empty(), "malformed responses: {errors:?}");
        check_runs(self.runs, client).await;
        self.others.join_all().await;

        let calls = histories.registers.history().operations().len()
            + histories.transactions.history().operations().len();
        trace::count("calls in checked histories", calls as u64);
        let lists = read_lists(client).await;
        let violations = calamus_drill::scenario::violations(histories, &lists).await;
        require!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

fn begin_extras(client: &Client, tasks: &mut JoinSet<()>) {
    for extra in &cluster().plan.extras {
        trace::count(&format!("runs with the load {extra:?}"), 1);
        let client = client.clone();
        match extra {
            // It changes the load that all runs have.
            Extra::History => continue,
            Extra::Builds => tasks.spawn(layers::builds::run(client, BUILDS_PAUSE_MS)),
            Extra::LateCopies => tasks.spawn(late_copies::run(client)),
            Extra::Holders => tasks.spawn(holders::run()),
            Extra::Resumes => tasks.spawn(resumes::run(client)),
            Extra::SlowReaders => tasks.spawn(churn::read_slowly(client)),
        };
    }
}

async fn check_runs(runs: Runs, client: &Client) {
    let report = runs.end(client).await;
    let report = report.unwrap_or_else(|error| trace::fail(error));
    let violations = report.violations;
    require!(violations.is_empty(), "{}", violations.join("\n"));
    trace::count("closures that committed", report.acknowledged);
    trace::count("closures that failed", report.refused + report.unknown);
    trace::count("closures that only read", report.audits);
    trace::count("attempts of closures that write", report.attempts);
}

async fn read_lists(client: &Client) -> Vec<Entry> {
    let scan = client.scan(LISTS, ScanOptions::default());
    let entries = async { scan.await?.try_collect().await }.await;
    match entries {
        Ok(entries) => entries,
        // The faults may have let no write through. The checker notices if one was acknowledged.
        Err(ReadError(failure)) if failure.reason == "no_such_tree" => Vec::new(),
        Err(error) => trace::fail(format!("the lists cannot be read: {error}")),
    }
}

/// Any call may fail among faults, but not because a layer has noticed a bug of its own.
fn tolerate(what: &str, error: impl Display) {
    let line = format!("{what} has failed: {error}");
    require!(!line.contains("is a bug"), "{line}");
    trace::note(line);
}

/// Repeats a call until it succeeds, which it must do soon once the cluster is healthy.
async fn insist<T, E, F>(what: &str, call: impl Fn() -> F) -> T
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let mut healthy_since = None;
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(error) => tolerate(what, error),
        }
        if is_ending() {
            let waited = healthy_since.get_or_insert_with(Instant::now).elapsed();
            require!(
                waited < PATIENCE,
                "{what} keeps failing in a healthy cluster"
            );
        }
        sleep(RETRY_PAUSE).await;
    }
}
