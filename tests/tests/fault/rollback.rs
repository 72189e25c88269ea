//! A directory is rolled back in place, keeping its inode. The node has lost later votes and
//! acknowledgements, so it must not participate under its old identity.

use std::path::Path;

use calamus_tests::acknowledged::{DOCUMENTS, Ledger};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;

use super::setup;

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory can be made");
    for entry in std::fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("known").is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copied");
        }
    }
}

/// Restores the saved files in place, so that the directory keeps its inode.
fn put_back(saved: &Path, directory: &Path) {
    for entry in std::fs::read_dir(directory).expect("readable") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            std::fs::remove_dir_all(path)
        } else {
            std::fs::remove_file(path)
        }
        .expect("removed");
    }
    copy(saved, directory);
}

async fn put(cluster: &Cluster, node: usize, ledger: &mut Ledger, key: String) {
    let value = format!("value of {key}");
    let written = || cluster.put_to(node, DOCUMENTS, &key, value.clone().into());
    let txn_id = until("a write succeeds", LIMIT, async || written().await.ok()).await;
    ledger.note(key, value.as_bytes(), txn_id);
}

/// Copies a follower's directory while it is frozen or stopped. Then commits writes on only that
/// follower and the leader, and rolls the follower back.
async fn is_refused_after_it_was_put_back(while_it_runs: bool) {
    let mut cluster = Cluster::start(setup().steady()).await;
    let leader = cluster.leader().await;
    let node = cluster.others(leader)[0];
    let lagging = cluster.others(leader)[1];
    let old = cluster.status_now(node).await.raft_id;
    let mut ledger = Ledger::default();
    for number in 0..20 {
        put(&cluster, leader, &mut ledger, format!("before {number}")).await;
    }
    let saved = tempfile::tempdir().expect("a temporary directory");
    if while_it_runs {
        cluster
            .process(node)
            .freeze()
            .await
            .expect("the node freezes");
        copy(cluster.directory(node), saved.path());
        cluster.process(node).thaw().expect("the process runs");
    } else {
        cluster.terminate(node, Signal::TERM).await;
        copy(cluster.directory(node), saved.path());
        cluster.restart(node);
        cluster.ready(node).await;
    }
    assert_eq!(
        cluster.leader().await,
        leader,
        "the leader changed unexpectedly"
    );
    cluster
        .process(lagging)
        .freeze()
        .await
        .expect("the node freezes");
    for number in 0..20 {
        put(
            &cluster,
            leader,
            &mut ledger,
            format!("acknowledged by it {number}"),
        )
        .await;
    }
    cluster.kill(node);
    put_back(saved.path(), cluster.directory(node));

    // This node and the lagging node would form a quorum that lacks those writes.
    cluster.restart(node);
    until("it does not start", LIMIT, async || {
        cluster.has_ended(node).then_some(())
    })
    .await;
    let log = cluster.process(node).log_tail();
    assert!(
        log.contains("put back to an earlier state") && log.contains("--join"),
        "{log}"
    );
    cluster.process(lagging).thaw().expect("the process runs");
    put(
        &cluster,
        lagging,
        &mut ledger,
        "the others continue".to_owned(),
    )
    .await;
    cluster.wipe(node);
    cluster.rejoin(node, leader);
    cluster.voters().await;
    assert_ne!(cluster.status_now(node).await.raft_id, old);
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_directory_that_was_saved_while_its_node_ran_is_refused() {
    is_refused_after_it_was_put_back(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_directory_that_was_saved_between_two_starts_is_refused() {
    is_refused_after_it_was_put_back(false).await;
}
