//! A status call that waits for an election.

use std::time::Instant;

use calamus_harness::Cluster;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{StatusRequest, TransferRequest};
use calamus_proto::{AFTER_TERM_METADATA, AFTER_TERM_WAIT};
use tonic::Code;

use super::{channel, plan, with_metadata};
use crate::clocks;
use crate::common::FOLLOWING;

/// The first node leads, and its clock can be stopped. An answer that comes meanwhile has not waited
/// for [`AFTER_TERM_WAIT`].
async fn form_with_a_clock(nodes: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(plan(nodes, flags)).unwrap();
    let environment = clocks::environment(cluster.home());
    let leader = cluster.node_mut(0);
    leader.environment = environment
        .map(|(name, value)| (name.to_owned(), value))
        .into();
    leader.flags.push("--election-timeout-ms=3000".to_owned());
    for follower in 1..nodes {
        cluster.node_mut(follower).flags.push(FOLLOWING.to_owned());
    }
    cluster.form().await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_status_waits_only_while_no_later_term_has_a_leader() {
    let cluster = form_with_a_clock(1, &[]).await;
    let mut node = ClusterClient::new(channel(&cluster, 0));
    let mut ask = async |after: &str| {
        let request = with_metadata(StatusRequest::default(), &[(AFTER_TERM_METADATA, after)]);
        let began = Instant::now();
        let status = node.status(request).await?.into_inner();
        let has_waited = began.elapsed() >= AFTER_TERM_WAIT;
        Ok::<_, tonic::Status>((status.node.unwrap().term, has_waited))
    };

    let (term, _) = ask("0").await.unwrap();
    assert_eq!(ask(&term.to_string()).await.unwrap(), (term, true));

    let earlier = (term - 1).to_string();
    let at_once = clocks::stop_during(cluster.home(), ask(&earlier)).await;
    assert_eq!(at_once.unwrap().0, term);

    for bad in ["", "-1", "seven", "18446744073709551616"] {
        let error = ask(bad).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument, "{bad}");
        assert!(error.message().contains(AFTER_TERM_METADATA), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_election_ends_the_wait_which_leaves_other_calls_their_places() {
    const CALLS: usize = 8;
    let cluster = form_with_a_clock(3, &["--client-calls", &CALLS.to_string()]).await;
    let mut node = ClusterClient::new(channel(&cluster, 0));
    let status = node.status(StatusRequest::default()).await.unwrap();
    let term = status.into_inner().node.unwrap().term;

    let waiting = [(); CALLS].map(|()| {
        let mut node = node.clone();
        let metadata = [(AFTER_TERM_METADATA, &*term.to_string())];
        let request = with_metadata(StatusRequest::default(), &metadata);
        async move { node.status(request).await.unwrap().into_inner() }
    });
    let calls = futures::future::join(
        futures::future::join_all(waiting),
        node.transfer(TransferRequest::default()),
    );
    let (statuses, transferred) = clocks::stop_during(cluster.home(), calls).await;
    transferred.unwrap();
    for status in statuses {
        assert!(status.node.unwrap().term > term);
    }
}
