//! When a lease of etcd's API ends.

use std::time::{Duration, Instant};

use calamus_kernel::simulated;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, request_op,
};
use calamus_proto::v1::TransferRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use futures::stream;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use super::{LIMIT, channel_to, close, kill, leader, peers_of, restart, start};

const TTL: Duration = Duration::from_secs(3);
const TTL_SECONDS: i64 = TTL.as_secs().cast_signed();

async fn next<T>(stream: &mut Streaming<T>) -> T {
    let message = timeout(LIMIT, stream.message())
        .await
        .expect("a message in time");
    message.unwrap().expect("a message")
}

async fn grant(node: &Channel) -> i64 {
    let request = LeaseGrantRequest {
        ttl: TTL_SECONDS,
        id: 0,
    };
    let granted = LeaseClient::new(node.clone()).lease_grant(request).await;
    granted.unwrap().into_inner().id
}

/// Panics if the lease has ended.
async fn renew(node: &Channel, id: i64) {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]);
    let renewed = LeaseClient::new(node.clone())
        .lease_keep_alive(requests)
        .await;
    assert_eq!(next(renewed.unwrap().get_mut()).await.ttl, TTL_SECONDS);
}

#[simulated]
#[ignore = "long"]
async fn a_renewed_lease_outlives_its_leader_and_then_ends_in_one_revision() {
    start("").await;
    let leader = leader().await;
    let follower = channel_to(peers_of(leader)[0]);
    let id = grant(&follower).await;
    let put = |key: &'static str| RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key: key.into(),
            lease: id,
            ..PutRequest::default()
        })),
    };
    let puts = TxnRequest {
        success: vec![put("a"), put("b")],
        ..TxnRequest::default()
    };
    KvClient::new(follower.clone()).txn(puts).await.unwrap();
    let create = WatchCreateRequest {
        key: "a".into(),
        range_end: "c".into(),
        ..WatchCreateRequest::default()
    };
    let requests = stream::iter([WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }]);
    let watch = WatchClient::new(follower.clone()).watch(requests).await;
    let mut watch = watch.unwrap().into_inner();
    assert!(next(&mut watch).await.created);

    kill(leader);
    let sent = Instant::now();
    renew(&follower, id).await;
    let events = next(&mut watch).await.events;
    let lived = sent.elapsed();
    assert!(lived >= TTL, "it ended {lived:?} after its renewal");
    let revisions: Vec<_> = events
        .into_iter()
        .map(|event| event.kv.unwrap().mod_revision)
        .collect();
    assert_eq!(revisions, [3, 3]);
    restart(leader).await;
    close().await;
}

#[simulated]
#[ignore = "long"]
async fn a_renewed_lease_stays_while_leaders_change() {
    start("").await;
    let node = channel_to(leader().await);
    let id = grant(&node).await;
    for _ in 0..6 {
        let mut cluster = ClusterClient::new(channel_to(leader().await));
        cluster.transfer(TransferRequest::default()).await.unwrap();
        sleep(TTL / 3).await;
        renew(&node, id).await;
    }
    close().await;
}
