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
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;

use super::BackupArgs;
use super::node::{LIMIT, remove_node, start, wait_until_caught_up};
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::etcd::Etcd;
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

/// Runs the benchmark in `home`.
pub async fn run(args: &BackupArgs, home: &Path, binary: &Path) -> Result<()> {
    let count = ((args.add_node_mib << 20) / args.value_bytes as u64).max(1);
    let entries = Entries {
        count,
        value_bytes: args.value_bytes,
    };
    let ours = Arc::new(Calamus::start(binary, home, 2).await?);
    entries.put_into(&ours).await?;
    let title = format!("adding a third node, {} MiB", args.add_node_mib);
    let mut case = Case::new(title, args.rounds)
        .rotating_from(0)
        .dividing_medians();
    case.add("calamus", None);
    if args.vs.is_some() {
        let etcd = Arc::new(Etcd::start(home, 2, args.rival_snapshot_count).await?);
        entries.put_into(&etcd).await?;
        case.add("etcd", Some(etcd));
    }
    case.run(async |etcd, _| {
        // Flush earlier writes so that they do not disturb the measurement.
        tokio::task::spawn_blocking(rustix::fs::sync).await?;
        let seconds = match etcd {
            Some(etcd) => add_rival(etcd, entries).await?,
            None => add_ours(&ours, home, binary, entries).await?,
        };
        Ok([("seconds", seconds)].into())
    })
    .await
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
