//! A postponed range gives what the leader would have answered.

use calamus_proto::etcd::etcdserverpb::compare::CompareResult;
use calamus_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
};
use calamus_replication::Node;
use calamus_replication::layer::LayerError;

use super::order_test::{call, layer, start_with, write};
use super::{Command, EtcdLayer, Reply, Request};
use crate::error::Refusal;
use crate::front::Snapshot;
use crate::store::{Budget, Tally};

pub(super) fn txn(operations: impl IntoIterator<Item = Operation>) -> Operation {
    let success = operations
        .into_iter()
        .map(|one| RequestOp { request: Some(one) });
    Operation::RequestTxn(TxnRequest {
        success: success.collect(),
        ..TxnRequest::default()
    })
}

fn put(key: &str, value: u32) -> Operation {
    Operation::RequestPut(PutRequest {
        key: key.to_owned().into(),
        value: format!("{value:0100}").into(),
        ..PutRequest::default()
    })
}

fn delete(key: &'static str, end: &'static str) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: true,
    })
}

fn ranges() -> Operation {
    let all = || RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let mut sorted = RangeRequest {
        limit: 600,
        ..all()
    };
    sorted.set_sort_target(SortTarget::Value);
    sorted.set_sort_order(SortOrder::Descend);
    let count = RangeRequest {
        count_only: true,
        ..all()
    };
    let earlier = RangeRequest {
        revision: 3,
        limit: 5,
        ..all()
    };
    txn([sorted, all(), count, earlier].map(Operation::RequestRange))
}

/// Reads between all kinds of writes at revision 4, and then changes the keys again.
async fn run(node: &Node, may_postpone: bool) -> Reply {
    let puts = (0..2000).map(|number| put(&format!("k{number}"), number));
    call(node, write(txn(puts))).await.unwrap();
    call(node, write(put("k0", 1))).await.unwrap();

    let writes = [
        put("k0", 9000),
        delete("k2", "k21"),
        delete("k1", "k2"),
        put("knew", 1),
    ];
    let operations = writes.into_iter().flat_map(|one| [ranges(), one]);
    let mut request = Request::from(write(txn(operations.chain([ranges()]))));
    request.may_postpone = may_postpone;
    let reply = node.call::<EtcdLayer>(&request).await.unwrap().response;
    assert!(reply.is_deferred);
    while call(node, Command::Continue(())).await.unwrap().revision < reply.revision {}

    let later = txn([put("k0", 2), put("k1", 2), delete("k3", "k4")]);
    call(node, write(later)).await.unwrap();
    reply
}

fn complete(node: &Node, reply: &Reply) -> Result<ResponseOp, LayerError> {
    let snapshot = Snapshot::new(node.engine().read())?;
    let mut response = reply.response.clone().unwrap();
    snapshot.view(&Budget::unlimited()).complete(
        &mut response,
        &reply.postponed,
        &snapshot.state,
        usize::MAX,
        &mut Tally::default(),
    )?;
    Ok(response)
}

#[tokio::test]
async fn a_postponed_range_sees_only_the_writes_before_it() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let expected = run(&node, false).await;
    assert!(expected.postponed.is_empty());
    node.shutdown(false).await.unwrap();

    for has_deltas in [false, true] {
        let temp = tempfile::tempdir().unwrap();
        let node = start_with(&temp, layer().with_deltas(has_deltas)).await;
        let mut reply = run(&node, true).await;
        assert_eq!(reply.postponed.len(), 22);
        assert!(complete(&node, &reply).ok() == expected.response);

        reply.postponed.truncate(1);
        call(&node, Command::Compact(4)).await.unwrap();
        assert!(complete(&node, &reply).is_ok());
        let whole = reply.response.replace(ResponseOp::default());
        let why = complete(&node, &reply).unwrap_err().to_string();
        assert!(why.contains("the leader's response lacks a range"), "{why}");
        reply.response = whole;
        call(&node, Command::Compact(5)).await.unwrap();
        assert!(complete(&node, &reply).is_err());
        node.shutdown(false).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long"]
async fn compares_are_never_postponed_and_may_read_250_000_values_of_one_kib() {
    let temp = tempfile::tempdir().unwrap();
    let node = start_with(&temp, layer()).await;
    let puts = (0..250).map(|number| {
        Operation::RequestPut(PutRequest {
            key: format!("k{number}").into(),
            value: vec![0; 1024].into(),
            ..PutRequest::default()
        })
    });
    call(&node, write(txn(puts))).await.unwrap();

    let all_exist = Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: CompareResult::Greater.into(),
        ..Compare::default()
    };
    let compares = |count| {
        write(Operation::RequestTxn(TxnRequest {
            compare: vec![all_exist.clone(); count],
            ..TxnRequest::default()
        }))
    };
    call(&node, compares(1000)).await.unwrap();
    assert_eq!(
        call(&node, compares(1040)).await.err(),
        Some(Refusal::READS_TOO_MUCH)
    );
    node.shutdown(false).await.unwrap();
}
