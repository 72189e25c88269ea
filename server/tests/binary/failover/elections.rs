//! A leader freezes, a follower is cut off, or the quorum is lost.

use calamus_client::{Client, Options, ReadFrom, WatchEvent, WatchFrom};
use calamus_harness::{LIMIT, Plan, Wait};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use futures::channel::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::{
    GO_CLIENT, OTHER_CLIENT, channel, end_of, form, misses_its_leader, open_after, open_watch,
    plan, watch, with_metadata,
};
use crate::common::patient;
use crate::etcd::{next, put_request};

const NO_LEADER: &str = "etcdserver: no leader";

/// Grants a lease, and renews it once on a stream that stays open.
async fn keep_alive(
    channel: Channel,
    metadata: &[(&'static str, &str)],
) -> Streaming<LeaseKeepAliveResponse> {
    let mut leases = LeaseClient::new(channel);
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 });
    let id = granted.await.unwrap().into_inner().id;
    let requests = with_metadata(open_after(LeaseKeepAliveRequest { id }), metadata);
    let opened = leases.lease_keep_alive(requests).await;
    let mut renewals = opened.unwrap().into_inner();
    assert_eq!(next(&mut renewals).await.ttl, 600);
    renewals
}

#[tokio::test]
#[ignore = "long"]
async fn streams_and_later_writes_outlive_a_frozen_leader() {
    let mut cluster = form(plan(3, &["--election-timeout-ms", "1000"])).await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    let to_follower = channel(&cluster, follower);
    let mut events = watch(to_follower.clone(), OTHER_CLIENT).await;
    let mut leases = LeaseClient::new(to_follower.clone());
    let id = leases
        .lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })
        .await
        .unwrap()
        .into_inner()
        .id;
    let (renew, renewals) = mpsc::unbounded();
    let mut renewed = leases
        .lease_keep_alive(with_metadata(renewals, OTHER_CLIENT))
        .await
        .unwrap()
        .into_inner();

    cluster.nodes()[leader].freeze().await.unwrap();
    renew.unbounded_send(LeaseKeepAliveRequest { id }).unwrap();
    misses_its_leader(&cluster, follower, leader, 700_000).await;
    // The follower does not forward it to the silent leader, where its outcome would be unknown.
    KvClient::new(to_follower)
        .put(with_metadata(put_request("k", "v"), OTHER_CLIENT))
        .await
        .unwrap();
    assert_eq!(next(&mut events).await.events.len(), 1);
    assert_eq!(next(&mut renewed).await.ttl, 600);
}

#[tokio::test]
#[ignore = "long"]
async fn without_a_quorum_the_go_client_is_sent_on_before_it_is_told_so() {
    let mut cluster = form(plan(2, &[])).await;
    let mut of_go_client = watch(channel(&cluster, 0), GO_CLIENT).await;
    let mut of_other_client = watch(channel(&cluster, 0), OTHER_CLIENT).await;
    let mut undemanding = watch(channel(&cluster, 0), &[]).await;
    let mut renewals_of_go_client = keep_alive(channel(&cluster, 0), GO_CLIENT).await;
    let mut renewals_of_other_client = keep_alive(channel(&cluster, 0), OTHER_CLIENT).await;
    cluster.kill(1);

    for dismissal in [
        end_of(&mut of_go_client).await,
        end_of(&mut renewals_of_go_client).await,
    ] {
        assert_eq!(dismissal.code(), Code::Unavailable);
        assert!(
            dismissal.message().contains("try another member"),
            "{dismissal}"
        );
    }
    let wait = Wait::until("a client that keeps coming back is told that there is no leader");
    let to_survivor = channel(&cluster, 0);
    while open_watch(to_survivor.clone(), GO_CLIENT)
        .await
        .unwrap_err()
        .message()
        != NO_LEADER
    {
        wait.pause().await.unwrap();
    }
    assert_eq!(end_of(&mut of_other_client).await.message(), NO_LEADER);
    let end_of_renewals = end_of(&mut renewals_of_other_client).await;
    assert_eq!(end_of_renewals.message(), NO_LEADER);

    cluster.restart(1).unwrap();
    cluster.redundant().await.unwrap();
    KvClient::new(to_survivor.clone())
        .put(put_request("k", "v"))
        .await
        .unwrap();
    assert_eq!(next(&mut undemanding).await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_watch_of_the_rust_client_leaves_a_node_that_is_cut_off() {
    let mut cluster = form(Plan {
        proxied: true,
        ..plan(3, &[])
    })
    .await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    let [first, second] = [follower, leader].map(|node| cluster.nodes()[node].address());
    let options = Options {
        deadline: LIMIT,
        read_from: ReadFrom::Endpoints,
        ..Options::default()
    };
    let client = Client::connect([first, second], options).await.unwrap();
    let writer = cluster.client(patient()).await.unwrap();
    let mut changes = client
        .watch_all(WatchFrom::Now)
        .heartbeat(std::time::Duration::from_millis(200));
    assert!(matches!(
        changes.next_event().await.unwrap(),
        WatchEvent::Began(_)
    ));
    // On a busy machine the client may have chosen another node.
    let serving = cluster
        .nodes()
        .iter()
        .find(|node| Some(node.address()) == changes.node())
        .unwrap();

    cluster.links().isolate(serving.name()).await.unwrap();
    let written = writer
        .txn(calamus_client::Txn::new().put("t", "k", "v").idempotent())
        .await;
    written.unwrap();
    tokio::time::timeout(LIMIT, changes.next())
        .await
        .expect("the watch moves")
        .unwrap();
}
