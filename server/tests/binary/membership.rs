//! Growing and shrinking a cluster from the command line, with real processes.

use calamus_harness::serve::first_start;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::{CLUSTER_METADATA, ERROR_DETAIL_METADATA, v1};
use prost::Message;
use rustix::process::Signal;
use serde_json::Value;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_reflection::pb::v1alpha;

use crate::common::{Node, Process, content, free_address, run, stderr, text, wait_for};

/// Runs `calamus cluster ... --json` against this node. Returns the exit code and the output.
fn cluster(node: &Node, arguments: &[&str]) -> (Option<i32>, Value) {
    let output = run(&[
        &["cluster"],
        arguments,
        &["--json", "--endpoints", &node.address],
    ]
    .concat());
    let text = String::from_utf8_lossy(&output.stdout);
    let answer = serde_json::from_str(&text)
        .unwrap_or_else(|error| panic!("{arguments:?}: {error}: {output:?}"));
    (output.status.code(), answer)
}

#[track_caller]
fn done(node: &Node, arguments: &[&str]) -> Value {
    let (code, answer) = cluster(node, arguments);
    assert_eq!(code, Some(0), "{arguments:?}: {answer}");
    answer
}

/// The status of all members with this name.
fn called(node: &Node, name: &str) -> Vec<Value> {
    let status = done(node, &["status"]);
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["name"] == name)
        .cloned()
        .collect()
}

fn spawn_joiner(temp: &tempfile::TempDir, name: &str, host: &str, role: &[&str]) -> Node {
    let join = ["--name", name, "--listen", &free_address(), "--join", host];
    Node::spawn(&temp.path().join(name), &[&join, role].concat())
}

#[test]
#[ignore = "long"]
fn nodes_join_concurrently_change_roles_and_are_replaced() {
    let temp = tempfile::tempdir().unwrap();
    let n1 = Node::bootstrap(&temp.path().join("n1"));
    // All three nodes join concurrently.
    let mut joined = [("n2", "learner"), ("n3", "learner"), ("n4", "observer")]
        .map(|(name, role)| spawn_joiner(&temp, name, &n1.address, &["--as", role]));
    joined.iter_mut().for_each(Node::ready);
    let [n2, n3, n4] = joined;
    done(
        &n1,
        &[
            "wait",
            "--leader",
            "--ready",
            "--caught-up",
            "n2",
            "--caught-up",
            "n3",
            "--caught-up",
            "n4",
        ],
    );
    let expected = [("n2", "learner"), ("n3", "learner"), ("n4", "observer")];
    for (name, aim) in expected {
        let nodes = called(&n1, name);
        assert!(
            nodes.len() == 1 && nodes[0]["voter"] == false && nodes[0]["aim"] == aim,
            "{nodes:?}"
        );
    }
    let (code, answer) = cluster(&n1, &["wait", "--voter", "n2", "--for", "0"]);
    assert_eq!(
        (code, &answer["met"]),
        (Some(4), &Value::from(false)),
        "{answer}"
    );

    // A node that is not the leader forwards the request.
    done(&n4, &["promote", "n2"]);
    done(&n1, &["promote", "n3"]);
    done(
        &n1,
        &["wait", "--voters", "3", "--voter", "n2", "--voter", "n3"],
    );
    // A voter that answers late counts as unreachable in that status.
    wait_for("the quorum tolerates one failure", || {
        (done(&n1, &["status"])["quorum"]["tolerates"] == 1).then_some(())
    });

    done(&n2, &["observe", "n3"]);
    let observers = called(&n1, "n3");
    assert!(
        observers[0]["voter"] == false && observers[0]["aim"] == "observer",
        "{observers:?}"
    );

    let (code, answer) = cluster(&n1, &["replace", "n2", &n4.address]);
    assert_eq!(code, Some(1), "{answer}");
    assert!(
        answer["message"]
            .as_str()
            .unwrap()
            .contains("--old-may-be-alive"),
        "{answer}"
    );
    done(&n1, &["replace", "n2", &n4.address, "--old-may-be-alive"]);
    done(
        &n1,
        &["wait", "--gone", "n2", "--voter", "n4", "--voters", "2"],
    );
    n2.process.wait_for_log("was removed or replaced");
    let (code, answer) = cluster(&n1, &["promote", "n2"]);
    assert!(
        code == Some(1)
            && answer["message"]
                .as_str()
                .unwrap()
                .contains("no member is called"),
        "{answer}"
    );
    drop(n3);
}

