//! Full disks under load: on a follower, on the leader, and on all nodes. No acknowledged write is
//! lost, rejections give the reason, and nodes recover without a restart once space is freed.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use calamus_client::{Client, Txn, TxnError, range};
use calamus_engine::EngineOptions;
use calamus_harness::DiskFault;
use calamus_proto::v1::{DatabaseState, NodeStatus};
use calamus_tests::acknowledged::{Ledger, Load, value, values};
use calamus_tests::cluster::{Cluster, request_for};
use calamus_tests::wait::{LIMIT, share, until};

use super::{CLIENTS, LOAD_LIMIT, setup};

/// A tree that the load does not write.
const SCRATCH: &str = "scratch";
const VALUE_BYTES: usize = 50_000;

/// Starts a cluster whose disks are controlled by [`fill`] and [`free`].
async fn begin(reserve_mib: u32, low_mib: u32, high_mib: u32) -> Cluster {
    let setup = setup()
        .flag("--reserve-mib", reserve_mib)
        .flag("--retention-mib", 0);
    let setup = setup
        .flag("--space-low-mib", low_mib)
        .flag("--space-high-mib", high_mib);
    let cluster = Cluster::start_with(setup, |cluster| {
        cluster.control_disks().expect("control files")
    })
    .await;
    for node in 0..cluster.len() {
        let what = format!("{} has its reserve and a spare segment", cluster.name(node));
        until(&what, LIMIT, async || {
            let reserve_bytes = cluster.status(node).await?.reserve_bytes;
            (reserve_bytes == u64::from(reserve_mib) << 20 && has_spare(cluster.directory(node)))
                .then_some(())
        })
        .await;
    }
    cluster
}

/// Whether the node has finished a spare journal segment. It deletes an unfinished one when the
/// disk fills up, which can free more space than the watermarks of these tests.
fn has_spare(directory: &Path) -> bool {
    let entries = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries(directory)
        .flat_map(|generation| entries(&generation.path().join("journal")))
        .any(|file| {
            file.file_name().to_string_lossy().starts_with("spare-")
                && file
                    .metadata()
                    .is_ok_and(|file| file.len() == EngineOptions::default().journal.segment_bytes)
        })
}

/// Prevents the node's files from growing.
fn fill(cluster: &Cluster, node: usize) {
    cluster.nodes()[node]
        .set_disk(DiskFault {
            space_limit: Some(0),
            ..DiskFault::default()
        })
        .expect("a control file");
}

fn free(cluster: &Cluster, node: usize) {
    cluster.nodes()[node]
        .set_disk(DiskFault::default())
        .expect("a control file");
}

/// Kills a node and restarts it on a disk that is already full.
fn kill_on_a_full_disk(cluster: &mut Cluster, node: usize) {
    cluster.set_environment(node, &[("CALAMUS_DISK_SPACE_LIMIT", "0")]);
    cluster.kill(node);
    cluster.restart(node);
}

/// Waits until a node reports low space.
async fn short(cluster: &mut Cluster, node: usize) -> NodeStatus {
    until("the node reports low space", LIMIT, async || {
        cluster.assert_running();
        cluster
            .status(node)
            .await
            .filter(|status| status.space_level != "normal")
    })
    .await
}

fn index(position: Option<calamus_proto::v1::Position>) -> u64 {
    position.map_or(0, |at| at.index)
}

/// A follower stops appending when its disk is full, even after a restart. The other nodes
/// continue. The follower catches up once space is freed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_follower() {
    let mut cluster = begin(8, 1, 2).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", VALUE_BYTES)).await;
    load.progress(50, LOAD_LIMIT).await;
    let full = cluster.follower().await;
    fill(&cluster, full);
    short(&mut cluster, full).await;
    until("the follower lags", LOAD_LIMIT, async || {
        load.progress(10, LOAD_LIMIT).await;
        let leader = cluster.leader_other_than(full).await;
        let ahead = cluster.status(leader).await?;
        let lagging = cluster.status(full).await?;
        (index(ahead.last_log) > index(lagging.last_log) + 50).then_some(())
    })
    .await;
    kill_on_a_full_disk(&mut cluster, full);
    load.progress(share(100, 2_000), LOAD_LIMIT).await;
    let status = short(&mut cluster, full).await;
    assert!(!status.state.starts_with("stopped"), "{}", status.state);
    free(&cluster, full);
    cluster.ready(full).await;
    load.progress(10, LOAD_LIMIT).await;
    let ledger = load.stop(LOAD_LIMIT).await;
    cluster.close(&ledger).await;
}

