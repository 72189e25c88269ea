//! Both ends of a `ForwardStream`: each row of its table of outcomes, its limits and its life.

use std::time::Duration;

use calamus_harness::proxy::Fault;
use calamus_kernel::simulated;
use calamus_proto::raft::v1::forwarded_answer::Result as Answer;
use calamus_proto::v1::operation_result::Kind;
use calamus_proto::v1::{LayerResult, OperationResult, TxnRequest, TxnResponse};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::ledger::SILENCE_LIMIT;
use super::outcomes::to_status;
use super::rig_test::{Caller, Rig, Streams, TIMEOUT, committed, message_of, put_of, settle};
use super::stream::OPENING_INTERVAL;
use super::window::{LARGE_BYTES, MESSAGE_WRITES, WINDOW_BYTES, WINDOW_WRITES, says_rest_not_run};
use crate::error::{Outcome, TxnError, reason};
use crate::groups::closed;
use crate::test_requests::within;

const LOST: (Outcome, &str, bool) = (Outcome::Unknown, reason::LEADER_LOST, false);
const TIMED_OUT: (Outcome, &str, bool) = (Outcome::Unknown, reason::TIMEOUT, false);
const NOT_RUN: (Outcome, &str, bool) = (Outcome::NotCommitted, reason::UNREACHABLE, true);

/// The outcome and the reason of a failed write, and whether it is retryable.
async fn failure(caller: Caller) -> (Outcome, &'static str, bool) {
    let error = caller.await.unwrap().unwrap_err();
    (error.outcome, error.reason, error.retryable)
}

fn response_of(bytes: usize) -> TxnResponse {
    let response = (0..bytes).map(|place| (place % 251) as u8).collect();
    let kind = Some(Kind::Layer(LayerResult { response }));
    TxnResponse {
        results: vec![OperationResult { kind }],
        ..committed(1)
    }
}

#[simulated]
async fn writes_share_messages_and_each_gets_its_own_answer_in_any_order() {
    const WRITES: u64 = 500;
    let mut rig = Rig::streaming().await;
    let send = |key: u64| rig.send_as(put_of(&key.to_string(), 10), key.is_multiple_of(3));
    let callers: Vec<_> = (0..WRITES).map(send).collect();
    let mut arrivals = Vec::new();
    for _ in 0..WRITES {
        arrivals.push(rig.arrival().await);
    }
    let refusal = TxnError::not_committed(reason::NOT_LEADER, "it leads another term");
    for arrival in arrivals.into_iter().rev() {
        let key: u64 = arrival.key().parse().unwrap();
        assert_eq!(arrival.request.system, key.is_multiple_of(3));
        assert_eq!(arrival.request.term, 7);
        if key.is_multiple_of(5) {
            arrival.reply.send(Err(to_status(&refusal))).unwrap();
        } else {
            arrival.commit(key);
        }
    }
    for (key, caller) in (0..WRITES).zip(callers) {
        let answer = caller.await.unwrap();
        if key.is_multiple_of(5) {
            assert_eq!(answer, Err(refusal.clone()));
        } else {
            assert_eq!(answer, Ok(committed(key)));
        }
    }
    let stats = rig.forwarding.stats();
    assert_eq!((stats.single_calls, stats.on_streams), (1, WRITES));
    assert!(stats.stream_messages <= WRITES / 20, "{stats:?}");
    rig.expect_no_arrival().await;
}

#[simulated]
async fn no_timer_holds_a_write_back() {
    let mut rig = Rig::streaming().await;
    let _under_way = rig.send(put_of("slow", 1));
    let _held = rig.arrival().await;
    let began = Instant::now();
    for _ in 0..100 {
        assert_eq!(rig.way_of_write().await, "stream");
    }
    // A timer of tokio takes at least a millisecond.
    assert!(began.elapsed() < Duration::from_millis(100));
}

