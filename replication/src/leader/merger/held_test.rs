//! [`HeldAnswers`] against a plain model, in every order of its events.

use std::task::{Context, Waker};

use calamus_disk::ids::{LogId, Term};
use calamus_engine::journal::Payload;
use calamus_proto::v1::TxnResponse;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::Answer;
use super::chain::{BatchNumber, Held, HeldAnswers};
use crate::consensus::{Consensus, Leadership, Proposed, QuorumSpace, ReadIndexError};
use crate::error::{Outcome, TxnError};
use crate::leader::sessions::SessionTxn;
use crate::leader::sessions::layout::SessionId;

type RoundResult = Result<Option<LogId>, ReadIndexError>;

/// A consensus that only runs rounds. It holds the end of the last one.
#[derive(Default)]
struct LastRound(Mutex<Option<oneshot::Sender<RoundResult>>>);

impl Consensus for LastRound {
    fn read_index(&self, term: Option<Term>) -> BoxFuture<'static, RoundResult> {
        assert_eq!(term, Some(Term(1)), "a round confirms the answers' term");
        let (end, ended) = oneshot::channel();
        *self.0.lock() = Some(end);
        Box::pin(async { ended.await.unwrap() })
    }

    fn propose(&self, _: Term, _: Payload) -> oneshot::Receiver<Proposed> {
        unreachable!()
    }

    fn wait_applied(&self, _: Option<LogId>) -> BoxFuture<'static, Result<(), ReadIndexError>> {
        unreachable!()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        unreachable!()
    }

    fn quorum_space(&self) -> QuorumSpace {
        unreachable!()
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// An answer is evaluated on the batch with this number, or on the applied state.
    Hold(Option<u64>),
    Applied(u64),
    NotApplied(u64),
    RoundSucceeds,
    RoundFails,
    TermEnds,
}

const EVENTS: [Event; 9] = [
    Event::Hold(None),
    Event::Hold(Some(1)),
    Event::Hold(Some(2)),
    Event::Applied(1),
    Event::Applied(2),
    Event::NotApplied(2),
    Event::RoundSucceeds,
    Event::RoundFails,
    Event::TermEnds,
];

/// What the model knows of one answer that is still held.
struct Expected {
    saw: Option<u64>,
    is_in_round: bool,
    is_confirmed: bool,
    has_failed: bool,
    answer: oneshot::Receiver<Answer>,
}

impl Expected {
    fn after(&mut self, event: Event) {
        match event {
            Event::Applied(number) if self.saw == Some(number) => self.saw = None,
            Event::NotApplied(number) if self.saw == Some(number) => self.has_failed = true,
            Event::RoundSucceeds if self.is_in_round => self.is_confirmed = true,
            Event::RoundFails if self.is_in_round && !self.is_confirmed => self.has_failed = true,
            Event::TermEnds => self.has_failed = true,
            _ => {}
        }
    }

    /// Whether the answer is a success. `None` while it must wait.
    fn result(&self) -> Option<bool> {
        if self.has_failed {
            return Some(false);
        }
        (self.is_confirmed && self.saw.is_none()).then_some(true)
    }
}

fn hold(
    held: &mut HeldAnswers,
    saw: Option<u64>,
    copy: Option<SessionTxn>,
    repeated: bool,
) -> oneshot::Receiver<Answer> {
    let (reply, answer) = oneshot::channel();
    let one = Held {
        reply,
        answer: Ok(TxnResponse::default()),
        copy,
        repeated,
    };
    held.hold(saw.map(BatchNumber), 1, vec![one]);
    answer
}

fn check(events: &[Event]) {
    let consensus = LastRound::default();
    let mut held = HeldAnswers::default();
    let mut model: Vec<Expected> = Vec::new();
    let end_round = |result| {
        if let Some(end) = consensus.0.lock().take() {
            let _ = end.send(result);
        }
    };
    for &event in events {
        match event {
            Event::Hold(saw) => model.push(Expected {
                saw,
                is_in_round: false,
                is_confirmed: false,
                has_failed: false,
                answer: hold(&mut held, saw, None, false),
            }),
            Event::Applied(number) => held.applied(BatchNumber(number)),
            Event::NotApplied(number) => drop(held.not_applied(BatchNumber(number))),
            Event::RoundSucceeds => end_round(Ok(None)),
            Event::RoundFails => end_round(Err(ReadIndexError::NoLeader)),
            Event::TermEnds => drop(held.fail_all(&TxnError::not_leader(None))),
        }
        held.poll_round(&mut Context::from_waker(Waker::noop()));
        let has_begun = held.begin_round(&consensus, Term(1));
        held.send_ready();

        model.retain_mut(|expected| {
            expected.after(event);
            expected.is_in_round |= has_begun;
            let result = expected.answer.try_recv().ok().map(|answer| answer.is_ok());
            assert_eq!(result, expected.result(), "{event:?} of {events:?}");
            result.is_none()
        });
        let is_running = consensus
            .0
            .lock()
            .as_ref()
            .is_some_and(|end| !end.is_closed());
        let needs_round = model.iter().any(|expected| !expected.is_confirmed);
        assert!(is_running || !needs_round, "{events:?}");
        assert_eq!(held.held_bytes(), model.len(), "{events:?}");
    }
}

#[test]
fn an_answer_is_sent_exactly_after_its_batch_and_a_round_that_began_later() {
    const LENGTH: u32 = 4;
    for first in &EVENTS[..3] {
        for mut number in 0..EVENTS.len().pow(LENGTH) {
            let mut events = vec![*first];
            for _ in 0..LENGTH {
                events.push(EVENTS[number % EVENTS.len()]);
                number /= EVENTS.len();
            }
            check(&events);
        }
    }
}

#[test]
fn a_repeat_is_unknown_once_its_original_has_failed() {
    let copy = |sequence| SessionTxn {
        session: SessionId(1),
        sequence,
    };
    let mut held = HeldAnswers::default();
    let mut original = hold(&mut held, Some(1), Some(copy(1)), false);
    let mut repeat = hold(&mut held, None, Some(copy(1)), true);
    let mut repeat_of_sent = hold(&mut held, Some(1), Some(copy(2)), true);
    let mut unrelated = hold(&mut held, None, Some(copy(3)), true);

    let to_forget = held.not_applied(BatchNumber(1));
    assert_eq!(to_forget, [copy(1)], "an answer that was sent must stay");
    let outcome = |answer: &mut oneshot::Receiver<Answer>| {
        let answer = answer.try_recv().ok()?;
        Some(answer.unwrap_err().outcome)
    };
    assert_eq!(outcome(&mut original), Some(Outcome::NotCommitted));
    assert_eq!(outcome(&mut repeat), Some(Outcome::Unknown));
    assert_eq!(outcome(&mut repeat_of_sent), Some(Outcome::Unknown));
    assert_eq!(outcome(&mut unrelated), None);
}
