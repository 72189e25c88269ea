//! Follower reads: linearizable reads, and local reads that wait for a given transaction.

use calamus_client::{Client, Options, ReadAs, ReadFrom, SeenTxn};
use calamus_tests::acknowledged::{DOCUMENTS, Ledger};
use calamus_tests::cluster::Cluster;
use tonic::Code;

use super::setup;

/// The leader's `Kv` service is disabled, but its peer service works. Followers request only a read
/// index and serve reads from their own pages. Each read sees the preceding write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn followers_serve_reads_while_kv_is_disabled_on_the_leader() {
    // The first node leads from the start. A transfer to a node that has just restarted can get
    // lost, and the cluster then waits for its long timers.
    let shut = 0;
    let disable_kv = |cluster: &mut Cluster| {
        cluster.set_environment(shut, &[("CALAMUS_PLANTED_KV", "shut")]);
    };
    let mut cluster = Cluster::start_with(setup().steady(), disable_kv).await;
    cluster.lead(shut).await;
    let refused = cluster
        .get_from(shut, DOCUMENTS, b"key")
        .await
        .expect_err("the service is disabled");
    assert_eq!(refused.code(), Code::Unimplemented, "{refused}");

    let followers = cluster.others(shut);
    let mut ledger = Ledger::default();
    for number in 0..50_u32 {
        let key = format!("key-{number}");
        let value = number.to_string();
        let via = followers[number as usize % 2];
        let txn_id = cluster
            .put_to(via, DOCUMENTS, &key, value.clone().into())
            .await
            .expect("a follower forwards");
        for node in &followers {
            let read = cluster
                .get_from(*node, DOCUMENTS, key.as_bytes())
                .await
                .expect("a follower answers");
            assert_eq!(read.entry.expect("written before").value, value);
            assert_eq!(
                read.read_point.expect("a read point").node,
                cluster.name(*node)
            );
        }
        ledger.note(key, value.as_bytes(), txn_id);
    }
    assert_eq!(cluster.leader().await, shut, "the leader must not change");

    cluster.terminate(shut, rustix::process::Signal::TERM).await;
    cluster.set_environment(shut, &[]);
    cluster.restart(shut);
    cluster.close(&ledger).await;
}

/// A client sees its own writes in local reads on every node. Every node rejects an unassigned txn
/// id or a foreign timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn local_reads_see_the_clients_own_writes() {
    let cluster = Cluster::start(setup().steady()).await;
    let writer = cluster.client().await;
    let mut readers = Vec::new();
    for address in cluster.addresses() {
        let options = Options {
            read_from: ReadFrom::Endpoints,
            ..Options::default()
        };
        readers.push(
            Client::connect([address], options)
                .await
                .expect("the node responds"),
        );
    }
    let mut ledger = Ledger::default();
    for number in 0..60 {
        let key = format!("key {number}");
        let value = format!("value {number}");
        let done = writer
            .put(DOCUMENTS, key.clone(), value.clone())
            .await
            .expect("committed");
        ledger.note(key.clone(), value.as_bytes(), done.txn_id);
        let mut seen = done.seen();
        for reader in &readers {
            let got = reader
                .get_with(DOCUMENTS, key.clone(), ReadAs::local().at_least(seen))
                .await
                .expect("applied");
            assert_eq!(got.entry.expect("its own write").value, value);
            let point = got.read_point.expect("a read point");
            assert!(
                point.txn_id >= seen.txn_id && point.timeline == done.timeline,
                "{point:?} for {seen:?}"
            );
            seen = (&point).into();
        }
    }
    let last = writer
        .get_with(DOCUMENTS, "key 0", ReadAs::linearizable())
        .await
        .expect("read")
        .read_point
        .expect("the field is set");
    let strangers = [
        (
            SeenTxn {
                timeline: last.timeline + 1,
                ..(&last).into()
            },
            "other_timeline",
        ),
        (
            SeenTxn {
                txn_id: last.txn_id + 1_000,
                ..(&last).into()
            },
            "no_such_txn",
        ),
    ];
    for (seen, reason) in strangers {
        let read = ReadAs::linearizable().at_least(seen);
        for reader in &readers {
            assert_eq!(
                reader
                    .get_with(DOCUMENTS, "key 0", read)
                    .await
                    .expect_err("not here")
                    .0
                    .reason,
                reason
            );
        }
    }
    let strange = ReadAs::local().at_least(strangers[0].0);
    assert_eq!(
        readers[1]
            .get_with(DOCUMENTS, "key 0", strange)
            .await
            .expect_err("not here")
            .0
            .reason,
        "other_timeline"
    );
    cluster.close(&ledger).await;
}
