//! The clients of a run. Each checks the answers that it gets.
//!
//! | file | promise |
//! | --- | --- |
//! | here, with the drills' load | histories are linearizable, and a session's write runs once |
//! | here, with the drills' runs | transactions that retry are serializable, and commit once |
//! | `watch` | a watch delivers every change, once and in order |
//! | `leases` | a lease ends, but never early |
//! | `expiry` | a key expires, but never early, and not after it was overwritten |
//! | `replicas` | no read is older than it claims, and a promotion loses no write without a trace |
//! | `etcd` | revisions count the writes in their real order, for reads and watches alike |
//! | `layers` | indexes agree with their tree; counters and series have what was acknowledged |
//!
//! Without `layers`, they make about 60 calls a second.

mod etcd;
mod expiry;
mod layers;
mod leases;
pub mod replicas;
mod watch;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::{Client, Entry, Options, ReadError, ScanOptions};
use calamus_drill::load::{LISTS, Load, LoadOptions, Runs};
use calamus_drill::timeline::Timeline;
use futures::TryStreamExt;
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::cluster;
use crate::plan::time_between;
use crate::trace::{self, require};

/// How long a check may wait for a healthy cluster.
const PATIENCE: Duration = Duration::from_secs(30);
/// The pause after each pair of transactions that retry.
const RUNS_PAUSE: Duration = Duration::from_secs(1);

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
        others.spawn(churn(client.clone()));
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

/// Writes and deletes large values in bursts. That fills the journal, makes the data file grow and
/// shrink, and keeps several batches in flight.
pub async fn churn(client: Client) {
    let tree = client.tree("churn");
    let change = async |delay: Duration| {
        sleep(delay).await;
        let key: [u8; 1] = [rand::random_range(0..24)];
        // The comparison of the data files checks the effects, whatever the outcome is.
        if rand::random_bool(0.25) {
            let _ = tree.delete(key).await;
        } else {
            let mut value = vec![0_u8; rand::random_range(0..cluster().plan.value_bytes)];
            rand::fill(value.as_mut_slice());
            let _ = tree.put(key, value).await;
        }
    };
    while !is_ending() {
        let burst = (0..rand::random_range(1..6)).map(|_| change(time_between(0.1, 30.0)));
        join_all(burst).await;
        sleep(time_between(200.0, 1000.0)).await;
    }
}