/// An older release says the first of these, and the second if its copy of a database is closed.
#[simulated]
async fn a_leader_that_refuses_the_stream_gets_each_write_once_and_is_asked_again_later() {
    let not_open = TxnError::not_committed(reason::RECOVERING, "the database is not open");
    for refusal in [
        Status::unimplemented("this node has no such call"),
        to_status(&not_open),
        closed::status(),
    ] {
        let mut rig = Rig::start(Streams::Refused(refusal)).await;
        for _ in 0..5 {
            assert_eq!(rig.way_of_write().await, "call");
            rig.expect_no_arrival().await;
        }
        assert_eq!(rig.stream_calls(), 1);

        rig.set_streams(Streams::Served);
        sleep(OPENING_INTERVAL).await;
        rig.open_stream().await;
        assert_eq!(rig.way_of_write().await, "stream");
    }
}

#[simulated]
async fn no_write_waits_for_a_stream_that_does_not_open() {
    let mut rig = Rig::start(Streams::Ignored).await;
    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "call");
    rig.set_streams(Streams::Served);
    sleep(SILENCE_LIMIT).await;
    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "stream");
}

#[simulated]
async fn a_broken_stream_leaves_its_writes_unknown_and_repeats_none() {
    let mut rig = Rig::streaming().await;
    let callers = [rig.send(put_of("a", 1)), rig.send(put_of("b", 1))];
    let arrivals = [rig.arrival().await, rig.arrival().await];
    rig.proxy.reset().await;
    for caller in callers {
        assert_eq!(failure(caller).await, LOST);
    }
    for mut arrival in arrivals {
        within(arrival.reply.closed()).await;
    }
    rig.expect_no_arrival().await;

    sleep(OPENING_INTERVAL).await;
    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "stream");
}

#[simulated]
async fn a_write_that_the_leader_drops_without_an_outcome_is_unknown() {
    let mut rig = Rig::streaming().await;
    let caller = rig.send(put_of("a", 1));
    drop(rig.arrival().await);
    assert_eq!(failure(caller).await, LOST);
}

#[simulated]
async fn the_leader_hears_of_a_timeout_and_of_a_caller_that_leaves() {
    let mut rig = Rig::streaming().await;
    let impatient = rig.send(TxnRequest {
        timeout_ms: 30,
        ..put_of("impatient", 1)
    });
    let mut late = rig.arrival().await;
    assert_eq!(failure(impatient).await, TIMED_OUT);
    within(late.reply.closed()).await;

    let leaving = rig.send(put_of("leaving", 1));
    let mut abandoned = rig.arrival().await;
    leaving.abort();
    within(abandoned.reply.closed()).await;

    // Both have their answers, or the stream would count as hanging.
    sleep(SILENCE_LIMIT).await;
    assert_eq!(rig.way_of_write().await, "stream");
}

#[simulated]
async fn a_later_leader_ends_the_wait_and_gets_a_stream_for_its_own_term() {
    let mut rig = Rig::streaming().await;
    let callers = [rig.send(put_of("a", 1)), rig.send(put_of("b", 1))];
    let [just_in_time, mut too_late] = [rig.arrival().await, rig.arrival().await];
    let began = Instant::now();
    rig.elect_again();
    sleep(Duration::from_millis(5)).await;
    just_in_time.commit(3);
    let [first, second] = callers;
    assert_eq!(first.await.unwrap(), Ok(committed(3)));
    assert_eq!(failure(second).await, LOST);
    assert!(began.elapsed() < TIMEOUT / 10);
    within(too_late.reply.closed()).await;

    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "stream");
}

#[simulated]
async fn a_stream_that_ends_without_an_error_leaves_its_writes_unknown() {
    let mut rig = Rig::start(Streams::Ended).await;
    rig.open_stream().await;
    rig.set_streams(Streams::Served);
    let error = rig.send(put_of("a", 1)).await.unwrap().unwrap_err();
    assert_eq!((error.outcome, error.reason, error.retryable), LOST);
    assert!(error.message.contains("has ended the stream"), "{error}");

    sleep(OPENING_INTERVAL).await;
    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "stream");
}

