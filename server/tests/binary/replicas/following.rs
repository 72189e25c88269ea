//! Reads, writes and watches on a replica, and how it catches up.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use calamus_client::{Client, Options, ReadFrom, Txn, WatchFrom};
use calamus_proto::etcd::etcdserverpb as etcd;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{StreamCall, TxnStreamRequest, stream_answer, stream_call};
use futures::StreamExt;
use rustix::process::Signal;

use super::{
    Bed, FORGETFUL, Read, channel, current, get, ok, state_has, status_when, tree,
    write_until_purged,
};
use crate::common::{LIMIT, wait_for};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_second_hop_serves_both_apis_and_passes_writes_on() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", "--etcd");
    n1.put("k", "0");
    let r1 = bed.replica("r1", &n1, "");
    let r2 = bed.replica("r2", &r1, "--etcd --fixed-parent");
    assert_eq!(current(&r2)["depth"], 2);

    let mut kv = KvClient::new(channel(&r2.address));
    for number in 1..20 {
        let value = number.to_string();
        kv.txn(Txn::new().put("t", "k", value.clone()).request().clone())
            .await
            .unwrap();
        assert_eq!(
            get(&r2, "k", Read::Linearizable).await.unwrap(),
            Some(value)
        );
    }
    let request = Some(stream_call::Request::Txn(
        Txn::new().put("t", "k", "streamed").request().clone(),
    ));
    let calls = vec![StreamCall { number: 1, request }];
    let mut answers = kv
        .txn_stream(futures::stream::iter([TxnStreamRequest { calls }]))
        .await
        .unwrap()
        .into_inner();
    let answer = answers.message().await.unwrap().unwrap().answers.remove(0);
    assert!(
        matches!(answer.result, Some(stream_answer::Result::Txn(_))),
        "{answer:?}"
    );

    let create = etcd::watch_request::RequestUnion::CreateRequest(etcd::WatchCreateRequest {
        key: "e".into(),
        ..Default::default()
    });
    let requests = futures::stream::iter([etcd::WatchRequest {
        request_union: Some(create),
    }])
    .chain(futures::stream::pending());
    let mut events = etcd::watch_client::WatchClient::new(channel(&r2.address))
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    assert!(events.message().await.unwrap().unwrap().created);
    let mut keys = etcd::kv_client::KvClient::new(channel(&r2.address));
    let put = keys
        .put(etcd::PutRequest {
            key: "e".into(),
            value: "v".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let revision = put.into_inner().header.unwrap().revision;
    let range = etcd::RangeRequest {
        key: "e".into(),
        revision,
        serializable: true,
        ..Default::default()
    };
    assert_eq!(
        keys.range(range).await.unwrap().into_inner().kvs[0].value,
        "v"
    );
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);

    let show = format!("cluster status --endpoints {},{}", r2.address, n1.address);
    wait_for("the status shows two current replicas", || {
        ok(&show)
            .contains("replicas: 2; not current: 0")
            .then_some(())
    });
    bed.end([n1, r1, r2]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_client_reads_its_own_writes_on_a_replica_and_falls_back() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", "");
    n1.put("k", "old");
    let r1 = bed.replica("r1", &n1, "");
    let r2 = bed.replica("r2", &r1, "--fixed-parent");
    current(&r2);
    let options = Options {
        read_from: ReadFrom::Endpoints,
        deadline: LIMIT,
        ..Options::default()
    };
    let client = Client::connect([&r2.address], options).await.unwrap();
    let keys = client.with_max_age(Duration::from_secs(3600)).tree("t");
    let mut watch = keys.watch(.., WatchFrom::Now);
    keys.put("k", "first").await.unwrap();
    watch.next().await.unwrap();

    r1.process.signal(Signal::STOP);
    state_has(&r2, "looking for a parent");
    n1.put("k", "of another client");
    assert_eq!(
        get(&r2, "k", Read::WithinMs(3_600_000))
            .await
            .unwrap()
            .unwrap(),
        "first"
    );
    for read in [Read::WithinMs(1000), Read::Linearizable] {
        let refusal = get(&r2, "k", read).await.unwrap_err();
        assert!(refusal.message().contains("cannot prove"), "{refusal}");
    }
    keys.put("k", "own").await.unwrap();
    assert_eq!(&keys.get("k").await.unwrap().unwrap().value[..], b"own");

    r1.process.signal(Signal::CONT);
    bed.end([n1, r1, r2]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_tree_forms_by_itself_and_mends_a_killed_parent() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", "");
    let mut replicas = [1, 2, 3, 4, 5, 6].map(|number| bed.replica(&format!("r{number}"), &n1, ""));
    let parent = wait_for("a member feeds four of six", || {
        let all = tree(&n1)?["replicas"].as_array()?.clone();
        let deeper: Vec<_> = all.iter().filter(|replica| replica["depth"] != 1).collect();
        (all.len() == 6 && deeper.len() >= 2).then(|| deeper[0]["parent"].clone())
    });

    let place = replicas
        .iter()
        .position(|replica| parent == replica.address)
        .unwrap();
    replicas[place].process.end(Signal::KILL);
    n1.put("k", "v");
    wait_for("the other five have the write", || {
        let found = tree(&n1)?;
        let has_it =
            |replica: &&serde_json::Value| replica["applied_txn"] == found["asked"]["applied_txn"];
        (found["replicas"].as_array()?.iter().filter(has_it).count() == 5).then_some(())
    });
    replicas[place] = bed.restart(&format!("r{}", place + 1), "");
    let [r1, r2, r3, r4, r5, r6] = replicas;
    bed.end([n1, r1, r2, r3, r4, r5, r6]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_replica_is_seeded_after_an_outage_and_after_damage() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", FORGETFUL);
    n1.put("k", "v");
    bed.replica("r1", &n1, "").process.end(Signal::KILL);
    write_until_purged(&n1).await;
    let mut r1 = bed.restart("r1", "");
    assert_eq!(current(&r1)["seedings"], 1);

    r1.process.stop(Signal::TERM);
    let data = calamus_harness::compare::data_file(&bed.dir("r1")).unwrap();
    let file = std::fs::File::options().write(true).open(data).unwrap();
    file.write_all_at(b"rot", 8192 + 4000).unwrap();
    let r1 = bed.restart("r1", "--scrub-pass-s 1");
    status_when(&r1, "the damaged copy is replaced", |status| {
        status["seedings"] == 1
    });
    bed.end([n1, r1]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn backups_start_a_replica_without_the_cluster_and_bridge_its_outage() {
    let bed = Bed::new();
    let mut n1 = bed.bootstrap("n1", "");
    let mut ballast = vec![0_u8; 4 << 20];
    rand::fill(ballast.as_mut_slice());
    super::client(&n1.address)
        .await
        .tree("t")
        .put("ballast", ballast)
        .await
        .unwrap();
    let back_up = |kind| {
        ok(&format!(
            "backup {kind} --target near --node {}",
            n1.address
        ))
    };
    back_up("full");
    n1.put("k", "in an increment");
    back_up("incremental");

    n1.process.signal(Signal::STOP);
    let from_backups = format!("--seed-from backup:{}", bed.0.place);
    let mut r1 = bed.replica("r1", &n1, &from_backups);
    assert_eq!(
        get(&r1, "k", Read::Local).await.unwrap().unwrap(),
        "in an increment"
    );
    r1.process.stop(Signal::TERM);
    n1.process.signal(Signal::CONT);

    n1.put("k", "in the next");
    back_up("incremental");
    // Without its target, the node keeps no journal for the next backup.
    n1.process.stop(Signal::TERM);
    n1 = bed.restart("n1", FORGETFUL).when_ready();
    write_until_purged(&n1).await;
    let r1 = bed.restart("r1", &from_backups);
    r1.process
        .wait_for_log("catches up from incremental backups");
    current(&r1);
    assert!(!r1.process.read_log().contains("cannot be used"));
    bed.end([n1, r1]).await;
}
