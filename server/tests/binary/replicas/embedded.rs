//! A replica inside this test program.

use std::time::Duration;

use calamus_relay::{Replica, ReplicaError, ReplicaOptions, Snapshot};
use rustix::process::Signal;

use super::{Bed, client, tree};
use crate::common::{LIMIT, content, wait_for};

fn value(snapshot: &Snapshot) -> Vec<u8> {
    snapshot
        .tree("t")
        .unwrap()
        .get("k")
        .unwrap()
        .unwrap()
        .value
        .to_vec()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn it_follows_and_keeps_its_data_without_the_cluster() {
    let bed = Bed::new();
    let mut n1 = bed.bootstrap("n1", "");
    n1.put("k", "1");
    let mut options = ReplicaOptions::new("inside", [&n1.address]);
    options.patience = LIMIT;
    let replica = Replica::open(bed.dir("inside"), options.clone())
        .await
        .unwrap();
    assert_eq!(value(&replica.snapshot()), b"1");

    let client = client(&n1.address).await;
    let written = client.put("t", "k", "2").await.unwrap();
    assert_eq!(
        value(
            &replica
                .snapshot_with(written.txn_id, written.timeline)
                .await
                .unwrap()
        ),
        b"2"
    );
    let written = client.put("t", "k", "3").await.unwrap();
    assert_eq!(
        value(&replica.snapshot_after(written.txn_id - 1).await.unwrap()),
        b"3"
    );
    wait_for("the status lists it", || {
        (tree(&n1)?["replicas"][0]["kind"] == "embedded").then_some(())
    });
    n1.put("k", "4");
    assert_eq!(
        value(&replica.snapshot_within(Duration::ZERO).await.unwrap()),
        b"4"
    );
    replica.close().await.unwrap();

    n1.process.stop(Signal::TERM);
    let replica = Replica::open(bed.dir("inside"), options.clone())
        .await
        .unwrap();
    assert_eq!(value(&replica.snapshot()), b"4");
    assert_eq!(replica.age(), None);
    assert!(matches!(
        replica.snapshot_within(LIMIT).await,
        Err(ReplicaError::Behind(_))
    ));

    let before = content(&bed.dir("n1"));
    assert!(matches!(
        Replica::open(bed.dir("n1"), options).await,
        Err(ReplicaError::Invalid(_))
    ));
    assert!(before == content(&bed.dir("n1")));
}
