//! Ordinary life of a client against scripted nodes: nodes that stand still, addresses that are given again, slow readers.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use calamus_proto::v1::Quorum;
use futures::StreamExt;

use crate::scripted_test::{Answer, Fake, cluster, lead, refuse};
use crate::*;

fn options() -> Options {
    let backoff = Backoff { first: Duration::from_millis(2), most: Duration::from_millis(20) };
    Options { deadline: Duration::from_secs(10), backoff, read_from: ReadFrom::Endpoints, ..Options::default() }
}

async fn connect(fakes: &[Fake], options: Options) -> Client {
    Client::connect(fakes.iter().map(|fake| fake.address.clone()), options).await.unwrap()
}

async fn node_of_read(client: &Client) -> String {
    client.get_with("t", "k", ReadAs::default()).await.unwrap().read_point.unwrap().node
}

#[tokio::test]
async fn reads_leave_a_node_that_stands_still_and_return_to_it() {
    let fakes = cluster(3);
    let client = connect(&fakes, options()).await;
    assert_eq!(node_of_read(&client).await, "n1");
    for answer in [Answer::Hang, refuse(false, "recovering", "", true)] {
        fakes[0].answer([answer]);
        let begun = Instant::now();
        assert_eq!(node_of_read(&client).await, "n2");
        assert!(begun.elapsed() < Duration::from_millis(1500), "{:?}", begun.elapsed());
        // The next ones do not try it again.
        let asked = fakes[0].reads();
        assert_eq!((node_of_read(&client).await, fakes[0].reads()), ("n2".to_owned(), asked));
        while node_of_read(&client).await != "n1" {
            assert!(begun.elapsed() < Duration::from_secs(9), "no read returns to it");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test]
async fn a_change_is_never_asked_of_a_second_node_beside_the_first() {
    let fakes = cluster(3);
    let client = connect(&fakes, options()).await;
    fakes[0].answer([Answer::Late(Duration::from_millis(600))]);
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(fakes.iter().map(Fake::txns).sum::<usize>(), 1);
}

#[tokio::test]
async fn scans_that_are_taken_slowly_hold_up_no_other_call() {
    let fakes = cluster(1);
    let client = connect(&fakes, options()).await;
    let mut scans = Vec::new();
    for _ in 0..6 {
        fakes[0].answer([Answer::Endless]);
        let mut scan = client.scan("t", ScanOptions::default()).await.unwrap();
        scan.next().await.unwrap().unwrap();
        scans.push(scan);
    }
    // Until the windows of the streams are full.
    tokio::time::sleep(Duration::from_millis(300)).await;
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(node_of_read(&client).await, "n1");
    assert!(scans[0].next().await.unwrap().is_ok());
}

#[tokio::test]
async fn a_client_never_writes_into_a_cluster_that_took_over_an_address() {
    let mut fakes = cluster(1);
    let address = fakes[0].address.clone();
    let client = connect(&fakes, options()).await;
    client.put("t", "k", "v").await.unwrap();
    assert_eq!(fakes[0].script.lock().unwrap().meant, ["cluster-1"]);
    fakes[0].end();
    let other = Fake::start_at(&address);
    lead(std::slice::from_ref(&other), 0, 9, "cluster-2");
    let put = || Txn::new().put("t", "k", "v").idempotent().deadline(Duration::from_millis(600));
    // The first one is lost with the old connection. A node refuses what is for another cluster; these do not.
    let _ = client.txn(put()).await;
    let error = client.txn(put()).await.unwrap_err();
    assert!(matches!(&error, TxnError::NotCommitted(f) if f.reason == "other_cluster"), "{error}");
    assert!(error.to_string().contains("cluster-1") && error.to_string().contains("cluster-2"), "{error}");
    let meant = other.script.lock().unwrap().meant.clone();
    assert!(meant.iter().all(|meant| meant == "cluster-1"), "{meant:?}");
    // Its own cluster is back.
    lead(std::slice::from_ref(&other), 0, 10, "cluster-1");
    client.txn(put()).await.unwrap();
}

#[tokio::test]
async fn a_topology_file_knows_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("topology.json");
    let fakes = cluster(1);
    let kept = Options { topology_file: Some(file.clone()), ..options() };
    connect(&fakes, kept.clone()).await.put("t", "k", "v").await.unwrap();
    // As it was written before.
    let old = format!(
        r#"{{"format":1,"cluster_id":"cluster-1","nodes":[{{"name":"n1","address":"{}","voter":true}}],"leader":null}}"#,
        fakes[0].address
    );
    std::fs::write(&file, old).unwrap();
    connect(&fakes, kept.clone()).await.put("t", "k", "v").await.unwrap();
    lead(&fakes, 0, 9, "cluster-2");
    let error = Client::connect([fakes[0].address.clone()], kept.clone()).await.unwrap_err().to_string();
    for word in ["topology.json", "cluster-1", "cluster-2", "remove"] {
        assert!(error.contains(word), "{error}");
    }
    std::fs::remove_file(&file).unwrap();
    connect(&fakes, kept).await.put("t", "k", "v").await.unwrap();
    assert_eq!(Topology::load(&file).unwrap().unwrap().cluster_id, "cluster-2");
}

#[tokio::test]
async fn addresses_are_taken_from_a_text_as_it_is_typed() {
    let fakes = cluster(2);
    let typed = format!(" HTTP://{}/, {}\n", fakes[0].address, fakes[1].address);
    let client = Client::connect([typed], options()).await.unwrap();
    client.put("t", "k", "v").await.unwrap();
    let error = Client::connect(["https://db:7001"], options()).await.unwrap_err();
    assert!(matches!(&error, ConnectError::BadEndpoint { what, .. } if what.contains("TLS")), "{error}");
}

type Told = Arc<Mutex<Vec<(Duration, Waiting)>>>;

fn teller() -> (Told, impl Fn(&Waiting) + Send + Sync + 'static) {
    let (told, begun) = (Told::default(), Instant::now());
    let to = told.clone();
    (told, move |waiting: &Waiting| to.lock().unwrap().push((begun.elapsed(), waiting.clone())))
}

#[tokio::test]
async fn a_client_says_within_3_s_that_no_node_answers_and_why() {
    let mut fakes = cluster(1);
    let address = fakes[0].address.clone();
    fakes[0].end();
    let (told, tell) = teller();
    let options = Options { deadline: Duration::from_millis(2500), ..options() };
    let error = Client::connect_and_tell([address.clone()], options, tell).await.unwrap_err().to_string();
    let told = told.lock().unwrap().clone();
    let [(after, waiting)] = &told[..] else { panic!("told once: {told:?}") };
    assert!(*after < Duration::from_secs(3) && waiting.reason == WaitingReason::Unreachable, "{told:?}");
    for text in [&waiting.message, &error] {
        assert!(text.contains(&address) && text.contains("refused"), "{text}");
    }
}

#[tokio::test]
async fn a_change_that_waits_for_a_quorum_names_the_nodes_that_are_missing() {
    let fakes = cluster(3);
    for fake in &fakes {
        let mut script = fake.script.lock().unwrap();
        script.quorum = Some(Quorum { voters: 3, answer: 1, tolerates: -1 });
        script.members[1].unreachable = true;
        script.members[2].unreachable = true;
    }
    let (told, tell) = teller();
    let client = Client::connect_and_tell([fakes[0].address.clone()], options(), tell).await.unwrap();
    fakes[0].answer([Answer::Hang]);
    let error = client.txn(Txn::new().put("t", "k", "v").deadline(Duration::from_millis(2200))).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    let told = told.lock().unwrap().clone();
    assert!(told.len() == 1 && told[0].0 < Duration::from_secs(3), "{told:?}");
    for text in [&told[0].1.message, &error.to_string()] {
        assert!(text.contains("no quorum") && text.contains("n2") && text.contains(&fakes[2].address), "{text}");
    }
}

/// Programs that are not async call a client with a runtime for each call.
#[test]
fn a_client_outlives_the_runtime_that_it_was_made_in() {
    let fakes = cluster(1);
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime().block_on(connect(&fakes, options()));
    for n in 1..=3 {
        assert_eq!(runtime().block_on(client.put("t", "k", "v")).unwrap().txn_id, n, "each is sent once");
        assert_eq!(runtime().block_on(node_of_read(&client)), "n1");
    }
}

#[tokio::test]
async fn no_limit_is_a_time_as_any_other() {
    let fakes = cluster(2);
    let (deadline, attempt_timeout, connect_timeout) = (Duration::MAX, Duration::MAX, Duration::MAX);
    let client = connect(&fakes, Options { deadline, attempt_timeout, connect_timeout, ..options() }).await;
    fakes[0].answer([Answer::Late(Duration::from_millis(300))]);
    assert_eq!(node_of_read(&client).await, "n2");
    client.txn(Txn::new().put("t", "k", "v").deadline(Duration::MAX)).await.unwrap();
    let session = client.session().await.unwrap();
    session.txn(Txn::new().put("t", "k", "v").deadline(Duration::MAX)).await.unwrap();
    assert!(client.scan("t", ScanOptions::default()).await.unwrap().next().await.unwrap().is_ok());
}

/// As behind the port of a container, or a tunnel: the nodes know each other by addresses that the client cannot reach.
#[tokio::test]
async fn a_cluster_whose_own_addresses_lead_nowhere_is_used_by_those_that_were_given() {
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
    let client = Client::connect([fakes[1].address.clone()], Options { read_from: ReadFrom::Leader, ..options() })
        .await
        .unwrap();
    let begun = Instant::now();
    for _ in 0..20 {
        client.put("t", "k", "v").await.unwrap();
        assert_eq!(node_of_read(&client).await, "n2");
    }
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn the_topology_file_has_the_new_addresses_once_the_client_is_connected() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("topology");
    let (mut old, new) = (cluster(1), cluster(1));
    drop(connect(&old, Options { topology_file: Some(path.clone()), ..options() }).await);
    old[0].end();
    let _client = connect(&new, Options { topology_file: Some(path.clone()), ..options() }).await;
    assert_eq!(Topology::load(&path).unwrap().unwrap().nodes[0].address, new[0].address);
}

#[tokio::test]
async fn reads_pass_over_a_node_that_does_not_work_or_lags_unless_it_alone_is_named() {
    let fakes = cluster(3);
    let old = ReadPoint { age_micros: 10_000_000, ..ReadPoint::default() };
    for (named, asked) in [(&fakes[..], "n2"), (&fakes[..1], "n1")] {
        let client = connect(named, options()).await;
        client.leave_if_behind(&fakes[0].address, Some(&old));
        assert_eq!(node_of_read(&client).await, asked);
    }
    fakes[0].script.lock().unwrap().status.working = Some(false);
    assert_eq!(node_of_read(&connect(&fakes[..1], options()).await).await, "n1");
    // A new client waits only briefly for each node's status, so a busy machine may need another try.
    let begun = Instant::now();
    while node_of_read(&connect(&fakes, options()).await).await != "n2" {
        assert!(begun.elapsed() < Duration::from_secs(9), "new clients stay with it");
    }
}
