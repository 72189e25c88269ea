//! Clients live through failovers and restarts.

pub mod connections;
mod elections;
mod held_status;
mod restarts;
mod sign_ins;

use calamus_harness::{Cluster, LIMIT, Plan, Wait};
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::{WatchRequest, WatchResponse};
use calamus_proto::v1::Consistency;
use futures::StreamExt;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use crate::common::form;
use crate::etcd::{next, watch_request};

/// The metadata of etcd's Go client, and of another client, for a call that requires a leader.
const GO_CLIENT: &[(&str, &str)] = &[("hasleader", "true"), ("client-api-version", "3.6")];
const OTHER_CLIENT: &[(&str, &str)] = &[("hasleader", "true")];

/// Nodes that serve etcd's API.
fn plan(nodes: usize, flags: &[&str]) -> Plan {
    crate::common::plan(nodes, &[flags, &["--etcd"]].concat())
}

/// A connection of its own.
fn channel(cluster: &Cluster, node: usize) -> Channel {
    crate::common::channel(cluster.nodes()[node].address())
}

fn with_metadata<T>(message: T, metadata: &[(&'static str, &str)]) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    request
}

/// A stream of requests that stays open after its first.
fn open_after<T>(first: T) -> impl futures::Stream<Item = T> {
    futures::stream::iter([first]).chain(futures::stream::pending())
}

async fn open_watch(
    channel: Channel,
    metadata: &[(&'static str, &str)],
) -> Result<Streaming<WatchResponse>, Status> {
    let create: WatchRequest = watch_request("k", "", 0);
    Ok(WatchClient::new(channel)
        .watch(with_metadata(open_after(create), metadata))
        .await?
        .into_inner())
}

/// Watches the key `k`.
async fn watch(channel: Channel, metadata: &[(&'static str, &str)]) -> Streaming<WatchResponse> {
    let mut stream = open_watch(channel, metadata).await.unwrap();
    let created = next(&mut stream).await;
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

/// The error that ends a stream. No message may come before it.
async fn end_of<T: std::fmt::Debug>(stream: &mut Streaming<T>) -> Status {
    tokio::time::timeout(LIMIT, stream.message())
        .await
        .expect("the stream ends")
        .unwrap_err()
}

/// Waits until a follower has heard no leader for `micros`, or has another leader than `old`. The
/// caller has just silenced that leader.
async fn misses_its_leader(cluster: &Cluster, follower: usize, old: usize, micros: u64) {
    let mut kv = calamus_proto::v1::kv_client::KvClient::new(channel(cluster, follower));
    let request = calamus_proto::v1::ListTreesRequest {
        consistency: Consistency::Local.into(),
        ..Default::default()
    };
    let silenced = std::time::Instant::now();
    let wait = Wait::until("the follower misses its leader");
    loop {
        let point = kv
            .list_trees(request)
            .await
            .unwrap()
            .into_inner()
            .read_point
            .unwrap();
        let status = cluster.nodes()[follower].status().await;
        // The age can exceed the silence: it is infinite until a heartbeat finds the node up to date.
        let silence = silenced.elapsed().as_micros().min(point.age_micros.into());
        if silence > micros.into()
            || status.is_some_and(|status| status.leader != cluster.name(old))
        {
            return;
        }
        wait.pause().await.unwrap();
    }
}
