//! Requests that the leader refuses, and stored data that it must cope with.

use std::sync::Arc;

use calamus_engine::Database;
use calamus_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest,
};
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, ImportStep, Lease, Leases};
use calamus_proto::v1;
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::layer::Layer;
use prost::Message;

use super::order_test::{call, layer, start_with, write};
use super::postponed_test::txn;
use super::{Command, EtcdLayer, LeaderCounts, MAX_REVISION, Request, Revoke};
use crate::error::Refusal;
use crate::rig::{import, imported_key};
use crate::store::{LOG, STATE, State};

/// The delete of so many keys is deferred.
const MANY_KEYS: usize = 600;

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        lease,
        ..PutRequest::default()
    }
}

fn put_one(key: &str) -> Command {
    write(Operation::RequestPut(put(key, 0)))
}

fn put_many(lease: i64) -> Command {
    let puts = (0..MANY_KEYS).map(|number| put(&format!("k{number}"), lease));
    write(txn(puts.map(Operation::RequestPut)))
}

fn grant(id: i64, ttl: i64) -> Command {
    Command::Grant(LeaseGrantRequest { id, ttl })
}

fn describe(id: i64, keys: bool) -> Command {
    Command::Describe(LeaseTimeToLiveRequest { id, keys })
}

/// Writes an entry past the layer.
pub(super) async fn plant(node: &Node, tree: &str, key: &[u8], value: Vec<u8>) {
    let put = v1::Put {
        tree: tree.to_owned(),
        key: key.to_vec().into(),
        value: value.into(),
        tree_must_exist: false,
    };
    let kind = Some(v1::operation::Kind::Put(put));
    let request = v1::TxnRequest {
        operations: vec![v1::Operation { kind }],
        ..v1::TxnRequest::default()
    };
    node.system_txn(request).await.unwrap();
}

/// Returns the error of a request, and checks that it has committed nothing.
async fn refusal_of(node: &Node, request: impl Into<Request>) -> TxnError {
    let state = || State::read(&node.engine().read()).unwrap();
    let before = state();
    let called = node.call::<EtcdLayer>(&request.into()).await;
    let error = called.map(drop).unwrap_err();
    assert_eq!(state(), before, "{error}");
    error
}

async fn assert_refused(node: &Node, request: impl Into<Request>, expected: Refusal) {
    let error = refusal_of(node, request).await;
    assert_eq!(Refusal::within(&error), Some(expected), "{error}");
}

