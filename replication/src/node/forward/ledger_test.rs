use calamus_disk::ids::{RaftId, Term};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::raft::v1::ForwardedAnswer;
use calamus_proto::raft::v1::forwarded_answer::Result as Answer;
use calamus_proto::v1::TxnResponse;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::ledger::{Ledger, Reply};
use super::outcomes::{lost, not_run};
use super::window::{LARGE_BYTES, MESSAGE_BYTES, WINDOW_BYTES};
use crate::consensus::LeaderInfo;

fn leader() -> LeaderInfo {
    LeaderInfo {
        raft_id: RaftId(2),
        name: "n2".to_owned(),
        address: "127.0.0.1:1".to_owned(),
        term: Term(7),
    }
}

fn open() -> Ledger {
    let mut ledger = Ledger::new(Instant::now());
    ledger.open();
    ledger
}

fn add(ledger: &mut Ledger, bytes: usize) -> Option<(u64, oneshot::Receiver<Reply>)> {
    ledger
        .add(Box::default(), bytes, false, Instant::now())
        .ok()
}

/// Returns whether the ledger accepts the answer.
fn answer(ledger: &mut Ledger, number: u64, result: Option<Answer>) -> bool {
    let mut answer = ForwardedAnswer::default();
    answer.number = number;
    answer.result = result;
    let received = ledger.receive(&leader(), vec![answer], Instant::now());
    received.is_ok()
}

#[test]
fn the_end_tells_the_writes_that_the_transport_has_taken_from_the_others() {
    let mut ledger = open();
    let per_message = MESSAGE_BYTES / LARGE_BYTES;
    let writes = (0..per_message + 2).map(|_| add(&mut ledger, LARGE_BYTES).unwrap());
    let writes: Vec<_> = writes.collect();
    assert_eq!(ledger.take_message().writes.len(), per_message);

    let of_sent = lost(&leader(), "reset");
    let of_unsent = not_run(&leader(), "reset");
    ledger.fail(&of_sent, &of_unsent);
    for (place, (_, mut reply)) in writes.into_iter().enumerate() {
        let expected = if place < per_message {
            &of_sent
        } else {
            &of_unsent
        };
        assert_eq!(reply.try_recv(), Ok(Reply::Failed(expected.clone())));
    }
    assert!(ledger.take_message().writes.is_empty());
    ledger.open();
    assert!(add(&mut ledger, 1).is_none());
}

#[test]
fn a_write_that_is_abandoned_before_it_is_sent_is_never_sent() {
    let mut ledger = open();
    let numbers = [1, WINDOW_BYTES - 2, 1].map(|bytes| add(&mut ledger, bytes).unwrap().0);
    ledger.abandon(numbers[1]);
    let message = ledger.take_message();
    let sent: Vec<u64> = message.writes.iter().map(|write| write.number).collect();
    assert_eq!(sent, [numbers[0], numbers[2]]);
    assert!(message.abandoned.is_empty());
    assert!(add(&mut ledger, WINDOW_BYTES - 2).is_some());
}

#[test]
fn a_sent_write_keeps_its_place_in_the_window_until_its_answer() {
    let mut ledger = open();
    let (number, _) = add(&mut ledger, WINDOW_BYTES).unwrap();
    ledger.take_message();
    ledger.abandon(number);
    assert_eq!(ledger.take_message().abandoned, [number]);
    assert!(add(&mut ledger, 1).is_none());
    assert!(answer(&mut ledger, number, None));
    assert!(add(&mut ledger, 1).is_some());
}

#[test]
fn an_answer_that_breaks_the_protocol_is_an_error() {
    let mut ledger = open();
    let response = || Some(Answer::Response(TxnResponse::default()));
    let (number, _reply) = add(&mut ledger, 1).unwrap();
    assert!(!answer(&mut ledger, number, response()), "it is not sent");
    ledger.take_message();

    let part = |bytes| Some(Answer::Part(vec![0; bytes].into()));
    assert!(answer(&mut ledger, number, part(MAX_MESSAGE_BYTES)));
    assert!(!answer(&mut ledger, number, part(1)), "it is too large");
    assert!(answer(&mut ledger, number, response()));
    assert!(!answer(&mut ledger, number, response()), "it is the second");
}
