//! The files of a stopped cluster, intact and damaged.

use calamus_tests::acknowledged::{Load, cities};
use calamus_tests::cluster::Cluster;
use calamus_tests::compare;
use rustix::process::Signal;

use super::{CLIENTS, LOAD_LIMIT, setup};

/// A shutdown writes no more than a checkpoint does, so a restart and a second shutdown leave the
/// data file untouched.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_second_stop_rewrites_no_data_file() {
    let mut cluster = Cluster::start(setup()).await;
    let load = Load::begin(&cluster.addresses(), CLIENTS, cities(500)).await;
    let ledger = load.finish(LOAD_LIMIT).await;
    cluster.equal_states().await;
    for node in 0..cluster.len() {
        cluster.terminate(node, Signal::USR1).await;
    }
    let state = |cluster: &Cluster| -> Vec<_> {
        let files = cluster
            .directories()
            .into_iter()
            .map(|directory| directory.join("g1/data"));
        files
            .map(|file| (std::fs::read(&file).expect("readable"), modified(&file)))
            .collect()
    };
    let before = state(&cluster);
    cluster.restart_all();
    cluster.voters().await;
    cluster.equal_states().await;
    for node in 0..cluster.len() {
        cluster.terminate(node, Signal::USR1).await;
    }
    for (node, (before, after)) in before.iter().zip(state(&cluster)).enumerate() {
        assert!(
            before.0 == after.0,
            "the data file of {} has changed",
            cluster.name(node)
        );
        assert_eq!(
            before.1,
            after.1,
            "the data file of {} was written",
            cluster.name(node)
        );
    }
    cluster.restart_all();
    cluster.close(&ledger).await;
}

fn modified(file: &std::path::Path) -> std::time::SystemTime {
    std::fs::metadata(file)
        .and_then(|metadata| metadata.modified())
        .expect("the file system keeps times")
}

/// The offline check detects a flipped bit in the data file. The node is then wiped and rebuilt
/// from its peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_flipped_bit_is_detected_and_the_node_is_rebuilt() {
    let mut cluster = Cluster::start(setup()).await;
    let load = Load::begin(&cluster.addresses(), CLIENTS, cities(500)).await;
    let ledger = load.finish(LOAD_LIMIT).await;
    // A follower that lags may have no page to damage yet.
    cluster.equal_states().await;
    let node = cluster.follower().await;
    cluster.terminate(node, Signal::TERM).await;
    assert!(compare::report(cluster.directory(node)).is_clean());
    let page = compare::damage_a_page(cluster.directory(node));
    let report = compare::report(cluster.directory(node));
    assert!(
        !report.is_clean(),
        "a flipped bit in page {page} was not found: {report:?}"
    );
    cluster.wipe(node);
    let host = cluster.leader().await;
    cluster.rejoin(node, host);
    cluster.voters().await;
    cluster.close(&ledger).await;
}
