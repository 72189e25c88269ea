//! When the client streams its calls, and what it reports when the stream fails.

use calamus_kernel::simulated;
use calamus_proto::STREAM_SLOTS;
use futures::future::join_all;

use super::txn_stream::{MAX_STREAMS, SERIES_CALLS, SERIES_PAUSE};
use crate::scripted_test::{Answer, Fake, cluster, refuse};
use crate::{Client, Options, Outcome, Txn};

async fn node_and_client(has_streams: bool) -> (Fake, Client) {
    let node = cluster(1).remove(0);
    node.script.lock().unwrap().streamed = has_streams.then(Vec::new);
    let client = Client::connect([&node.address], Options::default())
        .await
        .unwrap();
    (node, client)
}

fn messages(node: &Fake) -> Vec<usize> {
    node.script.lock().unwrap().streamed.clone().unwrap()
}

#[simulated]
async fn concurrent_calls_share_a_message_and_get_their_own_answers() {
    let (node, client) = node_and_client(true).await;
    client.put("t", "k", "v").await.unwrap();
    assert!(messages(&node).is_empty(), "a lone call opens no stream");
    let gets = async || {
        let entries = join_all((0..20).map(|key| client.get("t", vec![key]))).await;
        let entries: Vec<_> = entries
            .into_iter()
            .map(|entry| entry.unwrap().unwrap())
            .collect();
        assert!(entries.iter().map(|entry| entry.key[0]).eq(0..20));
        entries
    };
    gets().await;
    assert!(
        messages(&node).is_empty(),
        "no call waits for the stream to open"
    );
    for _ in 0..1000 {
        let entries = gets().await;
        if !messages(&node).is_empty() {
            assert!(
                entries.iter().all(|entry| entry.value.is_unique()),
                "a value keeps the stream's buffer"
            );
            break;
        }
    }
    client.without_streams().put("t", "k", "v").await.unwrap();
    assert_eq!(messages(&node), [20]);
}

#[simulated]
async fn only_a_long_series_of_lone_calls_opens_a_stream() {
    let (node, client) = node_and_client(true).await;
    for calls in [SERIES_CALLS, SERIES_CALLS, 2 * SERIES_CALLS] {
        assert!(messages(&node).is_empty());
        tokio::time::sleep(SERIES_PAUSE).await;
        for _ in 0..calls {
            client.put("t", "k", "v").await.unwrap();
        }
    }
    assert!(messages(&node).len() > SERIES_CALLS / 2);
    assert_eq!(node.txns(), 4 * SERIES_CALLS);
}

#[simulated]
async fn a_node_whose_stream_was_cut_gets_single_calls() {
    let (node, client) = node_and_client(true).await;
    node.answer([refuse(false, "cut", "", true)]);
    let done = client
        .streaming()
        .txn(Txn::new().put("t", "k", "v").idempotent())
        .await
        .unwrap();
    assert_eq!((done.attempts, messages(&node)), (2, vec![1]));
}

#[simulated]
async fn a_node_without_streams_gets_each_call_once() {
    let (node, client) = node_and_client(false).await;
    let client = client.streaming();
    let done = join_all((0..20).map(|_| client.put("t", "k", "v"))).await;
    assert!(done.into_iter().all(|done| done.unwrap().attempts == 1));
    assert_eq!(node.txns(), 20);
}

#[simulated]
async fn calls_beyond_the_slots_take_further_streams_and_then_go_alone() {
    let (node, client) = node_and_client(true).await;
    let client = client.streaming();
    let reading = || Box::pin(client.txn(Txn::new().put("t", "k", "v").get("t", "k")));
    let mut stuck = Vec::new();
    for full_streams in 1..=MAX_STREAMS {
        node.answer([Answer::Hang]);
        let mut calls = join_all((0..STREAM_SLOTS / 16).map(|_| reading()));
        while node.script.lock().unwrap().answers.len() == 1 {
            assert!(futures::poll!(&mut calls).is_pending());
            tokio::task::yield_now().await;
        }
        stuck.push(calls);

        let before = messages(&node).len();
        assert_eq!(reading().await.unwrap().attempts, 1);
        let was_streamed = messages(&node).len() > before;
        assert_eq!(was_streamed, full_streams < MAX_STREAMS);
    }
}

#[simulated]
async fn sent_calls_are_unknown_and_not_repeated_however_the_stream_ends() {
    for end in [Answer::Die, refuse(false, "stopping", "", true)] {
        let (node, client) = node_and_client(true).await;
        let client = client.streaming();
        node.answer([Answer::Ok, end]);
        let results = join_all((0..5).map(|_| client.put("t", "k", "v"))).await;
        assert!(
            results
                .iter()
                .all(|result| Outcome::of(result) == Outcome::Unknown),
            "{results:?}"
        );
        assert_eq!((messages(&node), node.txns()), (vec![5], 2));
    }
}