#[tokio::test]
async fn a_grant_needs_a_free_id_and_a_bounded_time() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let longest = 9_000_000_000;
    assert_refused(&node, grant(7, longest + 1), Refusal::TTL_TOO_LARGE).await;
    call(&node, grant(7, longest)).await.unwrap();
    assert_refused(&node, grant(7, 600), Refusal::LEASE_EXISTS).await;
    let described = call(&node, describe(7, false)).await.unwrap();
    assert_eq!(described.lease.unwrap().granted_ttl, longest);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn no_lease_is_reported_as_ended_while_its_keys_are_deleted() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    for command in [grant(7, 600), grant(8, 600), put_many(7)] {
        call(&node, command).await.unwrap();
    }

    // The runtime has one thread, so all are queued before the leader runs the first.
    let (revoked, renewed, keys_of_other, other) = futures::join!(
        call(&node, Command::Revoke(Revoke { id: 7, keys: None })),
        call(&node, Command::Renew(7)),
        call(&node, describe(8, true)),
        call(&node, describe(8, false)),
    );
    assert!(revoked.unwrap().is_deferred);
    assert_eq!(renewed.unwrap_err(), Refusal::DELETING);
    assert_eq!(keys_of_other.unwrap_err(), Refusal::DELETING);
    assert!(other.unwrap().lease.is_some());

    while call(&node, Command::Continue(())).await.unwrap().revision < 3 {}
    assert_eq!(call(&node, Command::Renew(7)).await.unwrap().lease, None);
    call(&node, describe(8, true)).await.unwrap();
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_refused_transaction_writes_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    for command in [put_many(0), put_one("k0"), Command::Compact(3)] {
        call(&node, command).await.unwrap();
    }

    // As in etcd, the missing key is reported before the missing lease.
    let keeps_missing_value = Operation::RequestPut(PutRequest {
        ignore_value: true,
        ..put("missing", 7)
    });
    let read_at = |revision| {
        Operation::RequestRange(RangeRequest {
            key: "k0".into(),
            revision,
            ..RangeRequest::default()
        })
    };
    let delete_from_k = Operation::RequestDeleteRange(DeleteRangeRequest {
        key: "k".into(),
        range_end: "\0".into(),
        prev_kv: false,
    });
    let put_deleted = Operation::RequestPut(put("k5", 0));
    let cases = [
        (vec![keeps_missing_value], Refusal::KEY_NOT_FOUND),
        (vec![read_at(2)], Refusal::COMPACTED),
        (vec![read_at(-1)], Refusal::COMPACTED),
        (vec![delete_from_k, put_deleted], Refusal::DUPLICATE_KEY),
    ];
    for (mut operations, expected) in cases {
        operations.insert(0, Operation::RequestPut(put("a", 0)));
        assert_refused(&node, write(txn(operations)), expected).await;
    }
    assert_eq!(call(&node, put_one("a")).await.unwrap().revision, 4);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_write_is_refused_if_the_policy_has_changed_since_its_check() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let checked_by = |version| Request {
        policy: Some(version),
        ..put_one("a").into()
    };
    plant(&node, "$policy", b"policy", vec![1]).await;
    assert_refused(&node, checked_by(0), Refusal::OLD_POLICY).await;

    let snapshot = node.engine().read();
    let version = snapshot.get("$policy", b"policy").unwrap().unwrap().version;
    drop(snapshot);
    let called = node.call::<EtcdLayer>(&checked_by(version.0)).await;
    assert_eq!(called.unwrap().response.revision, 2);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn the_alarms_are_limited() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let alarm = |action: AlarmAction, member_id| {
        Command::Alarm(AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        })
    };
    let raise = |member_id| alarm(AlarmAction::Activate, member_id);
    let raised = (0..64).map(|member_id| call(&node, raise(member_id)));
    futures::future::try_join_all(raised).await.unwrap();
    assert_refused(&node, raise(64), Refusal::TOO_MANY_REQUESTS).await;
    call(&node, raise(0)).await.unwrap();

    call(&node, alarm(AlarmAction::Deactivate, 0))
        .await
        .unwrap();
    assert_eq!(call(&node, raise(64)).await.unwrap().alarms.len(), 1);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn an_import_continues_after_unusable_steps_and_hides_its_leases_until_its_end() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let leases = vec![Lease {
        id: 7,
        ttl_seconds: 600,
    }];
    for step in [
        Step::Begin(Default::default()),
        Step::Leases(Leases { leases }),
    ] {
        call(&node, import(step)).await.unwrap();
    }
    assert_refused(&node, Command::Renew(7), Refusal::IMPORTING).await;

    let empty = Command::Import(ImportStep { id: 1, step: None });
    let error = refusal_of(&node, empty).await;
    assert_eq!(error.message, "the step of the import is empty");
    let too_long = "k".repeat(2033);
    for (key, revision) in [("", 2), (&too_long, 2), ("k", 0), ("k", MAX_REVISION)] {
        let error = refusal_of(&node, imported_key(key, revision)).await;
        let what = format!("a key of {} bytes at revision {revision}", key.len());
        assert!(error.message.starts_with(&what), "{error}");
    }

    call(&node, imported_key(&too_long[1..], 2)).await.unwrap();
    let finish = Step::Finish(Finish {
        keep_revision: true,
        ..Finish::default()
    });
    assert_eq!(call(&node, import(finish)).await.unwrap().revision, 2);
    let renewed = call(&node, Command::Renew(7)).await.unwrap();
    assert_eq!(renewed.lease.unwrap().ttl, 600);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_restored_store_jumps_before_its_first_write_and_warns_of_a_clock_that_is_behind() {
    let temp = tempfile::tempdir().unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let logger = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
    let _logging = tracing::subscriber::set_default(logger.finish());
    let node = start_with(&temp, layer()).await;
    let restored = State {
        format: 1,
        timeline: node.engine().timeline().0 + 1,
        revision: MAX_REVISION,
        ..State::default()
    };

    // The runtime has one thread, so the write is queued before the leader's own jump.
    let ((), early) = futures::join!(
        plant(&node, STATE, b"state", restored.encode_to_vec()),
        call(&node, put_one("a")),
    );
    assert_eq!(early.unwrap_err(), Refusal::DELETING);
    let jumped = call(&node, Command::Continue(())).await.unwrap().revision;
    assert!(jumped >= MAX_REVISION + 1_000_000_000);
    assert_eq!(
        call(&node, put_one("a")).await.unwrap().revision,
        jumped + 1
    );
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(logged.contains("correct the clock"), "{logged}");
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn an_unreadable_change_does_not_prevent_a_compaction_or_count_as_swept() {
    let temp = tempfile::tempdir().unwrap();
    let counts = Arc::<LeaderCounts>::default();
    let node = start_with(&temp, layer().with_counts(counts.clone())).await;
    for key in ["a", "b"] {
        call(&node, put_one(key)).await.unwrap();
    }
    plant(&node, LOG, &[0], Vec::new()).await;
    call(&node, Command::Compact(3)).await.unwrap();
    assert_eq!(State::read(&node.engine().read()).unwrap().oldest(), 3);
    assert_eq!(counts.compaction_millis.read().count(), 0);
    node.shutdown(false).await.unwrap();
}

#[test]
fn a_node_does_not_start_on_the_format_of_a_later_version() {
    let temp = tempfile::tempdir().unwrap();
    let database = Database::open(temp.path()).unwrap();
    layer().recover(&database.read()).unwrap();
    let state = State {
        format: 99,
        ..State::default()
    };
    let filled = database.write(|txn| {
        txn.create_tree(STATE)?;
        txn.put(STATE, b"state", &state.encode_to_vec())?;
        Ok(())
    });
    filled.unwrap();
    let why = layer().recover(&database.read()).unwrap_err().to_string();
    assert!(
        why.contains("format 99; was it written by a later"),
        "{why}"
    );
}