/// A removed node logs how to rejoin, even after a restart. Following that advice makes it a member
/// with a new raft id.
#[test]
#[ignore = "long"]
fn a_node_that_was_removed_is_wiped_and_joins_again() {
    let temp = tempfile::tempdir().unwrap();
    let [n1, mut n2] = Node::cluster(temp.path(), ["n1", "n2"]);
    done(&n1, &["wait", "--voter", "n2"]);
    let old = called(&n1, "n2")[0]["raft_id"].clone();
    n2.process.signal(Signal::STOP);
    // In a two-node cluster, a quorum needs both nodes.
    let (code, answer) = cluster(&n1, &["remove", "n2"]);
    assert_eq!(code, Some(1), "{answer}");
    n2.process.signal(Signal::CONT);
    wait_for("it is removed", || {
        (cluster(&n1, &["remove", "n2"]).0 == Some(0)).then_some(())
    });
    let advice = |process: &Process| {
        wait_for("n2 logs how to rejoin", || {
            let log = process.read_log();
            (log.contains("was removed or replaced") && log.contains("--join")).then_some(())
        });
    };
    advice(&n2.process);
    assert!(n2.process.end(Signal::TERM).success());

    let directory = temp.path().join("n2");
    let log = temp.path().join("again.log");
    let mut again = Process::serve(&directory, &[], &log);
    advice(&again);
    let status = run(&["cluster", "status", "--json", "--endpoints", &n2.address]);
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    let own = status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["raft_id"] == old);
    assert!(
        own.is_none_or(|own| own["role"] == "outside" && own["voter"] == false),
        "{status}"
    );
    assert!(again.end(Signal::TERM).success());

    std::fs::remove_dir_all(&directory).unwrap();
    let _n2 = Node::join(&temp.path().join("n2"), "n2", &n1.address);
    done(&n1, &["wait", "--voter", "n2", "--voters", "2"]);
    let nodes = called(&n1, "n2");
    assert!(nodes.len() == 1 && nodes[0]["raft_id"] != old, "{nodes:?}");
}

/// `cluster recover` explains why it rejects its input, and changes nothing.
#[test]
#[ignore = "long"]
fn recovery_accepts_only_stopped_nodes_of_one_cluster() {
    let temp = tempfile::tempdir().unwrap();
    let [one, two, nowhere] = ["one", "two", "nowhere"].map(|name| temp.path().join(name));
    let refused = |arguments: &[&str]| {
        let output = run(&[&["cluster", "recover"], arguments].concat());
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {output:?}");
        stderr(&output)
    };
    let mut n1 = Node::start(&one, &first_start("n1", &free_address(), None));
    let said = refused(&["--dir", text(&one)]);
    assert!(
        said.contains("in use by another process") && said.contains("stop the node"),
        "{said}"
    );
    assert!(n1.process.end(Signal::TERM).success());
    let mut other = Node::bootstrap(&two);
    assert!(other.process.end(Signal::TERM).success());

    let before = (content(&one), content(&two));
    let said = refused(&["--dir", text(&one), "--dir", text(&two)]);
    assert!(said.contains("two clusters"), "{said}");
    assert!(refused(&["--dir", text(&nowhere)]).contains("nowhere") && !nowhere.exists());
    let wrong = "0".repeat(32);
    let said = refused(&["--dir", text(&one), "--i-accept-loss", &wrong]);
    assert!(
        said.contains("nothing was done") && said.contains(&wrong),
        "{said}"
    );
    let guided = run(&["cluster", "recover", "--dir", text(&one)]);
    let advice = String::from_utf8_lossy(&guided.stdout).into_owned();
    assert_eq!(guided.status.code(), Some(4), "{advice}");
    for part in [
        "What may be missing",
        "--i-accept-loss",
        "Nothing was changed",
        "n1",
    ] {
        assert!(advice.contains(part), "{part}: {advice}");
    }
    assert!(
        before == (content(&one), content(&two)),
        "a rejected recovery or dry run changed files"
    );
    assert_eq!(
        run(&["cluster", "recover"]).status.code(),
        Some(2),
        "without a directory"
    );
}

