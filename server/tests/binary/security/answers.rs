//! No answer tells a user what the user may not read, and an empty bound widens no delete.

use std::process::Output;

use calamus_client::{KeyRange, Op, OpResult, Position, Txn, WatchFrom, range};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdKv;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{self as pb};
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{self, AccessRole, Grant};
use tonic::Code;

use super::{Secure, role};
use crate::common::{Node, run, run_json, run_ok, stderr, stdout, text};
use crate::etcd::put_request;

/// Ann may write all trees, and read only the keys under `own/` of the tree `t`.
fn writer() -> AccessRole {
    let writes = Grant {
        write: true,
        tree_is_prefix: true,
        ..Grant::default()
    };
    let reads = Grant {
        read: true,
        tree: "t".into(),
        range: Some(range::prefix("own/")),
        ..Grant::default()
    };
    AccessRole {
        name: "ann".into(),
        grants: vec![writes, reads],
        privileges: Vec::new(),
    }
}

fn as_ann(secure: &Secure, arguments: &[&str]) -> Output {
    let certs = secure.cluster.certs().join("ann");
    run(&[
        arguments,
        &[
            "--certs",
            text(&certs),
            "--endpoints",
            &secure.cluster.addresses()[0],
        ],
    ]
    .concat())
}

#[tokio::test]
async fn a_writer_gets_the_same_answer_whatever_is_stored() {
    let mut secure = Secure::start(1, &[]).await;
    let ann = secure.client(secure.add(writer()).await).await;
    let writes: [fn(&str) -> Op; 7] = [
        |key| Op::put("t", key, "new"),
        |key| Op::delete("t", key),
        |key| Op::delete_range("t", KeyRange::prefix(key)),
        |key| Op::put_next("queue", key, "new"),
        |key| Op::add_value("members", key, "v"),
        |key| Op::remove_value("members", key, "v"),
        |key| Op::remove_values("members", key, ..),
    ];
    for (number, write) in writes.into_iter().enumerate() {
        let stored = format!("stored{number}");
        let missing = format!("missing{number}");
        let fill = Txn::new()
            .put("t", stored.clone(), "v")
            .then(Op::put_next("queue", &stored, "v"));
        secure
            .admin
            .txn(fill.then(Op::add_value("members", &stored, "v")))
            .await
            .unwrap();
        let for_stored = ann.txn(Txn::new().then(write(&stored))).await.unwrap();
        let for_missing = ann
            .txn(
                Txn::new()
                    .guard_exists("t", "own/none")
                    .or_else(write(&missing)),
            )
            .await
            .unwrap();
        assert_eq!(
            (for_stored.results.len(), &for_stored.results),
            (1, &for_missing.results),
            "write {number}"
        );
        assert!(
            for_stored.txn_id != 0 && for_missing.txn_id != 0,
            "write {number}"
        );
    }
    assert_eq!(
        secure.admin.tree("t").get("stored1").await.unwrap(),
        None,
        "the delete has run"
    );

    let mixed = Txn::new()
        .put("t", "own/1", "v")
        .put("t", "own/1", "w")
        .put("t", "k", "w");
    let done = ann.txn(mixed).await.unwrap();
    assert_eq!(
        done.result(1),
        Some(OpResult::Put {
            previous_version: Some(done.txn_id)
        })
    );
    assert_eq!(
        done.result(2),
        Some(OpResult::Put {
            previous_version: None
        })
    );
    assert_eq!(
        ann.txn(Txn::new().put("$auth", "k", "v"))
            .await
            .unwrap_err()
            .failure()
            .reason,
        "system_tree"
    );

    // The first command finds the key, and the second does not.
    for _ in 0..2 {
        let said = as_ann(&secure, &["del", "t", "k"]);
        assert!(
            said.status.success() && stdout(&said).contains("withheld"),
            "{said:?}"
        );
    }
    secure.end().await;
}