/// A leader with a full disk hands over leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_leader() {
    let mut cluster = begin(96, 16, 32).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", 3_000)).await;
    load.progress(100, LOAD_LIMIT).await;
    let full = cluster.leader().await;
    fill(&cluster, full);
    cluster.leader_other_than(full).await;
    load.progress(100, LOAD_LIMIT).await;
    short(&mut cluster, full).await;
    free(&cluster, full);
    load.progress(10, LOAD_LIMIT).await;
    let ledger = load.stop(LOAD_LIMIT).await;
    cluster.close(&ledger).await;
}

async fn put(client: &Client, ledger: &mut Ledger, key: u64) -> Result<(), TxnError> {
    let value = value(key, VALUE_BYTES);
    let done = client
        .txn(Txn::new().put(
            calamus_tests::acknowledged::DOCUMENTS,
            key.to_string(),
            value.clone(),
        ))
        .await?;
    ledger.note(key.to_string(), &value, done.txn_id);
    Ok(())
}

/// Waits until puts are rejected for lack of space. Asserts that the error gives the outcome, the
/// reason and the remedy.
async fn refused(client: &Client, ledger: &mut Ledger, next: &mut u64) {
    until("puts are rejected for lack of space", LIMIT, async || {
        *next += 1;
        match put(client, ledger, *next).await {
            // Some nodes have not reported their full disk yet.
            Ok(()) => None,
            Err(error) => {
                let failure = error.failure().clone();
                assert!(
                    matches!(error, TxnError::NotCommitted(_)) && failure.reason == "disk_full",
                    "{failure}"
                );
                assert!(
                    failure.message.contains("short of space")
                        && failure.message.contains("Free space"),
                    "{failure}"
                );
                Some(())
            }
        }
    })
    .await;
}

/// With all disks full, puts are rejected, but reads and deletes still work, even after a kill.
/// Puts succeed again once space is freed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn all_three() {
    let mut cluster = begin(96, 16, 32).await;
    let client = cluster.client().await;
    let mut ledger = Ledger::default();
    let mut next = 0;
    for key in 0..20_u64 {
        client
            .txn(Txn::new().put(SCRATCH, key.to_string(), value(key, VALUE_BYTES)))
            .await
            .expect("there is space");
        put(&client, &mut ledger, 1_000_000 + key)
            .await
            .expect("there is space");
    }
    for node in 0..cluster.len() {
        fill(&cluster, node);
    }
    for node in 0..cluster.len() {
        let status = short(&mut cluster, node).await;
        assert_eq!(status.space_level, "deletes only", "{status:?}");
    }
    refused(&client, &mut ledger, &mut next).await;
    for node in 0..cluster.len() {
        // Retry, because a busy machine can cause an unrelated election.
        let read = until("reads still work", LIMIT, async || {
            cluster.get_from(node, SCRATCH, b"7").await.ok()
        })
        .await;
        assert!(read.entry.is_some());
    }
    let deleted = client
        .txn(Txn::new().delete(SCRATCH, "7"))
        .await
        .expect("deletes still work");
    assert!(deleted.txn_id > 0);
    // Retry, because the table shows a member that answers late as unreachable.
    until(
        "`cluster status` shows the level of all three",
        LIMIT,
        async || {
            let status = Command::new(env!("CARGO_BIN_EXE_calamus-fault"))
                .args(["cluster", "status", "--endpoints", cluster.address(0)])
                .output()
                .expect("the process runs");
            (String::from_utf8_lossy(&status.stdout)
                .matches("deletes only")
                .count()
                == 3)
                .then_some(())
        },
    )
    .await;

    cluster.kill_all().await;
    for node in 0..cluster.len() {
        cluster.set_environment(node, &[("CALAMUS_DISK_SPACE_LIMIT", "0")]);
        cluster.restart(node);
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await;
    }
    refused(&client, &mut ledger, &mut next).await;
    client
        .txn(Txn::new().delete_range(SCRATCH, range::all()))
        .await
        .expect("deletes still work");
    for node in 0..cluster.len() {
        let gone = until("reads still work", LIMIT, async || {
            cluster.scan_from(node, SCRATCH).await.ok()
        })
        .await;
        assert!(gone.is_empty());
    }

    for node in 0..cluster.len() {
        free(&cluster, node);
    }
    until("puts are accepted again", LIMIT, async || {
        cluster.assert_running();
        next += 1;
        put(&client, &mut ledger, next).await.ok()
    })
    .await;
    for node in 0..cluster.len() {
        let what = format!("{} has its reserve again", cluster.name(node));
        until(&what, LIMIT, async || {
            let status = cluster.status(node).await?;
            (status.space_level == "normal" && status.reserve_bytes == 96 << 20).then_some(())
        })
        .await;
    }
    cluster.close(&ledger).await;
}