#[simulated]
async fn a_stream_that_hangs_is_replaced() {
    let mut rig = Rig::start(Streams::Silent).await;
    rig.open_stream().await;
    rig.set_streams(Streams::Served);
    let stuck = rig.send(put_of("stuck", 1));
    sleep(SILENCE_LIMIT).await;
    rig.expect_no_arrival().await;
    rig.open_stream().await;
    assert_eq!(rig.way_of_write().await, "stream");
    assert_eq!(failure(stuck).await, TIMED_OUT);
    rig.expect_no_arrival().await;
}

#[simulated]
async fn a_stream_that_was_only_slow_still_answers_after_its_replacement() {
    let mut rig = Rig::streaming().await;
    let patient = rig.send(put_of("slow", 1));
    let slow = rig.arrival().await;
    sleep(SILENCE_LIMIT).await;
    rig.open_stream().await;
    assert_eq!(rig.stream_calls(), 2);
    slow.commit(9);
    assert_eq!(patient.await.unwrap(), Ok(committed(9)));
}

#[simulated]
async fn an_idle_stream_is_kept() {
    let mut rig = Rig::streaming().await;
    sleep(SILENCE_LIMIT * 10).await;
    assert_eq!(rig.way_of_write().await, "stream");
    assert_eq!(rig.stream_calls(), 1);
}

#[simulated]
async fn a_stopping_leader_answers_what_it_has_started_and_refuses_the_rest() {
    let mut rig = Rig::streaming().await;
    let started = rig.send(put_of("started", 1));
    let running = rig.arrival().await;
    rig.node.halt();
    assert_eq!(failure(rig.send(put_of("late", 1))).await, NOT_RUN);
    running.commit(4);
    assert_eq!(started.await.unwrap(), Ok(committed(4)));
    rig.expect_no_arrival().await;
}

#[simulated]
async fn a_write_that_crosses_the_end_of_its_stream_is_not_committed() {
    let mut rig = Rig::streaming().await;
    let delay = Duration::from_millis(100);
    rig.proxy
        .set(Fault::delay(delay, Duration::ZERO))
        .await
        .unwrap();
    rig.node.halt();
    settle().await;
    assert_eq!(failure(rig.send(put_of("crossing", 1))).await, NOT_RUN);
    assert_eq!(rig.forwarding.stats().stream_messages, 1);
    sleep(delay * 2).await;
    rig.expect_no_arrival().await;
}

#[simulated]
async fn a_large_write_takes_a_call_on_another_connection() {
    let mut rig = Rig::streaming().await;
    let large = rig.send(put_of("large", LARGE_BYTES));
    let held = rig.arrival().await;
    assert_eq!(rig.forwarding.stats().single_calls, 2);
    assert_eq!(rig.way_of_write().await, "stream");
    assert_eq!(rig.proxy.counters().connections, 2);
    held.commit(5);
    assert_eq!(large.await.unwrap(), Ok(committed(5)));
}

#[simulated]
async fn large_answers_arrive_whole() {
    let mut rig = Rig::streaming().await;
    let sizes = [LARGE_BYTES - 20, LARGE_BYTES, 3 * LARGE_BYTES + 1, 16 << 20];
    let callers = sizes.map(|bytes| rig.send(put_of(&bytes.to_string(), 1)));
    for _ in sizes {
        let arrival = rig.arrival().await;
        let response = response_of(arrival.key().parse().unwrap());
        arrival.reply.send(Ok(response)).unwrap();
    }
    for (bytes, caller) in sizes.into_iter().zip(callers) {
        assert!(caller.await.unwrap() == Ok(response_of(bytes)), "{bytes}");
    }
}