#[tokio::test]
async fn a_session_does_not_give_away_what_was_withheld() {
    let mut secure = Secure::start(1, &[]).await;
    let mut kv = KvClient::new(secure.channel(0, &secure.add(writer()).await));
    let id = kv
        .open_session(v1::OpenSessionRequest::default())
        .await
        .unwrap()
        .into_inner()
        .session_id;
    let session = Some(v1::TxnSession {
        id,
        sequence: 1,
        lowest_unanswered: 1,
    });
    let delete = v1::TxnRequest {
        session,
        ..Txn::new().delete("t", "k").request().clone()
    };
    let first = kv.txn(delete.clone()).await.unwrap().into_inner();
    let blank = v1::operation_result::Kind::Delete(v1::DeleteResult::default());
    assert_eq!(first.results, [v1::OperationResult { kind: Some(blank) }]);
    assert_eq!(kv.txn(delete).await.unwrap().into_inner(), first);
    secure.change(Change::RemoveRole("ann".into())).await;
    let resolved = kv
        .resolve(v1::ResolveRequest {
            transaction: session,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(resolved.committed, Some(first));
    secure.end().await;
}

#[tokio::test]
async fn a_reader_of_some_keys_gets_no_sizes_and_no_bounds_beyond_them() {
    let mut secure = Secure::start(1, &[]).await;
    let ann = secure.client(secure.add(writer()).await).await;
    let listed: serde_json::Value =
        serde_json::from_str(&stdout(&as_ann(&secure, &["trees", "--json"]))).unwrap();
    assert!(
        listed["tree"] == "t" && listed["entries"].is_null() && listed["bytes"].is_null(),
        "{listed}"
    );
    assert!(!stdout(&as_ann(&secure, &["trees"])).contains('0'));

    let before = secure
        .admin
        .txn(Txn::new().put("t", "own/1", "v"))
        .await
        .unwrap()
        .txn_id;
    secure
        .admin
        .txn(Txn::new().then(Op::delete_range("t", "a secret".."z secret")))
        .await
        .unwrap();
    let mut watch = ann.tree("t").watch(
        KeyRange::prefix("own/"),
        WatchFrom::After(Position::after_txn(before)),
    );
    let seen = format!("{:?}", watch.next().await.unwrap().changes);
    assert!(
        seen.contains("own/") && seen.contains("own0") && !seen.contains("secret"),
        "{seen}"
    );
    secure.end().await;
}

#[tokio::test]
async fn a_lease_of_etcd_is_closed_to_a_user_without_rights_on_its_keys() {
    let mut secure = Secure::start(1, &["--etcd"]).await;
    let holder = secure.channel(0, &secure.add(role("holder", Some("$etcd"), &[])).await);
    let mut narrow = role("neighbour", Some("$etcd"), &[]);
    narrow.grants[0].range = Some(range::prefix("own/"));
    let neighbour = secure.channel(0, &secure.add(narrow).await);
    let renew = async |channel, id| {
        let requests = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
        LeaseClient::new(channel)
            .lease_keep_alive(requests)
            .await?
            .into_inner()
            .message()
            .await
    };
    let list = async |channel| {
        LeaseClient::new(channel)
            .lease_leases(pb::LeaseLeasesRequest {})
            .await
    };
    let lease_key = async |id, key| {
        LeaseClient::new(holder.clone())
            .lease_grant(pb::LeaseGrantRequest { ttl: 600, id })
            .await
            .unwrap();
        EtcdKv::new(holder.clone())
            .put(pb::PutRequest {
                lease: id,
                ..put_request(key, "v")
            })
            .await
            .unwrap();
    };
    lease_key(1, "own/lock").await;
    assert_eq!(renew(neighbour.clone(), 1).await.unwrap().unwrap().ttl, 600);
    assert_eq!(
        list(neighbour.clone())
            .await
            .unwrap()
            .get_ref()
            .leases
            .len(),
        1
    );
    lease_key(2, "payroll").await;
    assert_eq!(
        renew(neighbour.clone(), 2).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        list(neighbour).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        list(holder.clone()).await.unwrap().get_ref().leases.len(),
        2
    );
    secure.end().await;
}

#[test]
fn an_empty_upper_bound_deletes_nothing_and_other_empty_bounds_are_named() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let command = |arguments: &[&str]| run(&[arguments, &["--endpoints", &node.address]].concat());
    let count = || run_json(&["count", "t", "--endpoints", &node.address]).unwrap()["keys"].clone();
    node.put("a", "1");
    node.put("b", "1");
    run_ok(&[
        "values",
        "add",
        "members",
        "k",
        "v",
        "--endpoints",
        &node.address,
    ]);
    for extra in [&[][..], &["--atomic"], &["--hex"], &["--from", "a"]] {
        let said = command(&[&["del", "t", "--to", ""], extra].concat());
        assert!(
            !said.status.success() && stderr(&said).contains("--to is empty"),
            "{said:?}"
        );
    }
    let file = temp.path().join("txn.json");
    for operation in [
        r#"{"delete_range": {"tree": "t", "end": ""}}"#,
        r#"{"delete_range": {"tree": "t", "start": "a", "end_hex": ""}}"#,
        r#"{"remove_values": {"tree": "members", "key": "k", "end": ""}}"#,
    ] {
        std::fs::write(&file, format!(r#"{{"operations": [{operation}]}}"#)).unwrap();
        let said = command(&["txn", text(&file)]);
        assert!(
            !said.status.success() && stderr(&said).contains("`end` is empty"),
            "{said:?}"
        );
    }
    assert_eq!(count(), 2);
    for (bounds, left) in [
        (&["--from", "", "--to", "b"][..], 1),
        (&["--prefix", ""], 0),
    ] {
        let said = command(&[&["del", "t"], bounds].concat());
        assert!(
            said.status.success()
                && stderr(&said).contains(&format!("warning: {} is empty", bounds[0])),
            "{said:?}"
        );
        assert_eq!(count(), left);
    }
}
