//! Injects a bug into the nodes to verify that the final comparison of the other tests can fail.

use std::panic::AssertUnwindSafe;

use calamus_proto::v1::Entry;
use calamus_tests::acknowledged::{DOCUMENTS, Ledger, Load, values};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::{CLIENTS, LOAD_LIMIT, setup};

/// The maximum number of attempts to detect the bug. The first nearly always succeeds.
const ROUNDS: usize = 15;

/// The message of a node that refuses to start on a damaged directory.
const DAMAGED: &str = "`calamus check DIR` says what is damaged";

/// Kills all nodes under load. Returns whether an acknowledged write is missing or a node finds its
/// directory damaged.
async fn loses_something(mutants: &str) -> bool {
    let setup = setup()
        .environment(SLOW.0, SLOW.1)
        .environment("CALAMUS_MUTANTS", mutants);
    let mut cluster = Cluster::start(setup).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", 2_000)).await;
    load.reach(300, LOAD_LIMIT).await;
    cluster.kill_all().await;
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
        scan_from_leader(&cluster, DOCUMENTS).await.map(|_| false)
    })
    .await;
    let lost = damaged || {
        let ledger = load.stop(LOAD_LIMIT).await;
        differs(&cluster, &ledger).await
    };
    if mutants.is_empty() && !lost {
        for node in 0..cluster.len() {
            until("every node serves again", LIMIT, async || {
                cluster.scan_from(node, DOCUMENTS).await.ok()
            })
            .await;
        }
    }
    cluster.abandon();
    lost
}

/// Only the leader is sure to answer after a loss. A node that had committed the lost writes may
/// stop its consensus.
async fn scan_from_leader(cluster: &Cluster, tree: &str) -> Option<Vec<Entry>> {
    cluster
        .scan_from(cluster.leader_now().await?, tree)
        .await
        .ok()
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

/// Slows syncs down so that all nodes are killed within the duration of one sync.
const SLOW: (&str, &str) = ("CALAMUS_DISK_SYNC_DELAY_MS", "150");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn acknowledging_before_the_sync_is_found() {
    for round in 1..=ROUNDS {
        if loses_something("acknowledge_before_sync").await {
            eprintln!("found in round {round} of {ROUNDS}");
            return;
        }
    }
    panic!(
        "nodes that acknowledge before they sync lost nothing in {ROUNDS} rounds: the kill tests \
         prove nothing"
    );
}

/// The control test: without the injected bug, nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn without_a_fault_nothing_is_found() {
    assert!(!loses_something("").await, "something was lost");
}
