//! Injects a bug into the nodes to verify that the final comparison of the other tests can fail.

use std::panic::AssertUnwindSafe;

use calamus_harness::{DiskFault, Node};
use calamus_proto::v1::Entry;
use calamus_tests::acknowledged::{DOCUMENTS, Ledger, Load, values};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::{CLIENTS, LOAD_LIMIT, setup};

/// The message of a node that refuses to start on a damaged directory.
const DAMAGED: &str = "`calamus check DIR` says what is damaged";

/// Starts all nodes after they were killed. Returns whether an acknowledged write is
/// missing or a node finds its directory damaged.
async fn loses_something(cluster: &mut Cluster, ledger: impl Future<Output = Ledger>) -> bool {
    cluster.restart_all();
    let damaged = until("the nodes lead again, or do not start", LIMIT, async || {
        if let Some(node) = (0..cluster.len()).find(|node| cluster.has_ended(*node)) {
            let log = cluster.process(node).log_tail();
            assert!(
                log.contains(DAMAGED),
                "{} ended, and not for damage:\n{log}",
                cluster.name(node)
            );
            return Some(true);
        }
        for node in 0..cluster.len() {
            cluster.status(node).await?;
        }
        scan_from_leader(cluster, DOCUMENTS).await.map(|_| false)
    })
    .await;
    damaged || differs(cluster, &ledger.await).await
}

/// Only the leader is sure to answer after a loss. A node that had committed the lost writes may
/// stop its consensus.
async fn scan_from_leader(cluster: &Cluster, tree: &str) -> Option<Vec<Entry>> {
    let leader = cluster.leader_now().await?;
    match cluster.scan_from(leader, tree).await {
        // Even the write that created the tree may be lost.
        Err(status) if status.code() == tonic::Code::NotFound => Some(Vec::new()),
        scanned => scanned.ok(),
    }
}

/// Whether the leader's data differs from the acknowledged writes.
pub async fn differs(cluster: &Cluster, ledger: &Ledger) -> bool {
    for tree in ledger.trees() {
        let found = until("a scan", LIMIT, async || {
            scan_from_leader(cluster, tree).await
        })
        .await;
        let compared = std::panic::catch_unwind(AssertUnwindSafe(|| {
            ledger.compare("the leader", tree, &found)
        }));
        if compared.is_err() {
            return true;
        }
    }
    false
}

/// Waits until the entry at `index` is durable, and lets no later sync end.
async fn hang_syncs_after(node: &Node, index: u64) {
    until("the entry is durable", LIMIT, async || {
        node.status()
            .await?
            .durable
            .filter(|last| last.index >= index)
    })
    .await;
    let hang = DiskFault {
        hang_syncs: true,
        ..DiskFault::default()
    };
    node.set_disk(hang).expect("a control file");
    until("the disk hangs", LIMIT, async || {
        std::fs::read_to_string(node.log())
            .ok()?
            .find("hang_syncs: true")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn acknowledging_before_the_sync_is_found() {
    let setup = setup()
        .steady()
        .environment("CALAMUS_MUTANTS", "acknowledge_before_sync");
    let control = |cluster: &mut Cluster| cluster.control_disks().expect("control files");
    let mut cluster = Cluster::start_with(setup, control).await;
    let leader = cluster.leader().await;
    let first = cluster.put_to(leader, DOCUMENTS, "key", "old".into()).await;
    first.expect("all nodes work");
    let (index, _) = cluster.equal_states().await;
    for node in cluster.nodes() {
        hang_syncs_after(node, index).await;
    }

    let second = cluster.put_to(leader, DOCUMENTS, "key", "new".into()).await;
    let mut ledger = Ledger::default();
    ledger.note(
        "key".to_owned(),
        b"new",
        second.expect("no node waits for its sync"),
    );
    cluster.kill_all().await;
    for node in cluster.nodes() {
        node.set_disk(DiskFault::default()).expect("a control file");
    }
    cluster.end_steady();
    assert!(
        loses_something(&mut cluster, async { ledger }).await,
        "nodes that acknowledge before they sync lost nothing: the comparison proves nothing"
    );
    cluster.abandon();
}

/// Without the injected bug, the same comparison finds nothing, even after a kill during a sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn without_a_fault_nothing_is_found() {
    // All nodes are then killed within the duration of one sync.
    let slow = setup().environment("CALAMUS_DISK_SYNC_DELAY_MS", "150");
    let mut cluster = Cluster::start(slow).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", 2_000)).await;
    load.reach(300, LOAD_LIMIT).await;
    cluster.kill_all().await;
    assert!(
        !loses_something(&mut cluster, load.stop(LOAD_LIMIT)).await,
        "something was lost"
    );
    for node in 0..cluster.len() {
        until("every node serves again", LIMIT, async || {
            cluster.scan_from(node, DOCUMENTS).await.ok()
        })
        .await;
    }
    cluster.abandon();
}
