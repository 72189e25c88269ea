//! Measures the time to add an empty node to a loaded two-node cluster, compared with etcd.
//!
//! The time includes the join request and the process start. It ends when the new node has caught
//! up with the leader and serves a local read of the last key.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_harness::Node;
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use tokio::task::JoinSet;

use super::BackupArgs;
use super::node::{LIMIT, remove_node, start, wait_until_caught_up};
use crate::calamus::Calamus;
use crate::etcd::Etcd;
use crate::report::Mark;
use crate::workload::Target;

const CLIENTS: u64 = 32;
/// How often to poll the new node's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The data set in the cluster.
#[derive(Clone, Copy)]
struct Entries {
    count: u64,
    value_bytes: usize,
}

/// Runs the benchmark in `home` and appends its mark.
pub async fn run(
    args: &BackupArgs,
    home: &Path,
    binary: &Path,
    marks: &mut Vec<Mark>,
) -> Result<()> {
    let count = ((args.add_node_mib << 20) / args.value_bytes as u64).max(1);
    let entries = Entries {
        count,
        value_bytes: args.value_bytes,
    };
    let ours = Arc::new(Calamus::start(binary, home, 2).await?);
    entries.put_into(&ours).await?;
    let rival = match args.vs {
        None => None,
        Some(_) => Some(Arc::new(
            Etcd::start(home, 2, args.rival_snapshot_count).await?,
        )),
    };
    if let Some(rival) = &rival {
        entries.put_into(rival).await?;
    }
    let mut our_seconds = Vec::new();
    let mut rivals = Vec::new();
    for round in 0..args.rounds {
        // Alternate which system runs first.
        for turn in 0..2 {
            // Flush earlier writes so that they do not disturb the measurement.
            tokio::task::spawn_blocking(rustix::fs::sync).await?;
            if (turn + round) % 2 == 0 {
                our_seconds.push(add_ours(&ours, home, binary, entries).await?);
            } else if let Some(rival) = &rival {
                rivals.push(add_rival(rival, entries).await?);
            }
        }
    }
    let ours = line("calamus, a third node", args.add_node_mib, &mut our_seconds);
    if rival.is_some() {
        let found = ours / line("etcd, a third node", args.add_node_mib, &mut rivals);
        let what = "adding a third node, time against etcd".to_owned();
        marks.push(Mark::figure(what, found));
    }
    Ok(())
}

/// Prints the times and returns their median.
fn line(what: &str, mib: u64, all: &mut [f64]) -> f64 {
    let each: Vec<String> = all.iter().map(|seconds| format!("{seconds:.2}")).collect();
    all.sort_by(f64::total_cmp);
    let median = all[all.len() / 2];
    println!(
        "{what:<30} {median:>7.2} s for {mib} MiB   (rounds: {} s)",
        each.join(", ")
    );
    median
}

impl Entries {
    fn key(self, number: u64) -> Bytes {
        format!("entry-{number:010}").into()
    }

    fn last_key(self) -> Bytes {
        self.key(self.count - 1)
    }

    /// Writes all entries, roughly in key order.
    async fn put_into<T: Target>(self, target: &Arc<T>) -> Result<()> {
        let mut putting = JoinSet::new();
        for client in 0..CLIENTS.min(self.count) {
            let target = target.clone();
            putting.spawn(async move {
                for number in (client..self.count).step_by(CLIENTS as usize) {
                    let mut value = vec![0; self.value_bytes];
                    SmallRng::seed_from_u64(number).fill_bytes(&mut value);
                    target
                        .put(client as usize, self.key(number), value.into())
                        .await?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(done) = putting.join_next().await {
            done??;
        }
        Ok(())
    }

    fn check_length(self, length: Option<usize>) -> Result<()> {
        ensure!(
            length == Some(self.value_bytes),
            "the value of the last key has {length:?} bytes"
        );
        Ok(())
    }
}

/// Adds a Calamus node, then removes it. Returns the seconds that adding took.
async fn add_ours(cluster: &Calamus, home: &Path, binary: &Path, entries: Entries) -> Result<f64> {
    let leader = cluster.leader().await?.address;
    let mut node = Node::new(home, "n3")?;
    let began = Instant::now();
    start(&mut node, binary, &["--join", &leader]).await?;
    wait_until_caught_up(&mut node, async || cluster.leader().await).await?;
    entries.check_length(
        cluster
            .get_local(node.address(), entries.last_key())
            .await?,
    )?;
    let seconds = began.elapsed().as_secs_f64();
    remove_node(node, &leader).await?;
    Ok(seconds)
}

/// Like `add_ours`, for etcd.
async fn add_rival(cluster: &Etcd, entries: Entries) -> Result<f64> {
    let (mut added, began) = cluster.add().await?;
    loop {
        added.node.check_running()?;
        let wanted = cluster.leader_applied().await?;
        // The new member may not respond yet.
        let read = async {
            let applied = added.applied().await?;
            ensure!(applied >= wanted, "{applied} of {wanted} are applied");
            added.get_local(entries.last_key()).await
        };
        match read.await {
            Ok(length) => break entries.check_length(length)?,
            Err(error) => ensure!(
                began.elapsed() < LIMIT,
                added.node.error(format!("{error:#}"))
            ),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    cluster
        .remove_node(added)
        .await
        .context("cannot remove the new member")?;
    Ok(seconds)
}
