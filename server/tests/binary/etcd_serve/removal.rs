//! What a member does after its removal.

use calamus_etcd::Refusal;
use calamus_harness::Wait;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::{MemberRemoveRequest, RangeRequest};
use calamus_proto::v1;
use futures::{StreamExt, stream};
use rustix::process::Signal;
use tonic::{Code, Streaming};

use super::force::start_learner;
use super::members::promote;
use super::{Bed, Identity, voters};
use crate::common::{LIMIT, Node, Process, channel, run_ok};
use crate::etcd::{next, watch_request};

#[track_caller]
pub fn assert_exits_as_removed(mut process: Process) {
    assert!(process.wait().success());
    assert!(process.read_log().contains("permanently removed"));
}

async fn remove(through: &Identity, id: u64) {
    let mut cluster = through.cluster();
    let wait = Wait::until("the member is removed");
    while let Err(status) = cluster.member_remove(MemberRemoveRequest { id }).await {
        assert!(Refusal::UNHEALTHY.is(&status), "{status}");
        wait.pause().await.unwrap();
    }
}

async fn error_of<T>(mut stream: Streaming<T>) -> Code {
    let error = async {
        loop {
            if let Err(status) = stream.next().await.expect("it ends with an error") {
                return status.code();
            }
        }
    };
    tokio::time::timeout(LIMIT, error).await.unwrap()
}

#[tokio::test]
#[ignore = "long"]
async fn a_removed_leader_exits_and_does_so_at_each_start() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let leader = bed.start(&a, &["--strict-reconfig-check=false"]);
    let leader_id = voters(a.channel(), 1).await[0];
    let (_second, id) = start_learner(&bed, &a, &b).await;
    promote(a.channel(), id).await;

    remove(&a, leader_id).await;
    assert_exits_as_removed(leader);
    assert_exits_as_removed(bed.spawn(&a, &[]));
    assert_eq!(voters(b.channel(), 1).await, [id]);
}

#[tokio::test]
#[ignore = "long"]
async fn a_member_that_was_frozen_during_its_removal_exits() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    let (learner, id) = start_learner(&bed, &a, &b).await;
    learner.signal(Signal::STOP);
    remove(&a, id).await;
    learner.signal(Signal::CONT);
    assert_exits_as_removed(learner);
    assert_exits_as_removed(bed.spawn(&b, &[]));
}

#[tokio::test]
#[ignore = "long"]
async fn a_removed_node_that_keeps_running_ends_the_streams_of_both_apis() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    a.put("k").await;
    let flags = format!(
        "--name b --listen {} --join {} --as learner --etcd",
        b.peer, a.peer
    );
    let flags: Vec<&str> = flags.split(' ').collect();
    let _second = Node::start(&bed.path("b"), &flags);

    let requests = stream::iter([watch_request("k", "", 0)]).chain(stream::pending());
    let watched = WatchClient::new(channel(&b.peer)).watch(requests).await;
    let mut etcd_watch = watched.unwrap().into_inner();
    assert!(next(&mut etcd_watch).await.created);
    let request = v1::WatchRequest {
        tree: calamus_etcd::KEYS.into(),
        start: Some(v1::watch_request::Start::Now(v1::WatchNow {})),
        ..v1::WatchRequest::default()
    };
    let mut watches = v1::watch_client::WatchClient::new(channel(&b.peer));
    let own_watch = watches.watch(request).await.unwrap().into_inner();

    run_ok(&["cluster", "remove", "b", "--endpoints", &a.peer]);
    assert_eq!(error_of(etcd_watch).await, Code::Unavailable);
    assert_eq!(error_of(own_watch).await, Code::Unavailable);
    let local_read = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    let answer = KvClient::new(channel(&b.peer)).range(local_read).await;
    assert!(Refusal::STOPPED.is(&answer.unwrap_err()));
}
