//! The client under everyday conditions, against scripted nodes: hung nodes, reused addresses, slow
//! consumers.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use calamus_harness::LIMIT;
use calamus_kernel::simulated;
use calamus_proto::v1::Quorum;
use futures::StreamExt;

use crate::scripted_test::{Answer, Fake, cluster, lead, refuse};
use crate::*;

fn options() -> Options {
    let backoff = Backoff {
        first: Duration::from_millis(2),
        most: Duration::from_millis(20),
    };
    Options {
        deadline: Duration::from_secs(10),
        backoff,
        read_from: ReadFrom::Endpoints,
        ..Options::default()
    }
}

async fn connect(fakes: &[Fake], options: Options) -> Client {
    Client::connect(fakes.iter().map(|fake| fake.address.clone()), options)
        .await
        .unwrap()
}

async fn node_of_read(client: &Client) -> String {
    client
        .get_with("t", "k", ReadAs::default())
        .await
        .unwrap()
        .read_point
        .unwrap()
        .node
}

#[simulated]
async fn reads_avoid_a_hung_node_until_it_recovers() {
    let fakes = cluster(3);
    // No attempt times out before its call does, so only a hedge gets past the hung node.
    let patient = Options {
        attempt_timeout: LIMIT,
        deadline: LIMIT,
        ..options()
    };
    let client = connect(&fakes, patient).await;
    assert_eq!(node_of_read(&client).await, "n1");
    for answer in [Answer::Hang, refuse(false, "recovering", "", true)] {
        fakes[0].answer([answer]);
        let begun = Instant::now();
        assert_eq!(node_of_read(&client).await, "n2");
        // Later reads avoid the node.
        let asked = fakes[0].reads();
        assert_eq!(
            (node_of_read(&client).await, fakes[0].reads()),
            ("n2".to_owned(), asked)
        );
        while node_of_read(&client).await != "n1" {
            assert!(begun.elapsed() < LIMIT, "no read returns to it");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[simulated]
async fn a_write_is_never_hedged() {
    let fakes = cluster(3);
    let client = connect(&fakes, options()).await;
    fakes[0].answer([Answer::Late(Duration::from_millis(600))]);
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(fakes.iter().map(Fake::txns).sum::<usize>(), 1);
}

#[simulated]
async fn slowly_consumed_scans_block_no_other_call() {
    let fakes = cluster(1);
    let client = connect(&fakes, options()).await;
    let mut scans = Vec::new();
    for _ in 0..6 {
        fakes[0].answer([Answer::Endless]);
        let mut scan = client.scan("t", ScanOptions::default()).await.unwrap();
        scan.next().await.unwrap().unwrap();
        scans.push(scan);
    }
    // Four chunks fill a stream's window.
    let windows_are_full = || {
        let script = fakes[0].script.lock().unwrap();
        script.endless_chunks.iter().all(|&chunks| chunks >= 4)
    };
    let begun = Instant::now();
    while !windows_are_full() {
        assert!(begun.elapsed() < LIMIT, "the scans block each other");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(node_of_read(&client).await, "n1");
    assert!(scans[0].next().await.unwrap().is_ok());
}

#[simulated]
async fn a_client_never_writes_into_a_cluster_that_took_over_an_address() {
    let mut fakes = cluster(1);
    let address = fakes[0].address.clone();
    let client = connect(&fakes, options()).await;
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(fakes[0].script.lock().unwrap().cluster_ids, ["cluster-1"]);
    fakes[0].end();
    let other = Fake::start_at(&address);
    lead(std::slice::from_ref(&other), 0, 9, "cluster-2");
    let put = || {
        Txn::new()
            .put("t", "k", "v")
            .idempotent()
            .deadline(Duration::from_millis(600))
    };
    // The first put is lost with the old connection. Unlike real nodes, scripted ones accept
    // requests for another cluster.
    let _ = client.txn(put()).await;
    let error = client.txn(put()).await.unwrap_err();
    assert!(
        matches!(&error, TxnError::NotCommitted(f) if f.reason == "other_cluster"),
        "{error}"
    );
    assert!(
        error.to_string().contains("cluster-1") && error.to_string().contains("cluster-2"),
        "{error}"
    );
    let cluster_ids = other.script.lock().unwrap().cluster_ids.clone();
    assert!(
        cluster_ids
            .iter()
            .all(|cluster_ids| cluster_ids == "cluster-1"),
        "{cluster_ids:?}"
    );
    // The client's own cluster returns.
    lead(std::slice::from_ref(&other), 0, 10, "cluster-1");
    client.txn(put()).await.unwrap();
}

#[simulated]
async fn a_topology_file_knows_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("topology.json");
    let fakes = cluster(1);
    let kept = Options {
        topology_file: Some(file.clone()),
        ..options()
    };
    connect(&fakes, kept.clone())
        .await
        .put("t", "k", "v")
        .await
        .unwrap();
    // A file in the released format. It is another file, because a client saves its own in the
    // background.
    let file = dir.path().join("released-topology.json");
    let kept = Options {
        topology_file: Some(file.clone()),
        ..options()
    };
    let old = format!(
        r#"{{"format":1,"cluster_id":"cluster-1","nodes":[{{"name":"n1","address":"{}","voter":true}}],"leader":null}}"#,
        fakes[0].address
    );
    std::fs::write(&file, old).unwrap();
    connect(&fakes, kept.clone())
        .await
        .put("t", "k", "v")
        .await
        .unwrap();
    lead(&fakes, 0, 9, "cluster-2");
    let error = Client::connect([fakes[0].address.clone()], kept.clone())
        .await
        .unwrap_err()
        .to_string();
    for word in ["topology.json", "cluster-1", "cluster-2", "remove"] {
        assert!(error.contains(word), "{error}");
    }
    let file = dir.path().join("new-topology.json");
    connect(
        &fakes,
        Options {
            topology_file: Some(file.clone()),
            ..options()
        },
    )
    .await
    .put("t", "k", "v")
    .await
    .unwrap();
    assert_eq!(
        Topology::load(&file).unwrap().unwrap().cluster_id,
        "cluster-2"
    );
}

#[simulated]
async fn one_string_may_list_several_addresses() {
    let fakes = cluster(2);
    let typed = format!(" HTTP://{}/, {}\n", fakes[0].address, fakes[1].address);
    let client = Client::connect([typed], options()).await.unwrap();
    client.put("t", "k", "v").await.unwrap();
    let error = Client::connect(["https://db:7001"], options())
        .await
        .unwrap_err();
    assert!(
        matches!(&error, ConnectError::BadEndpoint { what, .. } if what.contains("TLS")),
        "{error}"
    );
}

type Reports = Arc<Mutex<Vec<(Duration, Waiting)>>>;

fn recorder() -> (Reports, impl Fn(&Waiting) + Send + Sync + 'static) {
    let reports = Reports::default();
    let begun = Instant::now();
    let to = reports.clone();
    (reports, move |waiting: &Waiting| {
        to.lock().unwrap().push((begun.elapsed(), waiting.clone()))
    })
}

#[simulated]
async fn a_client_says_within_3_s_that_no_node_answers_and_why() {
    let mut fakes = cluster(1);
    let address = fakes[0].address.clone();
    fakes[0].end();
    let (reports, report) = recorder();
    let options = Options {
        deadline: Duration::from_millis(2500),
        ..options()
    };
    let error = Client::connect_and_report([address.clone()], options, report)
        .await
        .unwrap_err()
        .to_string();
    let reports = reports.lock().unwrap().clone();
    let [(after, waiting)] = &reports[..] else {
        panic!("expected one report: {reports:?}")
    };
    assert!(
        *after < Duration::from_secs(3) && waiting.reason == WaitingReason::Unreachable,
        "{reports:?}"
    );
    for text in [&waiting.message, &error] {
        assert!(
            text.contains(&address) && text.contains("refused"),
            "{text}"
        );
    }
}

#[simulated]
async fn a_change_that_waits_for_a_quorum_names_the_nodes_that_are_missing() {
    let fakes = cluster(3);
    for fake in &fakes {
        let mut script = fake.script.lock().unwrap();
        script.quorum = Some(Quorum {
            voters: 3,
            answer: 1,
            tolerates: -1,
        });
        script.members[1].unreachable = true;
        script.members[2].unreachable = true;
    }
    let (reports, report) = recorder();
    let client = Client::connect_and_report([fakes[0].address.clone()], options(), report)
        .await
        .unwrap();
    fakes[0].answer([Answer::Hang]);
    let error = client
        .txn(
            Txn::new()
                .put("t", "k", "v")
                .deadline(Duration::from_millis(2200)),
        )
        .await
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    let reports = reports.lock().unwrap().clone();
    assert!(
        reports.len() == 1 && reports[0].0 < Duration::from_secs(3),
        "{reports:?}"
    );
    for text in [&reports[0].1.message, &error.to_string()] {
        assert!(
            text.contains("no quorum") && text.contains("n2") && text.contains(&fakes[2].address),
            "{text}"
        );
    }
}

/// Synchronous programs often create a runtime per call.
#[test]
fn a_client_outlives_the_runtime_that_created_it() {
    let fakes = cluster(1);
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let client = runtime().block_on(connect(&fakes, options()));
    for n in 1..=3 {
        assert_eq!(
            runtime()
                .block_on(client.put("t", "k", "v"))
                .unwrap()
                .txn_id,
            n,
            "each is sent once"
        );
        assert_eq!(runtime().block_on(node_of_read(&client)), "n1");
    }
}

#[simulated]
async fn the_maximum_duration_is_a_valid_timeout() {
    let fakes = cluster(2);
    let deadline = Duration::MAX;
    let attempt_timeout = Duration::MAX;
    let connect_timeout = Duration::MAX;
    let client = connect(
        &fakes,
        Options {
            deadline,
            attempt_timeout,
            connect_timeout,
            ..options()
        },
    )
    .await;
    fakes[0].answer([Answer::Late(Duration::from_millis(300))]);
    assert_eq!(node_of_read(&client).await, "n2");
    client
        .txn(Txn::new().put("t", "k", "v").deadline(Duration::MAX))
        .await
        .unwrap();
    let session = client.session().await.unwrap();
    session
        .txn(Txn::new().put("t", "k", "v").deadline(Duration::MAX))
        .await
        .unwrap();
    assert!(
        client
            .scan("t", ScanOptions::default())
            .await
            .unwrap()
            .next()
            .await
            .unwrap()
            .is_ok()
    );
}

/// As with containers or tunnels: the nodes advertise addresses that the client cannot reach.
#[simulated]
async fn the_given_addresses_are_used_if_the_advertised_ones_are_unreachable() {
    let fakes = cluster(3);
    let mut gone = cluster(3);
    let inside: Vec<String> = gone.iter().map(|fake| fake.address.clone()).collect();
    gone.iter_mut().for_each(Fake::end);
    for fake in &fakes {
        let mut script = fake.script.lock().unwrap();
        script.status.leader_address.clone_from(&inside[0]);
        for (member, address) in script.members.iter_mut().zip(&inside) {
            member.address.clone_from(address);
        }
    }
    let client = Client::connect(
        [fakes[1].address.clone()],
        Options {
            read_from: ReadFrom::Leader,
            ..options()
        },
    )
    .await
    .unwrap();
    let mut attempts = Vec::new();
    for _ in 0..20 {
        let committed = client.put("t", "k", "v").await.unwrap();
        attempts.push(committed.attempts);
        assert_eq!(node_of_read(&client).await, "n2");
    }
    // The client tries an advertised address again from time to time, but not at each call.
    let direct = attempts.iter().filter(|attempts| **attempts == 1).count();
    assert!(direct > attempts.len() / 2, "{attempts:?}");
}

#[simulated]
async fn the_topology_file_has_the_new_addresses_once_the_client_is_connected() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("topology");
    let mut old = cluster(1);
    let new = cluster(1);
    drop(
        connect(
            &old,
            Options {
                topology_file: Some(path.clone()),
                ..options()
            },
        )
        .await,
    );
    old[0].end();
    let _client = connect(
        &new,
        Options {
            topology_file: Some(path.clone()),
            ..options()
        },
    )
    .await;
    assert_eq!(
        Topology::load(&path).unwrap().unwrap().nodes[0].address,
        new[0].address
    );
}

#[simulated]
async fn reads_avoid_a_failed_or_lagging_node_unless_it_is_the_only_endpoint() {
    let fakes = cluster(3);
    let old = ReadPoint {
        age_micros: 10_000_000,
        ..ReadPoint::default()
    };
    for (named, asked) in [(&fakes[..], "n2"), (&fakes[..1], "n1")] {
        let client = connect(named, options()).await;
        client
            .retrier
            .avoid_if_lagging(&fakes[0].address, Some(&old));
        assert_eq!(node_of_read(&client).await, asked);
    }
    fakes[0].script.lock().unwrap().status.working = Some(false);
    assert_eq!(
        node_of_read(&connect(&fakes[..1], options()).await).await,
        "n1"
    );
    let new = connect(&fakes, options()).await;
    assert_eq!(node_of_read(&new).await, "n2", "a new client stays with it");
}
