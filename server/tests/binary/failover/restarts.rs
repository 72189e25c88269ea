//! A node stops in order, or has just started.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use calamus_client::{Options, Txn};
use calamus_harness::{Cluster, Wait};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseGrantRequest, PutRequest, PutResponse, RangeRequest};
use calamus_proto::etcd::v3lockpb::LockRequest;
use calamus_proto::etcd::v3lockpb::lock_client::LockClient;
use calamus_proto::v1::DisableAccess;
use calamus_proto::v1::change_access_request::Change;
use futures::channel::mpsc;
use rustix::process::Signal;
use tonic::Code;
use tonic_prost::ProstCodec;

use super::{GO_CLIENT, channel, end_of, form, open_watch, plan, watch, with_metadata};
use crate::common::patient;
use crate::etcd::put_request;

/// Elections are slow, so that a busy machine causes none.
const STEADY: &[&str] = &["--election-timeout-ms", "1500"];

#[tokio::test]
#[ignore = "long"]
async fn a_stopping_node_ends_the_streams_and_still_finishes_a_call() {
    let mut cluster = form(plan(3, STEADY)).await;
    let leader = cluster.leader().await.unwrap();
    for node in [cluster.others(leader)[0], leader] {
        let to_node = channel(&cluster, node);
        // The node has this call before the watch, but gets its message only after the watch has
        // ended.
        let (send, message) = mpsc::unbounded::<PutRequest>();
        let mut grpc = tonic::client::Grpc::new(to_node.clone());
        grpc.ready().await.unwrap();
        let path = "/etcdserverpb.KV/Put".parse().unwrap();
        let put = grpc.client_streaming(
            tonic::Request::new(message),
            path,
            ProstCodec::<_, PutResponse>::default(),
        );
        let stop = async {
            let mut events = watch(to_node, &[]).await;
            cluster.nodes()[node].signal(Signal::TERM).unwrap();
            assert_eq!(end_of(&mut events).await.code(), Code::Unavailable);
            send.unbounded_send(put_request("k", "v")).unwrap();
            drop(send);
        };
        let (put, ()) = tokio::join!(biased; put, stop);
        put.unwrap();
        // This only waits for the exit: a second SIGTERM would cut the shutdown short.
        cluster.terminate(node, Signal::CONT).await.unwrap();
        cluster.restart(node).unwrap();
        cluster.redundant().await.unwrap();
    }
}

#[tokio::test]
async fn the_go_client_is_told_to_repeat_its_wait_for_a_lock() {
    let mut cluster = form(plan(1, &[])).await;
    let to_node = channel(&cluster, 0);
    let lock = async |id| {
        LeaseClient::new(to_node.clone())
            .lease_grant(LeaseGrantRequest { ttl: 600, id })
            .await
            .unwrap();
        let request = with_metadata(
            LockRequest {
                name: "lock".into(),
                lease: id,
            },
            GO_CLIENT,
        );
        LockClient::new(to_node.clone()).lock(request).await
    };
    lock(1).await.unwrap();
    let stop = async {
        let wait = Wait::until("the second contender is in the queue");
        let place = RangeRequest {
            key: "lock/2".into(),
            ..RangeRequest::default()
        };
        while KvClient::new(to_node.clone())
            .range(place.clone())
            .await
            .unwrap()
            .get_ref()
            .count
            == 0
        {
            wait.pause().await.unwrap();
        }
        cluster.terminate(0, Signal::TERM).await.unwrap();
    };
    let (waited, ()) = tokio::join!(lock(2), stop);
    assert_eq!(
        waited.unwrap_err().message(),
        "there is no connection available"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn no_write_of_either_api_fails_when_the_leader_stops() {
    let mut cluster = form(plan(3, STEADY)).await;
    let leader = cluster.leader().await.unwrap();
    let own = cluster.client(patient()).await.unwrap();
    let to_follower = channel(&cluster, cluster.others(leader)[0]);
    let written = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let write = async |writer: usize| {
        while !is_over.load(Ordering::Relaxed) {
            match writer % 3 {
                0 => drop(own.txn(Txn::new().add("t", "n", 1)).await.unwrap()),
                1 => drop(
                    own.without_streams()
                        .txn(Txn::new().add("t", "n", 1))
                        .await
                        .unwrap(),
                ),
                _ => drop(
                    KvClient::new(to_follower.clone())
                        .put(put_request("k", "v"))
                        .await
                        .unwrap(),
                ),
            }
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let more_writes = async || {
        let wait = Wait::until("the writes go on");
        let enough = written.load(Ordering::Relaxed) + 50;
        while written.load(Ordering::Relaxed) < enough {
            wait.pause().await.unwrap();
        }
    };
    let stop = async {
        more_writes().await;
        cluster.terminate(leader, Signal::TERM).await.unwrap();
        more_writes().await;
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(futures::future::join_all((0..9).map(write)), stop);
}

/// As with Kubernetes, the clients have certificates and there are no users.
#[tokio::test]
#[ignore = "long"]
async fn a_node_that_has_not_caught_up_cancels_no_watcher() {
    let mut cluster = Cluster::new(plan(2, STEADY)).unwrap();
    cluster.secure().unwrap();
    cluster.form().await.unwrap();
    let admin = cluster.client(Options::default()).await.unwrap();
    admin
        .cluster()
        .change_access(Change::Disable(DisableAccess {}))
        .await
        .unwrap();
    cluster.shut_down().await.unwrap();
    cluster.restart(0).unwrap();

    let wait = Wait::until("the node answers without a quorum");
    loop {
        let refusal = match open_watch(cluster.nodes()[0].channel(), &[]).await {
            Ok(mut stream) => end_of(&mut stream).await,
            Err(status) => status,
        };
        if refusal.message().contains("has not caught up") {
            assert_eq!(refusal.code(), Code::Unavailable);
            break;
        }
        wait.pause().await.unwrap();
    }
    cluster.restart(1).unwrap();
    cluster.redundant().await.unwrap();
    watch(cluster.nodes()[0].channel(), &[]).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_watch_beyond_the_limit_of_streams_is_told_to_try_again() {
    let cluster = form(plan(1, &["--client-streams", "1"])).await;
    let _first = watch(channel(&cluster, 0), GO_CLIENT).await;
    let refusal = open_watch(channel(&cluster, 0), GO_CLIENT)
        .await
        .unwrap_err();
    assert!(
        refusal.code() == Code::Unavailable && refusal.message().contains("--client-streams"),
        "{refusal}"
    );
}
