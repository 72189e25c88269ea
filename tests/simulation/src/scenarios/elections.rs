//! A working leader keeps its place. Each test has a twin, which disables the protection.

use std::time::Duration;

use calamus_kernel::simulated;
use calamus_proto::v1::TransferRequest;
use calamus_proto::v1::cluster_client::ClusterClient;
use futures::TryStreamExt;
use tokio::time::sleep;
use tonic::Code;

use super::{
    TREE, assert_everywhere, channel_to, close, leader, peers_of, set_isolated, start, until,
};
use crate::load::{self, Loads};
use crate::run::catch_up;

/// Longer than a follower waits for its leader.
const OUTAGE: Duration = Duration::from_millis(2500);

/// Cuts a follower off for a while, under load. Returns whether the leader lost its term.
async fn a_cut_costs_the_leader(planted: &str) -> bool {
    start(planted).await;
    let client = load::connect().await;
    let loads = Loads::begin().await;
    let leader = leader().await;
    let term = leader.state().leads;
    let follower = peers_of(leader)[0];

    set_isolated(follower, true);
    client
        .put(TREE, "key", "value")
        .await
        .expect("a quorum is available");
    sleep(OUTAGE).await;
    set_isolated(follower, false);
    catch_up().await;
    assert_everywhere("key", "value").await;

    loads.end(&client).await;
    let is_deposed = leader.state().leads != term;
    close().await;
    is_deposed
}

#[simulated]
#[ignore = "long"]
async fn pre_vote_prevents_unnecessary_elections() {
    assert!(!a_cut_costs_the_leader("").await, "an unnecessary election");
}

#[simulated]
#[ignore = "long"]
async fn a_follower_without_a_pre_vote_deposes_the_leader() {
    assert!(
        a_cut_costs_the_leader("no_pre_vote").await,
        "nothing was lost: the test above proves nothing"
    );
}

/// Requests a transfer to a frozen, lagging node. Returns whether the leader stepped down.
async fn a_transfer_costs_the_leader(planted: &str) -> bool {
    start(planted).await;
    let client = load::connect().await;
    let leader = leader().await;
    let lags = peers_of(leader)[0];
    lags.set_frozen(true);
    let mut written: Vec<String> = (0..300).map(|number| format!("{number:03}")).collect();
    for key in &written {
        let put = client.put(TREE, key.clone(), key.clone()).await;
        put.expect("a quorum is available");
    }

    let term = leader.state().leads.expect("it still leads");
    let request = TransferRequest {
        to: lags.name.clone(),
    };
    let answer = ClusterClient::new(channel_to(leader))
        .transfer(request)
        .await;
    let is_refused = answer.is_err_and(|status| status.code() == Code::FailedPrecondition);
    if is_refused {
        let put = client.put(TREE, "after", "after").await;
        put.expect("the leader still accepts writes");
        written.push("after".to_owned());
        assert_eq!(
            leader.state().leads,
            Some(term),
            "leadership moved, and the transfer was refused"
        );
    } else {
        until("another election", async || {
            (leader.view().status.term > term.0).then_some(())
        })
        .await;
    }

    lags.set_frozen(false);
    let last = written.last().expect("there are keys");
    assert_everywhere(last, last).await;
    let entries = client.tree(TREE).scan(..).await.unwrap();
    let found: Vec<_> = entries
        .map_ok(|entry| entry.value)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(found, written);
    close().await;
    !is_refused
}

#[simulated]
#[ignore = "long"]
async fn leadership_does_not_go_to_a_node_that_lags() {
    assert!(
        !a_transfer_costs_the_leader("").await,
        "the leader was lost for a node that cannot lead"
    );
}

#[simulated]
#[ignore = "long"]
async fn an_unchecked_transfer_deposes_the_leader() {
    assert!(
        a_transfer_costs_the_leader("transfer_blindly").await,
        "nothing was lost: the test above proves nothing"
    );
}