#[simulated]
async fn a_small_answer_overtakes_a_large_one_that_has_begun() {
    let mut rig = Rig::start(Streams::Served).await;
    let mut stream = rig.raw_stream().await;
    stream.requests.send(message_of([1, 2], 1)).unwrap();
    let [large, small] = [rig.arrival().await, rig.arrival().await];
    large.reply.send(Ok(response_of(16 << 20))).unwrap();
    settle().await;
    small.commit(2);
    loop {
        let message = stream.responses.message().await.unwrap().unwrap();
        for answer in message.answers {
            match answer.result.unwrap() {
                Answer::Part(_) => {}
                Answer::Response(_) => return,
                _ => panic!("the small answer has waited for all of the large one"),
            }
        }
    }
}

#[simulated]
async fn writes_beyond_the_window_take_single_calls() {
    let large = LARGE_BYTES - 100;
    for (value_bytes, fitting) in [(1, WINDOW_WRITES), (large, WINDOW_BYTES / LARGE_BYTES)] {
        let mut rig = Rig::streaming().await;
        let send = |_| rig.send(put_of("k", value_bytes));
        let callers: Vec<_> = (0..fitting + 3).map(send).collect();
        let mut arrivals = Vec::new();
        for _ in &callers {
            arrivals.push(rig.arrival().await);
        }
        let stats = rig.forwarding.stats();
        assert_eq!((stats.on_streams, stats.single_calls), (fitting as u64, 4));
        assert!(stats.stream_messages as usize >= fitting / MESSAGE_WRITES);
        for arrival in arrivals {
            arrival.commit(1);
        }
        for caller in callers {
            assert_eq!(caller.await.unwrap(), Ok(committed(1)));
        }
        assert_eq!(rig.way_of_write().await, "stream");
    }
}

#[simulated]
async fn the_leader_ends_a_stream_that_breaks_the_rules_and_promises_nothing() {
    let too_many = message_of(1..=WINDOW_WRITES as u64 + 1, 1);
    let too_large = message_of([1], WINDOW_BYTES);
    for (message, code) in [
        (too_many, Code::ResourceExhausted),
        (too_large, Code::ResourceExhausted),
        (message_of([1, 1], 1), Code::InvalidArgument),
    ] {
        let rig = Rig::start(Streams::Served).await;
        let mut stream = rig.raw_stream().await;
        stream.requests.send(message).unwrap();
        let status = stream.responses.message().await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(!says_rest_not_run(&status));
    }
}

#[simulated]
async fn each_message_is_checked_and_a_refused_one_closes_the_stream() {
    let mut rig = Rig::start(Streams::Served).await;
    let mut stream = rig.raw_stream().await;
    let mut misaddressed = message_of([2], 1);
    misaddressed.envelope.as_mut().unwrap().to += 1;
    for message in [message_of([1], 1), misaddressed, message_of([3], 1)] {
        stream.requests.send(message).unwrap();
    }
    let running = rig.arrival().await;
    rig.expect_no_arrival().await;
    running.commit(1);

    let mut ran = Vec::new();
    let status = loop {
        let answers = match stream.responses.message().await {
            Ok(message) => message.unwrap().answers,
            Err(status) => break status,
        };
        for answer in answers {
            let has_run = !matches!(answer.result, Some(Answer::NotRun(_)));
            ran.push((answer.number, has_run));
        }
    };
    assert_eq!(ran, [(2, false), (3, false), (1, true)]);
    assert!(says_rest_not_run(&status));
}

#[simulated]
async fn a_follower_that_does_not_read_stalls_no_write() {
    let mut rig = Rig::start(Streams::Served).await;
    let stream = rig.raw_stream().await;
    stream.requests.send(message_of([1], 1)).unwrap();
    let large = rig.arrival().await;
    large.reply.send(Ok(response_of(16 << 20))).unwrap();
    settle().await;

    let mut next = message_of([2], 1);
    stream.requests.send(next).unwrap();
    let mut running = rig.arrival().await;
    next = message_of([], 1);
    next.abandoned = vec![2];
    stream.requests.send(next).unwrap();
    within(running.reply.closed()).await;
}
