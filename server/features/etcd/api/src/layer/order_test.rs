//! Requests that arrive between the steps of another. No client can time them, so these tests call
//! the layer.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{ClusterId, DatabaseId, RaftId};
use calamus_disk::{Disk, RealDisk};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{ImportStep, Version, Versions};
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_replication::layer::{Layer, Layers};
use calamus_replication::{Node, NodeConfig};

use super::{Command, EtcdLayer, Reply, Revoke};
use crate::error::Refusal;

pub(crate) fn layer() -> EtcdLayer {
    EtcdLayer::new(None, ("$policy", b"policy"))
}

async fn start(temp: &tempfile::TempDir) -> Node {
    start_with(temp, layer()).await
}

pub(crate) async fn start_with(temp: &tempfile::TempDir, layer: EtcdLayer) -> Node {
    start_on(Arc::new(RealDisk::new()), None, temp, layer).await
}

pub(crate) async fn start_on(
    disk: Arc<dyn Disk>,
    page_cache_bytes: Option<usize>,
    temp: &tempfile::TempDir,
    layer: EtcdLayer,
) -> Node {
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 8 << 20;
    options.page_cache_bytes = page_cache_bytes;
    start_engine(disk, options, temp, layer).await
}

pub(super) async fn start_engine(
    disk: Arc<dyn Disk>,
    mut options: EngineOptions,
    temp: &tempfile::TempDir,
    layer: impl Layer,
) -> Node {
    let address = || "127.0.0.1:1".to_owned();
    let cluster_id = ClusterId(1);
    let raft_id = RaftId(1);
    let name = "n1".to_owned();
    let identity = NodeIdentity {
        cluster_id,
        raft_id,
        name,
        listen: address(),
        advertise: address(),
    };
    options.space.reserve_bytes = 4 << 20;
    let engine = Engine::create(
        disk,
        &temp.path().join("n1"),
        &identity,
        DatabaseId(1),
        options,
    );
    let layers = Layers::default().with(layer);
    let node = Node::start_with_layers(engine.unwrap(), NodeConfig::default(), layers)
        .await
        .unwrap();
    node.bootstrap().await.unwrap();
    node.wait_ready(Duration::from_secs(60)).await.unwrap();
    node
}

/// Does what `calamus cluster upgrade` does. A node of these tests begins at version 3.
pub(crate) async fn upgrade(node: &Node) {
    for txn in calamus_replication::version::raising() {
        node.system_txn(txn).await.unwrap();
    }
}

pub(super) async fn call(node: &Node, command: Command) -> Result<Reply, Refusal> {
    let called = node.call::<EtcdLayer>(&command.into()).await;
    called
        .map(|called| called.response)
        .map_err(|error| Refusal::within(&error).unwrap_or_else(|| panic!("{error}")))
}

fn put(key: &str, lease: i64) -> RequestOp {
    let put = PutRequest {
        key: key.to_owned().into(),
        lease,
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(Operation::RequestPut(put)),
    }
}

pub(crate) fn write(operation: Operation) -> Command {
    Command::Write(RequestOp {
        request: Some(operation),
    })
}

#[tokio::test]
async fn only_a_compaction_passes_a_deferred_delete() {
    let temp = tempfile::tempdir().unwrap();
    let node = start(&temp).await;
    let success = (0..2000)
        .map(|number| put(&format!("k{number}"), 0))
        .collect();
    call(
        &node,
        write(Operation::RequestTxn(TxnRequest {
            success,
            ..TxnRequest::default()
        })),
    )
    .await
    .unwrap();

    // The runtime has one thread, so all three are queued before the leader runs the first.
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    let (deleted, put, compacted) = futures::join!(
        call(&node, write(Operation::RequestDeleteRange(delete))),
        call(&node, Command::Write(put("other", 0))),
        call(&node, Command::Compact(2)),
    );
    assert!(deleted.unwrap().is_deferred);
    assert_eq!(put.unwrap_err(), Refusal::DELETING);
    assert_eq!(compacted.unwrap().revision, 2);
    while call(&node, Command::Continue(())).await.unwrap().revision < 3 {}
    assert_eq!(
        call(&node, Command::Compact(2)).await.unwrap_err(),
        Refusal::COMPACTED
    );
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_revocation_deletes_no_key_that_was_attached_after_the_check_of_rights() {
    let temp = tempfile::tempdir().unwrap();
    let node = start(&temp).await;
    call(&node, Command::Grant(LeaseGrantRequest { id: 7, ttl: 600 }))
        .await
        .unwrap();
    let revoke = |checked: &[&'static str]| {
        let checked: Vec<_> = checked.iter().map(|key| (*key).into()).collect();
        call(
            &node,
            Command::Revoke(Revoke {
                id: 7,
                keys: Some(Revoke::hash(&checked)),
            }),
        )
    };
    for key in ["a", "b"] {
        call(&node, Command::Write(put(key, 7))).await.unwrap();
    }
    for checked in [&["a"][..], &["a", "c"], &["ab"], &[]] {
        assert_eq!(
            revoke(checked).await.unwrap_err(),
            Refusal::LEASE_CHANGED,
            "{checked:?}"
        );
    }
    assert_eq!(revoke(&["a", "b"]).await.unwrap().revision, 4);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn the_parts_of_a_delete_fit_a_small_record() {
    const KEYS: i64 = 40;
    let temp = tempfile::tempdir().unwrap();
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 256 << 10;
    let node = start_engine(Arc::new(RealDisk::new()), options, &temp, layer()).await;
    for number in 0..KEYS {
        let put = crate::rig::put(&[format!("k{number}")], 20_000);
        call(&node, put).await.unwrap();
    }

    let deleted = call(&node, crate::rig::delete_prefix("k")).await.unwrap();
    assert!(deleted.is_deferred);
    assert_eq!(deleted.revision, KEYS + 2);
    while call(&node, Command::Continue(())).await.unwrap().revision < deleted.revision {}
    call(&node, Command::Write(put("other", 0))).await.unwrap();
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn an_import_refuses_a_version_that_the_next_put_would_overflow() {
    let temp = tempfile::tempdir().unwrap();
    let node = start(&temp).await;
    let send = async |step| {
        let step = Some(step);
        let command = Command::Import(ImportStep { id: 1, step });
        node.call::<EtcdLayer>(&command.into()).await
    };
    let with_version = |version| {
        let pair = KeyValue {
            key: "k".into(),
            mod_revision: 2,
            version,
            ..KeyValue::default()
        };
        let mut versions = Versions::default();
        versions.versions.push(Version {
            kv: Some(pair),
            ..Version::default()
        });
        Step::Versions(versions)
    };

    send(Step::Begin(Default::default())).await.unwrap();
    let refused = send(with_version(i64::MAX)).await.map(drop).unwrap_err();
    assert!(refused.message.contains("never counts so far"), "{refused}");
    send(with_version(7)).await.unwrap();
    node.shutdown(false).await.unwrap();
}
