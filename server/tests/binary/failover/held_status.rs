//! A status call that waits for an election.

use std::time::Instant;

use calamus_harness::Wait;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{StatusRequest, TransferRequest};
use calamus_proto::{AFTER_TERM_METADATA, AFTER_TERM_WAIT};
use tonic::Code;

use super::{channel, form, plan, with_metadata};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_status_waits_only_while_no_later_term_has_a_leader() {
    let cluster = form(plan(1, &[])).await;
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

    // A busy machine can delay any one answer.
    let wait = Wait::until("the question for an earlier term is answered at once");
    while ask(&(term - 1).to_string()).await.unwrap() != (term, false) {
        wait.pause().await.unwrap();
    }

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
    let mut cluster = form(plan(3, &["--client-calls", &CALLS.to_string()])).await;
    let wait = Wait::until("a transfer passes the waiting calls, and ends them early");
    loop {
        let leader = cluster.leader().await.unwrap();
        let mut node = ClusterClient::new(channel(&cluster, leader));
        let status = node.status(StatusRequest::default()).await.unwrap();
        let term = status.into_inner().node.unwrap().term;

        let waiting = [(); CALLS].map(|()| {
            let mut node = node.clone();
            let metadata = [(AFTER_TERM_METADATA, &*term.to_string())];
            let request = with_metadata(StatusRequest::default(), &metadata);
            async move { node.status(request).await.unwrap().into_inner() }
        });
        let began = Instant::now();
        let (statuses, transferred) = futures::join!(
            futures::future::join_all(waiting),
            node.transfer(TransferRequest::default())
        );
        if transferred.is_ok() && began.elapsed() < AFTER_TERM_WAIT {
            for status in statuses {
                assert!(status.node.unwrap().term > term);
            }
            return;
        }
        wait.pause().await.unwrap();
    }
}