/// With all disks full, no database is created, but one is dropped, brought back and deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_database_is_dropped() {
    let mut cluster = begin(96, 16, 32).await;
    let client = cluster.client().await;
    let big = cluster.create("big").await;
    for node in 0..cluster.len() {
        fill(&cluster, node);
    }
    for node in 0..cluster.len() {
        let status = short(&mut cluster, node).await;
        assert_eq!(status.space_level, "deletes only", "{status:?}");
    }
    refused(&client, &mut Ledger::default(), &mut 0).await;
    let creation = client.create_database(request_for("more")).await;
    assert_eq!(creation.unwrap_err().failure().reason, "disk_full");
    for (tree, reason) in [("$databases", "system_tree"), (SCRATCH, "disk_full")] {
        let marked = Txn::new()
            .put(SCRATCH, "k", "v")
            .delete(tree, "frees-space");
        assert_eq!(
            client.txn(marked).await.unwrap_err().failure().reason,
            reason
        );
    }

    client.drop_database("big", None).await.unwrap();
    client.undrop_database("big", None).await.unwrap();
    client
        .drop_database("big", Some(Duration::ZERO))
        .await
        .unwrap();
    until("the database is deleted", LIMIT, async || {
        client.databases().await.ok()?.is_empty().then_some(())
    })
    .await;
    for node in 0..cluster.len() {
        assert!(!cluster.folder(node, &big).exists());
        free(&cluster, node);
    }
    cluster.close_with_databases().await;
}

/// No node has a free byte or a reserve. A drop outlasts a crash of all, and lets writes resume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_database_is_dropped_without_any_space() {
    let setup = setup()
        .flag("--reserve-mib", 0)
        .flag("--database-idle-s", 1);
    let mut cluster = Cluster::start_with(setup, |cluster| {
        cluster.control_disks().expect("control files")
    })
    .await;
    let big = cluster.create("big").await;
    let writer = cluster.client_of("big").await;
    for key in 0..12 {
        let put = Txn::new().put(SCRATCH, key.to_string(), vec![b'v'; 900_000]);
        writer.txn(put.idempotent()).await.unwrap();
    }
    drop(writer);
    cluster.converged(&big).await;
    cluster.all_closed().await;

    let client = cluster.client().await;
    let put = || client.txn(Txn::new().put(SCRATCH, "k", "v").idempotent());
    take_all_space(&cluster).await;
    assert_eq!(put().await.unwrap_err().failure().reason, "disk_full");
    client.drop_database("big", None).await.unwrap();
    cluster.kill_all().await;
    for node in 0..cluster.len() {
        cluster.set_environment(node, &[("CALAMUS_DISK_SPACE_LIMIT", "0")]);
        cluster.restart(node);
    }
    cluster.voters().await;
    take_all_space(&cluster).await;
    assert_eq!(
        client.databases().await.unwrap()[0].state(),
        DatabaseState::Dropped
    );

    client
        .drop_database(&big.id, Some(Duration::ZERO))
        .await
        .unwrap();
    until("the database is deleted", LIMIT, async || {
        client.databases().await.ok()?.is_empty().then_some(())
    })
    .await;
    until("writes resume", LIMIT, async || put().await.ok()).await;
    cluster.close_with_databases().await;
}

/// Fills all disks, and also takes the space that the nodes then release.
async fn take_all_space(cluster: &Cluster) {
    // A node applies only a limit that differs from the last one.
    let mut bytes = 0;
    until("all nodes are full", LIMIT, async || {
        bytes += 1;
        let mut are_full = true;
        for node in 0..cluster.len() {
            let fault = DiskFault {
                space_limit: Some(bytes),
                ..DiskFault::default()
            };
            cluster.nodes()[node]
                .set_disk(fault)
                .expect("a control file");
            let status = cluster.status(node).await?;
            are_full &= status.space_level == "full" && status.free_disk_bytes <= bytes;
        }
        are_full.then_some(())
    })
    .await;

    // A limit that a node applied later would also take the space that the test frees next.
    let last_limit = format!("Some({bytes})");
    for node in cluster.nodes() {
        until("the last limit is applied", LIMIT, async || {
            let log = std::fs::read_to_string(node.log()).ok()?;
            let (_, applied) = log.rsplit_once("space_limit: ")?;
            applied.starts_with(&last_limit).then_some(())
        })
        .await;
    }
}
