//! Reads on a node that has lost its peers.

use std::time::{Duration, Instant};

use bytes::Bytes;
use calamus_client::{Client, Options, ReadAs, ReadFrom, Txn};
use calamus_kernel::simulated;
use futures::future::join_all;

use super::{
    LIMIT, TREE, assert_everywhere, close, get_from, leader, peers_of, restart, set_isolated,
    start, until,
};
use crate::load;

/// Isolates the leader from its peers, but not from clients, and commits a new value on the peers.
/// Returns the result of a linearizable read on the old leader, or `None` if it fails.
async fn read_of_a_leader_that_was_cut_off(planted: &str) -> Option<Bytes> {
    start(planted).await;
    let client = load::connect().await;
    let put = |value| {
        client.txn(
            Txn::new()
                .put(TREE, "key", value)
                .idempotent()
                .deadline(LIMIT),
        )
    };
    put("old").await.expect("all are there");
    let leader = leader().await;
    set_isolated(leader, true);
    // Only another leader can commit it.
    put("new").await.expect("two of three reach each other");
    get_from(leader, "key").await.ok()
}

#[simulated]
async fn a_leader_that_reads_without_a_quorum_is_found() {
    assert_eq!(
        read_of_a_leader_that_was_cut_off("read_index_without_quorum").await,
        Some("old".into()),
        "no stale read: the next test proves nothing"
    );
}

#[simulated]
#[ignore = "long"]
async fn a_quorum_check_prevents_stale_reads() {
    assert_eq!(
        read_of_a_leader_that_was_cut_off("").await,
        None,
        "it cannot know what the others have committed"
    );
}

/// A node without a leader keeps serving local reads, and reports how stale they may be.
#[simulated]
#[ignore = "long"]
async fn local_reads_on_an_isolated_node_report_growing_staleness() {
    start("").await;
    let writer = load::connect().await;
    let done = writer.put(TREE, "key", "value").await.expect("committed");
    let alone = peers_of(leader().await)[0];
    let options = Options {
        read_from: ReadFrom::Endpoints,
        ..Options::default()
    };
    let reader = Client::connect([alone.address()], options)
        .await
        .expect("the node responds");
    let age = async || {
        let read = ReadAs::local().at_least(done.seen());
        let got = reader
            .get_with(TREE, "key", read)
            .await
            .expect("a local read needs no peer");
        assert_eq!(got.entry.expect("it was applied").value, "value");
        Duration::from_micros(got.read_point.expect("a read point").age_micros)
    };
    // A heartbeat must have arrived within the maximum election timeout, or the node would start an
    // election.
    until("a recent heartbeat", async || {
        (age().await < Duration::from_secs(1)).then_some(())
    })
    .await;
    let left = Instant::now();
    for peer in peers_of(alone) {
        peer.state().down_until = Duration::MAX;
        peer.state().is_asked_to_stop = true;
        until("the peer stops", async || {
            peer.state().process.is_none().then_some(())
        })
        .await;
    }
    let (grown, found) = until("reads become stale", async || {
        let age = age().await;
        (age > Duration::from_secs(2)).then_some((left.elapsed(), age))
    })
    .await;
    assert!(
        found < grown + Duration::from_secs(2),
        "{found:?} old, {grown:?} after the others began to end"
    );
    join_all(peers_of(alone).into_iter().map(restart)).await;
    until("heartbeats resume", async || {
        (age().await < Duration::from_secs(1)).then_some(())
    })
    .await;
    assert_everywhere("key", "value").await;
    close().await;
}
