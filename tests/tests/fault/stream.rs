//! `Kv.TxnStream`: its limits, clients that misbehave, and streams that break with calls in flight.

use std::collections::BTreeMap;

use calamus_client::Txn;
use calamus_harness::proxy::{AtHeal, Directions, Fault, FaultProxy};
use calamus_harness::{in_time, node_status};
use calamus_proto::v1::error_detail::OutcomeClass;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::stream_answer::Result as CallResult;
use calamus_proto::v1::stream_call::Request;
use calamus_proto::v1::{
    GetRequest, StreamCall, TxnRequest, TxnSession, TxnStreamRequest, TxnStreamResponse,
};
use calamus_proto::{MAX_MESSAGE_BYTES, STREAM_SLOTS};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;
use tonic::{Code, Streaming};

use super::setup;

/// A stream of the generated client, on its own connection. It numbers its calls from 1.
struct RawStream {
    requests: UnboundedSender<TxnStreamRequest>,
    responses: Streaming<TxnStreamResponse>,
    sent: u64,
}

impl RawStream {
    async fn open(address: impl std::fmt::Display) -> Self {
        let (requests, body) = unbounded();
        let client = KvClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        let responses = client
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .txn_stream(body)
            .await
            .unwrap()
            .into_inner();
        Self {
            requests,
            responses,
            sent: 0,
        }
    }

    fn send(&mut self, requests: impl IntoIterator<Item = Option<Request>>) {
        let calls: Vec<_> = (self.sent + 1..)
            .zip(requests)
            .map(|(number, request)| StreamCall { number, request })
            .collect();
        self.sent += calls.len() as u64;
        self.requests
            .unbounded_send(TxnStreamRequest { calls })
            .unwrap();
    }

    /// Sends calls that cannot finish yet, and asserts that the node runs all of them at once.
    ///
    /// The node starts calls in order and rejects an empty call immediately. So an empty last call
    /// must be answered first.
    async fn put_in_flight(&mut self, requests: impl IntoIterator<Item = Option<Request>>) {
        self.send(requests.into_iter().chain([None]));
        let answers = in_time(self.responses.message())
            .await
            .unwrap()
            .expect("the stream is open")
            .answers;
        assert!(
            answers.iter().map(|answer| answer.number).eq([self.sent]),
            "answered too early: {:?}",
            answers.first()
        );
    }

    /// Stops sending and reads to the end. Returns the results in the order of their calls, and the
    /// stream's status.
    async fn finish(mut self) -> (Vec<CallResult>, Code) {
        drop(self.requests);
        let mut results = BTreeMap::new();
        loop {
            let answers = match in_time(self.responses.message()).await {
                Ok(Some(message)) => message.answers,
                end => {
                    return (
                        results.into_values().collect(),
                        end.map_or_else(|status| status.code(), |_| Code::Ok),
                    );
                }
            };
            for answer in answers {
                assert!(
                    results
                        .insert(answer.number, answer.result.unwrap())
                        .is_none(),
                    "a call was answered twice"
                );
            }
        }
    }
}

fn increment() -> Txn {
    Txn::new().add("t", "counter", 1)
}

fn txn(txn: &Txn) -> Option<Request> {
    Some(Request::Txn(txn.request().clone()))
}

fn get(key: &'static str) -> Option<Request> {
    Some(Request::Get(GetRequest {
        tree: "t".into(),
        key: key.into(),
        ..GetRequest::default()
    }))
}

async fn counter(cluster: &Cluster) -> i64 {
    let read = cluster
        .client()
        .await
        .txn(Txn::new().create_tree("t").get("t", "counter"))
        .await
        .unwrap();
    read.value(1)
        .map_or(0, |value| i64::from_le_bytes(value[..].try_into().unwrap()))
}

