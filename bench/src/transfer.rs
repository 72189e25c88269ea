//! Measures write stalls during leadership transfers at half of the cluster's maximum load.
//!
//! Closed-loop clients first find the maximum rate. They then write at half that rate while
//! leadership moves every 1.5 seconds. A *stall* is the longest gap between acknowledged puts, from
//! the transfer request until half a second after its response. The longest gap between transfers
//! is the baseline: it shows the stalls that the machine itself causes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_client::{Client, Options, Txn};
use calamus_proto::v1::Role;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use crate::Common;
use crate::calamus::{self, Calamus, TREE};
use crate::report::{Figures, Ratios, Table};

/// Clients of the load, and the connections that they share.
const CLIENTS: usize = 64;
const CONNECTIONS: usize = 4;
const KEYS: usize = 100_000;
const VALUE_BYTES: usize = 256;
/// How long after its response a stall is still attributed to a transfer.
const AFTER: Duration = Duration::from_millis(500);
/// The interval between transfers. Its later part provides the baseline.
const EVERY: Duration = Duration::from_millis(1_500);

/// Options of `transfer`.
#[derive(Clone, Debug, clap::Args)]
pub struct TransferArgs {
    /// Number of leadership transfers.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// Seconds to measure the maximum rate.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[command(flatten)]
    common: Common,
}

/// Paced clients that write until stopped and record the time of each acknowledgement.
struct Load {
    stop: watch::Sender<bool>,
    clients: JoinSet<anyhow::Result<Vec<Instant>>>,
}

impl Load {
    /// `pace` is the target interval between the starts of a client's puts.
    fn begin(clients: &[Client], pace: Duration) -> Load {
        let (stop, _) = watch::channel(false);
        let mut running = JoinSet::new();
        for number in 0..CLIENTS {
            let client = clients[number % clients.len()].clone();
            let stopped = stop.subscribe();
            // Stagger the clients over one interval.
            let first = Instant::now() + pace.mul_f64(number as f64 / CLIENTS as f64);
            running.spawn(async move {
                let mut acknowledged = Vec::new();
                let mut next = first;
                let mut key = number;
                while !*stopped.borrow() {
                    sleep_until(next.into()).await;
                    let began = Instant::now();
                    let value = Bytes::from_owner([number as u8; VALUE_BYTES]);
                    client
                        .txn(
                            Txn::new()
                                .put(TREE, key.to_be_bytes().to_vec(), value)
                                .idempotent(),
                        )
                        .await?;
                    acknowledged.push(Instant::now());
                    key = (key + CLIENTS) % KEYS;
                    // Do not catch up after a delay, because a burst would change the load.
                    next = (next + pace).max(began);
                }
                Ok(acknowledged)
            });
        }
        Load {
            stop,
            clients: running,
        }
    }

    /// Stops the clients and returns the sorted acknowledgement times.
    async fn end(mut self) -> anyhow::Result<Vec<Instant>> {
        self.stop.send_replace(true);
        let mut all = Vec::new();
        while let Some(ended) = self.clients.join_next().await {
            all.extend(ended??);
        }
        all.sort_unstable();
        Ok(all)
    }
}

/// The longest gap between acknowledgements that overlaps a window, in milliseconds. Returns `None`
/// unless acknowledgements both precede and follow the window.
fn longest_gap(acknowledged: &[Instant], from: Instant, until: Instant) -> Option<f64> {
    let first = acknowledged
        .partition_point(|at| *at <= from)
        .checked_sub(1)?;
    let last = acknowledged.partition_point(|at| *at < until);
    let within = acknowledged.get(first..=last)?;
    within
        .windows(2)
        .map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1e3)
        .max_by(f64::total_cmp)
}

/// The nearest-rank quantile.
fn quantile(sorted: &[f64], share: f64) -> f64 {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

/// Measures, and prints the stalls.
pub async fn run(args: TransferArgs) -> anyhow::Result<()> {
    let dir = args.common.temp_dir()?;
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let calamus = Calamus::start(&binary, dir.path(), 3).await?;
    let addresses = calamus.cluster.addresses();
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(Client::connect(addresses.clone(), Options::default()).await?);
    }
    let clients: Arc<[Client]> = clients.into();

    let length = Duration::from_secs(args.seconds);
    let load = Load::begin(&clients, Duration::ZERO);
    tokio::time::sleep(length).await;
    let whole = load.end().await?.len() as f64 / length.as_secs_f64();
    let pace = Duration::from_secs_f64(CLIENTS as f64 / (whole / 2.0));

    let load = Load::begin(&clients, pace);
    tokio::time::sleep(AFTER).await;
    let begun = Instant::now();
    let mut windows = Vec::new();
    for _ in 0..args.count {
        let next = Instant::now() + EVERY;
        let statuses = calamus.statuses().await?;
        let other = statuses
            .iter()
            .find(|status| status.voter && status.role() != Role::Leader);
        let name = &other.context("there is no other voter")?.name;
        let asked = Instant::now();
        clients[0].cluster().transfer(name).await?;
        windows.push((asked, Instant::now() + AFTER, next));
        sleep_until(next.into()).await;
    }
    let took = begun.elapsed();
    tokio::time::sleep(AFTER).await;
    let acknowledged = load.end().await?;
    let rate = acknowledged
        .iter()
        .filter(|at| **at >= begun && **at < begun + took)
        .count() as f64
        / took.as_secs_f64();

    let mut stalls = Vec::new();
    let mut others = Vec::new();
    for (asked, after, next) in windows {
        stalls.push(
            longest_gap(&acknowledged, asked, after)
                .context("no put was acknowledged around a transfer")?,
        );
        ensure!(after < next, "a transfer took {:?}", after - asked);
        others.extend(longest_gap(&acknowledged, after, next));
    }
    let rates = Figures::from([("at most", whole), ("while leadership moved", rate)]);
    rates.print("puts a second");
    let mut table = Table::new(format!("stalls in {} transfers", args.count), Ratios::None);
    for (name, mut found) in [("by a transfer", stalls), ("without one", others)] {
        found.sort_by(f64::total_cmp);
        let shares = [("p50 ms", 0.5), ("p99 ms", 0.99), ("max ms", 1.0)];
        let figures = shares.map(|(figure, share)| (figure, quantile(&found, share)));
        table.add(name, figures.into());
    }
    table.print();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_may_extend_outside_the_window() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let acknowledged: Vec<Instant> = [0, 10, 60, 65, 200].map(at).to_vec();
        let gap = |from, until| longest_gap(&acknowledged, at(from), at(until)).map(f64::round);
        assert_eq!(gap(1, 64), Some(50.0));
        assert_eq!(gap(20, 61), Some(50.0), "the gap starts before the window");
        assert_eq!(gap(61, 90), Some(135.0), "the gap ends after the window");
        assert_eq!(gap(61, 300), None, "the gap has no known end");
    }

    #[test]
    fn quantiles_use_the_nearest_rank() {
        let sorted: Vec<f64> = (1..=50).map(f64::from).collect();
        assert_eq!(
            [0.0, 0.5, 0.99, 1.0].map(|share| quantile(&sorted, share)),
            [1.0, 25.0, 50.0, 50.0]
        );
    }
}