/// A client can send a cluster id, so that it never changes another cluster that has reused the
/// address.
#[test]
fn a_call_for_another_cluster_is_refused_and_older_tools_find_the_services() {
    let temp = tempfile::tempdir().unwrap();
    let n1 = Node::bootstrap(&temp.path().join("n1"));
    let ours = done(&n1, &["status"])["cluster_id"]
        .as_str()
        .expect("a cluster id")
        .to_owned();
    let theirs = "0".repeat(32);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let channel = Endpoint::from_shared(format!("http://{}", n1.address))
            .unwrap()
            .connect()
            .await
            .unwrap();
        let put = v1::Operation {
            kind: Some(v1::operation::Kind::Put(v1::Put {
                tree: "t".to_owned(),
                key: "k".into(),
                value: "v".into(),
                ..v1::Put::default()
            })),
        };
        let txn = v1::TxnRequest {
            operations: vec![put],
            ..v1::TxnRequest::default()
        };
        let mut kv = KvClient::new(channel.clone());
        let refused = [
            kv.txn(for_cluster(txn.clone(), &theirs)).await.map(drop),
            kv.scan(for_cluster(v1::ScanRequest::default(), &theirs))
                .await
                .map(drop),
            WatchClient::new(channel.clone())
                .watch(for_cluster(v1::WatchRequest::default(), &theirs))
                .await
                .map(drop),
            BackupClient::new(channel.clone())
                .status(for_cluster(v1::BackupStatusRequest::default(), &theirs))
                .await
                .map(drop),
            ClusterClient::new(channel.clone())
                .freeze(for_cluster(v1::FreezeRequest { frozen: true }, &theirs))
                .await
                .map(drop),
        ];
        for refusal in refused {
            let status = refusal.expect_err("it is for another cluster");
            assert_eq!(status.code(), Code::FailedPrecondition);
            let detail = status
                .metadata()
                .get_bin(ERROR_DETAIL_METADATA)
                .unwrap()
                .to_bytes()
                .unwrap();
            let detail = v1::ErrorDetail::decode(detail).unwrap();
            assert_eq!(
                (detail.outcome, detail.reason.as_str()),
                (0, "other_cluster")
            );
        }
        let committed = kv
            .txn(for_cluster(txn, &ours))
            .await
            .expect("it is for this one")
            .into_inner();
        assert_eq!(committed.txn_id, 1, "nothing was committed before");

        let list = v1alpha::ServerReflectionRequest {
            host: String::new(),
            message_request: Some(
                v1alpha::server_reflection_request::MessageRequest::ListServices(String::new()),
            ),
        };
        let mut reflection =
            v1alpha::server_reflection_client::ServerReflectionClient::new(channel);
        let asked = reflection
            .server_reflection_info(futures::stream::iter([list]))
            .await;
        let answer = asked
            .expect("it is served")
            .into_inner()
            .message()
            .await
            .unwrap()
            .unwrap();
        assert!(
            format!("{answer:?}").contains("calamus.v1.Kv"),
            "{answer:?}"
        );
    });
}

fn for_cluster<T>(message: T, cluster: &str) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(CLUSTER_METADATA, cluster.parse().expect("ASCII"));
    request
}
