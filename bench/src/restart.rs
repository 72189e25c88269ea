//! Times a node's restart after a clean stop with 1 GiB of data, and after kill -9 with 256 MiB of
//! journal to replay.
//!
//! A restart is complete when the node serves a linearizable get of an existing key.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use calamus_harness::Cluster;
use calamus_proto::v1::{NodeStatus, Role};
use rustix::process::Signal;

use crate::Common;
use crate::calamus::{self, Calamus, get_request, kv};
use crate::report::Figures;

/// Options of `restart`.
#[derive(Clone, Debug, clap::Args)]
pub struct RestartArgs {
    /// Data to preload, in MiB.
    #[arg(long, default_value_t = 1024)]
    data_mib: u64,
    /// Data to write just before the kill, in MiB.
    #[arg(long, default_value_t = 256)]
    journal_mib: u64,
    #[command(flatten)]
    common: Common,
}

const VALUE_BYTES: usize = 64 << 10;
const CLIENTS: u64 = 32;
/// A checkpoint threshold so high that the node must replay all writes since its clean restart.
const NO_CHECKPOINT_MIB: u64 = 4096;
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs both restarts and prints them.
pub async fn run(args: RestartArgs) -> anyhow::Result<()> {
    let dir = args.common.temp_dir()?;
    let binary = calamus::binary(args.common.binary.as_deref())?;
    let mut calamus = std::sync::Arc::new(Calamus::start(&binary, dir.path(), 3).await?);
    let values = |mib: u64| (mib << 20) / VALUE_BYTES as u64;
    fill(&calamus, 0, values(args.data_mib)).await?;
    let follower = follower(&calamus).await?;
    settle(&calamus, &follower).await?;

    let cluster = &mut std::sync::Arc::get_mut(&mut calamus)
        .context("the cluster is still in use")?
        .cluster;
    let node = cluster
        .nodes()
        .iter()
        .position(|node| node.name() == follower)
        .context("no node of that name")?;
    let began = Instant::now();
    cluster.terminate(node, Signal::TERM).await?;
    let stopping = began.elapsed();
    let back = time_restart(cluster, node).await?;
    let clean = Figures::from([
        ("MiB of data", args.data_mib as f64),
        ("seconds", back.as_secs_f64()),
        ("seconds of the stop before it", stopping.as_secs_f64()),
    ]);
    clean.print("a clean restart");

    // Page versions in memory also trigger checkpoints.
    let flags =
        ["--checkpoint-mib", "--versions-mib"].map(|flag| format!("{flag}={NO_CHECKPOINT_MIB}"));
    eprintln!("from now on, the node runs with {}", flags.join(" "));
    cluster.node_mut(node).flags = flags.into();
    cluster.terminate(node, Signal::TERM).await?;
    time_restart(cluster, node).await?;
    fill(&calamus, values(args.data_mib), values(args.journal_mib)).await?;
    let checkpointed = checkpointed(&calamus, &follower).await?;
    let cluster = &mut std::sync::Arc::get_mut(&mut calamus)
        .context("the cluster is still in use")?
        .cluster;
    // A commit needs only the other follower.
    cluster.equal_states().await?;
    cluster.kill(node);
    let replayed = journal_bytes(&binary, cluster.nodes()[node].directory(), checkpointed + 1)?;
    anyhow::ensure!(
        replayed >= args.journal_mib << 20,
        "only {replayed} bytes of journal are left to replay"
    );
    let back = time_restart(cluster, node).await?;
    let killed = Figures::from([
        ("MiB of journal to replay", (replayed >> 20) as f64),
        ("seconds", back.as_secs_f64()),
    ]);
    killed.print("a restart after kill -9");
    Ok(())
}

/// Writes `count` values of 64 KiB, starting at key number `from`.
async fn fill(calamus: &std::sync::Arc<Calamus>, from: u64, count: u64) -> anyhow::Result<()> {
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..CLIENTS {
        let calamus = calamus.clone();
        tasks.spawn(async move {
            for number in (from + client..from + count).step_by(CLIENTS as usize) {
                // Each value is distinct and incompressible.
                let mut rng = <rand::rngs::SmallRng as rand::SeedableRng>::seed_from_u64(number);
                let mut value = vec![0; VALUE_BYTES];
                rand::Rng::fill_bytes(&mut rng, &mut value);
                calamus.store(key(number), value.into()).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

fn key(number: u64) -> Bytes {
    format!("restart-{number:010}").into()
}

async fn follower(calamus: &Calamus) -> anyhow::Result<String> {
    let statuses = calamus.statuses().await?;
    let follower = statuses
        .iter()
        .find(|status| status.role() == Role::Follower && !status.unreachable);
    Ok(follower
        .context("the cluster has no follower")?
        .name
        .clone())
}

async fn status_of(calamus: &Calamus, name: &str) -> anyhow::Result<NodeStatus> {
    let statuses = calamus.statuses().await?;
    statuses
        .into_iter()
        .find(|status| status.name == name && !status.unreachable)
        .context("the node is unreachable")
}

/// The log index of a node's last finished checkpoint.
async fn checkpointed(calamus: &Calamus, name: &str) -> anyhow::Result<u64> {
    Ok(status_of(calamus, name)
        .await?
        .checkpointed
        .map_or(0, |position| position.index))
}

/// The bytes of frames in a stopped node's journal, starting at log index `from`.
fn journal_bytes(binary: &Path, dir: &Path, from: u64) -> anyhow::Result<u64> {
    let mut command = std::process::Command::new(binary);
    command
        .arg("journal")
        .arg(dir)
        .args(["--frames", "--json", "--from", &from.to_string()]);
    let out = command.output()?;
    // Ignore the exit status: the offline reader reports a group torn by the kill as damage.
    // Earlier frames still count.
    let frames = String::from_utf8(out.stdout)?;
    let bytes =
        |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["bytes"].as_u64();
    frames
        .lines()
        .map(|line| bytes(line).with_context(|| format!("not a frame: {line}")))
        .sum()
}

/// Waits until a node's automatic checkpoints catch up or stop advancing.
async fn settle(calamus: &Calamus, name: &str) -> anyhow::Result<()> {
    let begun = Instant::now();
    let mut last = u64::MAX;
    while begun.elapsed() < READY_TIMEOUT {
        let status = status_of(calamus, name).await?;
        let now = status.applied.map_or(0, |position| position.index)
            - checkpointed(calamus, name).await?;
        // A small backlog does not trigger a checkpoint, so the lag may never reach zero.
        if now == 0 || now == last {
            return Ok(());
        }
        last = now;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!("{name} has not caught up with its checkpoints within {READY_TIMEOUT:?}")
}

/// Restarts a node and returns the time until it serves a linearizable get.
async fn time_restart(cluster: &mut Cluster, node: usize) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    cluster.restart(node)?;
    let mut last = String::new();
    while begun.elapsed() < READY_TIMEOUT {
        match calamus::connect(cluster.nodes()[node].address(), 1).await {
            Ok(channels) => match kv(channels[0].clone()).get(get_request(key(0))).await {
                Ok(answer) => {
                    let length = answer.into_inner().entry.map(|entry| entry.value.len());
                    anyhow::ensure!(
                        length == Some(VALUE_BYTES),
                        "the value of the first key is {length:?} bytes"
                    );
                    return Ok(begun.elapsed());
                }
                Err(status) => last = status.to_string(),
            },
            Err(error) => last = format!("{error:#}"),
        }
        cluster.check_running()?;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    bail!(
        "{} is not ready after {READY_TIMEOUT:?}: {last}",
        cluster.name(node)
    )
}
