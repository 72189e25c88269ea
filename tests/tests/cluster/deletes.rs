//! Large deletes with concurrent writes.

use std::time::Duration;

use calamus_client::{Txn, range};
use calamus_tests::acknowledged::{Ledger, Load, documents, value};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::share;

use super::setup;
use crate::cluster::LOAD_LIMIT;

/// Deletes a large range under load, in parts or in one transaction. The leader must not change,
/// and the replicas must be identical.
async fn delete_under_load(at_once: bool) {
    // Only the long run deletes enough to take as long as an election timeout. In the short run, a
    // tight timeout would measure only the machine.
    let setup = share(
        setup().steady(),
        setup().flag("--election-timeout-ms", 2000),
    );
    let cluster = Cluster::start(setup.flag("--checkpoint-mib", 8)).await;
    let client = cluster.client().await;
    let entries = share(6_000, 100_000);
    for first in (0..entries).step_by(500) {
        let put =
            |txn: Txn, number: u64| txn.put("old", format!("{number:08}"), value(number, 8000));
        client
            .txn((first..first + 500).fold(Txn::new(), put))
            .await
            .expect("a batch is taken");
    }
    let before = cluster.status_now(cluster.leader().await).await.term;
    let mut load = Load::begin(&cluster.addresses(), 4, documents(7)).await;
    load.progress(50, LOAD_LIMIT).await;
    if at_once {
        let delete = Txn::new()
            .delete_range("old", range::all())
            .deadline(Duration::from_secs(60));
        client.txn(delete).await.expect("deleted");
    } else {
        let mut delete = client.delete_range("old", range::all());
        while delete.next_part().await.expect("deleted") {}
        assert!(
            delete.deleted() == entries && delete.parts() > 1,
            "{} in {} parts",
            delete.deleted(),
            delete.parts()
        );
    }
    load.progress(50, LOAD_LIMIT).await;
    let trees = client
        .trees(calamus_client::Consistency::Linearizable, false)
        .await
        .expect("readable")
        .trees;
    assert_eq!(
        trees
            .iter()
            .find(|tree| tree.name == "old")
            .map(|tree| tree.entries),
        Some(0)
    );
    assert_eq!(
        cluster.status_now(cluster.leader().await).await.term,
        before,
        "the leadership was lost"
    );
    let ledger: Ledger = load.stop(LOAD_LIMIT).await;
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_range_delete_in_parts_does_not_stall_the_cluster() {
    delete_under_load(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_atomic_range_delete_does_not_stall_the_cluster() {
    delete_under_load(true).await;
}