#[tokio::test]
#[ignore = "long"]
async fn a_bad_call_fails_alone_and_a_message_past_a_limit_ends_the_stream() {
    let cluster = Cluster::start(setup().steady()).await;
    for node in [cluster.leader().await, cluster.follower().await] {
        let mut stream = RawStream::open(cluster.address(node)).await;
        stream.send([None, get(""), txn(&increment().delete("missing", "k"))]);
        stream.send([txn(&increment())]);
        let (results, end) = stream.finish().await;
        let outcomes = results.iter().map(|result| match result {
            CallResult::Error(error) => (
                Code::from(error.code),
                error.detail.as_ref().unwrap().reason.as_str(),
            ),
            _ => (Code::Ok, ""),
        });
        let invalid = Code::InvalidArgument;
        let expected = [
            (invalid, "bad_operation"),
            (invalid, "key_empty"),
            (Code::NotFound, "no_such_tree"),
            (Code::Ok, ""),
        ];
        assert_eq!(
            (outcomes.collect::<Vec<_>>(), end),
            (expected.to_vec(), Code::Ok)
        );
    }
    assert_eq!(counter(&cluster).await, 2);

    let too_many = vec![txn(&increment()); STREAM_SLOTS + 1];
    let too_long = vec![txn(&increment().put("t", "k", vec![0; 6 << 20])); 3];
    for (message, code) in [
        (too_many, Code::InvalidArgument),
        (too_long, Code::OutOfRange),
    ] {
        let mut stream = RawStream::open(cluster.address(cluster.leader().await)).await;
        stream.send([txn(&increment())]);
        stream.send(message);
        stream.send([txn(&increment())]);
        let (results, end) = stream.finish().await;
        assert!(
            matches!(results[..], [CallResult::Txn(_)]) && end == code,
            "{results:?}, {end:?}"
        );
    }
    assert_eq!(
        counter(&cluster).await,
        4,
        "only the calls before the bad messages ran"
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_client_that_does_not_read_stops_only_its_own_stream() {
    let cluster = Cluster::start(setup().steady()).await;
    let client = cluster.client().await;
    let leader = cluster.leader().await;
    client
        .txn(
            Txn::new()
                .put("t", "small", vec![1; 16 << 10])
                .put("t", "large", vec![2; 128 << 10]),
        )
        .await
        .unwrap();
    let mut stream = RawStream::open(cluster.address(leader)).await;
    stream.send(vec![get("large"); 100]);
    stream.send(vec![get("small"); STREAM_SLOTS]);
    stream.send(vec![get("small"); STREAM_SLOTS]);
    stream.send([txn(&increment())]);

    // The waiting gets hold no snapshot, which would stop checkpoints, and no place in the read
    // pool.
    let checkpoints = cluster.status_now(leader).await.checkpoints;
    until("three checkpoints", LIMIT, async || {
        let noise: Vec<u8> = rand::random_iter().take(256 << 10).collect();
        client.put("t", "noise", noise).await.unwrap();
        cluster.get_from(leader, "t", b"large").await.unwrap();
        (cluster.status_now(leader).await.checkpoints >= checkpoints + 3).then_some(())
    })
    .await;
    assert_eq!(
        counter(&cluster).await,
        0,
        "the node ran calls beyond the stream's slots"
    );

    let (results, end) = stream.finish().await;
    let sizes = results.iter().map(|result| match result {
        CallResult::Get(got) => got.entry.as_ref().unwrap().value.len(),
        _ => 0,
    });
    assert!(
        sizes.eq([
            vec![128 << 10; 100],
            vec![16 << 10; 2 * STREAM_SLOTS],
            vec![0]
        ]
        .concat())
    );
    assert_eq!((end, counter(&cluster).await), (Code::Ok, 1));
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
async fn calls_of_a_session_run_once_when_a_cut_stream_is_repeated() {
    let cluster = Cluster::start(setup().steady()).await;
    let id = cluster.client().await.session().await.unwrap().id();
    let call = |sequence| {
        let session = Some(TxnSession {
            id,
            sequence,
            lowest_unanswered: 1,
        });
        Some(Request::Txn(TxnRequest {
            session,
            ..increment().request().clone()
        }))
    };
    let proxy = FaultProxy::start(cluster.address(cluster.leader().await))
        .await
        .unwrap();
    let mut cut = RawStream::open(proxy.address()).await;
    proxy
        .set(Fault::blackhole(Directions::ToClient, AtHeal::Reset))
        .await
        .unwrap();
    cut.send((1..=100).map(call));
    until("the first calls commit", LIMIT, async || {
        (counter(&cluster).await == 100).then_some(())
    })
    .await;
    cut.send((101..=200).map(call));
    proxy.reset().await;
    let (results, end) = cut.finish().await;
    assert!(results.is_empty() && end != Code::Ok);

    let mut again = RawStream::open(cluster.address(cluster.follower().await)).await;
    again.send((1..=200).map(call));
    let (results, _) = again.finish().await;
    let committed = results
        .iter()
        .filter(|result| matches!(result, CallResult::Txn(done) if done.txn_id > 0));
    assert_eq!((committed.count(), counter(&cluster).await), (200, 200));
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_thousand_transactions_in_flight_run_once_when_the_leader_is_killed() {
    let mut cluster = Cluster::start(setup().steady()).await;
    let client = cluster.client().await.streaming();
    let leader = cluster.leader().await;
    let mut pending = Vec::new();
    let mut calls = Vec::new();
    for _ in 0..5 {
        let session = client.session().await.unwrap();
        for _ in 0..250 {
            let begun = session.begin(increment()).await.unwrap();
            let tag = TxnSession {
                id: session.id(),
                sequence: begun.sequence(),
                lowest_unanswered: 1,
            };
            calls.push(Some(Request::Txn(TxnRequest {
                session: Some(tag),
                ..increment().request().clone()
            })));
            pending.push(begun);
        }
    }
    // The client may fall back to single calls, so the first attempts of 1,000 transactions use a
    // raw stream.
    let streamed = pending.split_off(250);
    let calls = calls.split_off(250);
    let mut stream = RawStream::open(cluster.address(leader)).await;

    // The frozen followers let nothing commit. They find the first batches in their sockets when
    // they wake.
    let log_end = cluster.status_now(leader).await.last_log;
    for follower in cluster.others(leader) {
        cluster.process(follower).freeze().await.unwrap();
    }
    let mut runs: JoinSet<_> = pending
        .into_iter()
        .map(|pending| async move { pending.run().await.unwrap() })
        .collect();
    until("a batch is appended", LIMIT, async || {
        (cluster.status_now(leader).await.last_log != log_end).then_some(())
    })
    .await;
    stream.put_in_flight(calls).await;
    cluster.kill(leader);
    cluster
        .others(leader)
        .into_iter()
        .for_each(|follower| cluster.nodes()[follower].thaw().unwrap());
    let (results, end) = stream.finish().await;
    assert!(
        results
            .iter()
            .all(|result| matches!(result, CallResult::Error(_)))
            && end != Code::Ok
    );

    for pending in streamed {
        runs.spawn(async move { pending.run().await.unwrap() });
    }
    let done = runs.join_all().await;
    assert!(done.iter().any(|done| done.unknown_attempts > 0));
    let mut values: Vec<_> = done.iter().map(|done| done.added(0).unwrap()).collect();
    values.sort_unstable();
    assert!(values.into_iter().eq(1..=1250));
    assert_eq!(counter(&cluster).await, 1250);
    cluster.restart(leader);
    cluster.close(&Ledger::default()).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_stopping_node_answers_the_accepted_calls_and_ends_an_open_stream() {
    let mut cluster = Cluster::start(setup().steady()).await;
    assert_eq!(counter(&cluster).await, 0);
    let leader = cluster.leader().await;
    let mut stream = RawStream::open(cluster.address(leader)).await;
    let mut followers = Vec::new();
    for follower in cluster.others(leader) {
        let process = cluster.process(follower);
        process.freeze().await.unwrap();
        followers.push(Pid::from_raw(process.id().try_into().unwrap()).unwrap());
    }
    stream.put_in_flight(vec![txn(&increment()); 100]).await;

    // Nothing commits before the shutdown has begun. The client's side stays open until the node
    // has exited.
    let channel = cluster.nodes()[leader].channel();
    let thaw = async {
        let stopping = async || {
            node_status(channel.clone(), LIMIT)
                .await
                .is_none_or(|node| node.frozen)
                .then_some(())
        };
        until("the leader admits no more writes", LIMIT, stopping).await;
        for follower in followers {
            kill_process(follower, Signal::CONT).unwrap();
        }
    };
    let _open = stream.requests.clone();
    let ((), (), (results, _)) = tokio::join!(
        cluster.terminate(leader, Signal::TERM),
        thaw,
        stream.finish()
    );
    assert_eq!(results.len(), 100, "every accepted call is answered");

    // On a slow machine the shutdown stops waiting for the quorum. Its answers must still be true.
    let mut committed = 0;
    let mut unknown = 0;
    for result in results {
        match result {
            CallResult::Error(error) => {
                unknown += i64::from(error.detail.unwrap().outcome() != OutcomeClass::NotCommitted)
            }
            _ => committed += 1,
        }
    }
    cluster.restart(leader);
    let count = counter(&cluster).await;
    assert!(
        (committed..=committed + unknown).contains(&count),
        "{count} ran, {committed} committed, {unknown} unknown"
    );
    cluster.close(&Ledger::default()).await;
}
