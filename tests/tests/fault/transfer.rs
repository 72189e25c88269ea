//! Leadership is transferred only to a responsive voter that has caught up. A control test disables
//! that check.

use calamus_proto::v1::TransferRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_tests::acknowledged::{DOCUMENTS, Ledger};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};
use tonic::Code;

use super::setup;

/// Requests a transfer to a frozen, lagging node. Returns whether the leader stepped down.
async fn costs_the_leader(mutants: &str) -> bool {
    let mut cluster = Cluster::start(setup().environment("CALAMUS_MUTANTS", mutants)).await;
    let leader = cluster.leader().await;
    let lags = cluster.others(leader)[0];
    let mut ledger = Ledger::default();
    cluster
        .process(lags)
        .freeze()
        .await
        .expect("the node freezes");
    for number in 0..300 {
        let key = format!("key {number}");
        let value = format!("value {number}");
        let txn_id = cluster
            .put_to(leader, DOCUMENTS, &key, value.clone().into())
            .await
            .expect("a quorum is available");
        ledger.note(key, value.as_bytes(), txn_id);
    }
    let term = cluster.status_now(leader).await.term;
    let mut asked = ClusterClient::connect(format!("http://{}", cluster.address(leader)))
        .await
        .expect("the node listens");
    let answer = asked
        .transfer(TransferRequest {
            to: cluster.name(lags).to_owned(),
        })
        .await;
    let refused = answer.is_err_and(|status| status.code() == Code::FailedPrecondition);
    if refused {
        let key = "after";
        let value = "the transfer";
        let txn_id = cluster
            .put_to(leader, DOCUMENTS, key, value.into())
            .await
            .expect("the leader still accepts writes");
        ledger.note(key.to_owned(), value.as_bytes(), txn_id);
        assert_eq!(
            cluster.status_now(leader).await.term,
            term,
            "leadership moved, and the transfer was refused"
        );
    } else {
        until("another election", LIMIT, async || {
            (cluster.status(leader).await?.term > term).then_some(())
        })
        .await;
    }
    cluster.process(lags).thaw().expect("the process runs");
    cluster.voters().await;
    cluster.close(&ledger).await;
    !refused
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn leadership_does_not_go_to_a_node_that_lags() {
    assert!(
        !costs_the_leader("").await,
        "the leader was lost for a node that cannot lead"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_unchecked_transfer_deposes_the_leader() {
    assert!(
        costs_the_leader("transfer_blindly").await,
        "nothing was lost: the test above proves nothing"
    );
}
