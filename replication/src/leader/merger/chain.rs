//! The batches in flight ([`Chain`]), and the read-only answers that depend on them
//! ([`HeldAnswers`]).
//!
//! ```text
//!              first outcome that is not "applied"
//!   Staging ---------------------------------------> Settling: stage nothing, wait for all outcomes,
//!      ^                                                 |     run a quorum round, apply its read index
//!      +-------------------------------------------------+
//!        only one batch is in flight until it is applied
//! ```
//!
//! Batches from an earlier term do not block staging. The leader's first entry of the new term is
//! applied before it stages, so all earlier entries are decided.
//!
//! # Read-only answers
//!
//! A transaction that changes nothing has no log entry, but it was evaluated on staged state. Its
//! answer is held until both conditions are met:
//! - The newest batch that it saw is applied, and therefore all earlier batches are too.
//! - A quorum round that began after the evaluation has confirmed the term. Otherwise, another
//!   leader might have committed newer data.
//!
//! At most one round runs at a time. Answers evaluated meanwhile share the next round.
//!
//! If either condition fails, the client gets *not committed*, which is always true because nothing
//! was proposed. A retry that repeats the answer of an earlier copy gets *unknown* instead. If a
//! session remembered the failed answer, the session forgets it, and retries that wait for it fail
//! too.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use calamus_disk::ids::{LogId, Term};
use calamus_proto::v1::TxnResponse;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use super::times::Moments;
use super::{Answer, Reply};
use crate::consensus::{Consensus, Proposed, ReadIndexError};
use crate::error::{TxnError, reason};
use crate::leader::sessions::SessionTxn;

/// A proposed batch, with the answers to send once it is applied.
pub(super) struct InFlight {
    pub(super) number: BatchNumber,
    pub(super) term: Term,
    pub(super) bytes: usize,
    pub(super) moments: Moments,
    pub(super) answers: Vec<(Reply, TxnResponse)>,
    pub(super) outcome: oneshot::Receiver<Proposed>,
}

/// The batches that have no outcome yet, in proposal order.
#[derive(Default)]
pub(super) struct Chain {
    in_flight: VecDeque<InFlight>,
    last: u64,
    /// While set, only one batch may be in flight.
    on_probation: bool,
}

impl Chain {
    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// The newest batch in flight that was proposed in `term`.
    pub(super) fn newest(&self, term: Term) -> Option<BatchNumber> {
        self.of(term).next_back().map(|batch| batch.number)
    }

    /// Whether another batch may be proposed in `term`, given the limits on batches and record
    /// bytes in flight.
    pub(super) fn has_capacity(&self, term: Term, batches: usize, bytes: usize) -> bool {
        let batches = if self.on_probation { 1 } else { batches.max(1) };
        let mut count = 0;
        let mut sum = 0;
        for batch in self.of(term) {
            count += 1;
            sum += batch.bytes;
        }
        count < batches && sum < bytes
    }

    /// The size of the records in flight from all terms, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.in_flight.iter().map(|batch| batch.bytes).sum()
    }

    fn of(&self, term: Term) -> impl DoubleEndedIterator<Item = &InFlight> {
        self.in_flight
            .iter()
            .filter(move |batch| batch.term == term)
    }

    /// Begins a chain of `term` on the applied state. Its first batch is proposed alone.
    pub(super) fn begin(&mut self, term: Term) {
        assert!(
            self.newest(term).is_none(),
            "a chain begins only once each batch of its term has an outcome"
        );
        self.on_probation = true;
    }

    /// Allows pipelining again. A batch was applied, so all earlier log entries are decided.
    pub(super) fn end_probation(&mut self) {
        self.on_probation = false;
    }

    pub(super) fn next_number(&mut self) -> BatchNumber {
        self.last += 1;
        BatchNumber(self.last)
    }

    pub(super) fn push(&mut self, batch: InFlight) {
        let in_order = self
            .in_flight
            .back()
            .is_none_or(|last| last.number < batch.number && last.term <= batch.term);
        assert!(in_order, "batches are proposed in order");
        assert!(
            !self.on_probation || self.newest(batch.term).is_none(),
            "the first batch of a chain is proposed alone"
        );
        self.in_flight.push_back(batch);
    }

    /// Removes and returns any batch that has an outcome. A refusal can arrive before the outcome
    /// of an earlier batch.
    pub(super) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Option<(InFlight, Proposed)> {
        for place in 0..self.in_flight.len() {
            if let Poll::Ready(outcome) = Pin::new(&mut self.in_flight[place].outcome).poll(cx) {
                let batch = self.in_flight.remove(place).expect("the index is in range");
                let outcome = outcome.unwrap_or_else(|_| Proposed::Unknown {
                    why: "the consensus has stopped".to_owned(),
                });
                return Some((batch, outcome));
            }
        }
        None
    }

    /// Removes all batches without waiting for their outcomes.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = InFlight> + '_ {
        self.in_flight.drain(..)
    }
}

/// Numbers the batches in proposal order, since the merger started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct BatchNumber(pub(super) u64);

/// A read-only answer that awaits confirmation.
pub(super) struct Held {
    pub(super) reply: Reply,
    pub(super) answer: Answer,
    /// The session and sequence number, if any.
    pub(super) copy: Option<SessionTxn>,
    /// Whether this repeats the answer to an earlier copy.
    pub(super) repeated: bool,
}

impl Held {
    fn send(self) {
        let _ = self.reply.send(self.answer);
    }

    fn fail(self, error: &TxnError) {
        let error = if self.repeated {
            let text = format!(
                "the answer to an earlier copy of the transaction cannot be confirmed: {}",
                error.message
            );
            TxnError {
                leader: error.leader.clone(),
                ..TxnError::unknown(error.reason, text)
            }
        } else {
            error.clone()
        };
        let _ = self.reply.send(Err(error));
    }
}

/// The held answers of one batch.
struct HeldBatch {
    /// The newest batch that they saw, until it is applied.
    saw: Option<BatchNumber>,
    /// The first quorum round that begins after their evaluation.
    round: u64,
    held_bytes: usize,
    answers: Vec<Held>,
}

type ConfirmRound = BoxFuture<'static, Result<Option<LogId>, ReadIndexError>>;

/// All answers that await confirmation.
#[derive(Default)]
pub(super) struct HeldAnswers {
    batches: VecDeque<HeldBatch>,
    held_bytes: usize,
    begun: u64,
    succeeded: u64,
    running: Option<ConfirmRound>,
}

impl HeldAnswers {
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The number of held answers.
    pub(super) fn held(&self) -> usize {
        self.batches.iter().map(|batch| batch.answers.len()).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Holds answers that were evaluated just now.
    pub(super) fn hold(&mut self, saw: Option<BatchNumber>, held_bytes: usize, answers: Vec<Held>) {
        if !answers.is_empty() {
            self.held_bytes += held_bytes;
            self.batches.push_back(HeldBatch {
                saw,
                round: self.begun + 1,
                held_bytes,
                answers,
            });
        }
    }

    /// Records that a batch was applied.
    pub(super) fn applied(&mut self, number: BatchNumber) {
        for batch in &mut self.batches {
            if batch.saw == Some(number) {
                batch.saw = None;
            }
        }
    }

    /// Fails the answers that saw a batch which may not have been applied. Returns the session
    /// answers to forget.
    pub(super) fn not_applied(&mut self, number: BatchNumber) -> Vec<SessionTxn> {
        let text = "the transaction read a write that was not committed; nothing was changed, \
                    send it again";
        self.fail_where(
            |batch| batch.saw == Some(number),
            &TxnError::not_committed(reason::REFUSED, text),
        )
    }

    /// Fails all answers. Returns the session answers to forget.
    pub(super) fn fail_all(&mut self, error: &TxnError) -> Vec<SessionTxn> {
        self.running = None;
        self.fail_where(|_| true, error)
    }

    fn fail_where(
        &mut self,
        which: impl Fn(&HeldBatch) -> bool,
        error: &TxnError,
    ) -> Vec<SessionTxn> {
        let mut unsent = Vec::new();
        for batch in self.batches.iter_mut().filter(|batch| which(batch)) {
            self.held_bytes -= batch.held_bytes;
            for held in batch.answers.drain(..) {
                if !held.repeated
                    && let Some(copy) = held.copy
                {
                    unsent.push(copy);
                }
                held.fail(error);
            }
        }
        self.batches.retain(|batch| !which(batch));

        if !unsent.is_empty() {
            for batch in &mut self.batches {
                let with_it = |held: &mut Held| {
                    held.repeated && held.copy.is_some_and(|copy| unsent.contains(&copy))
                };
                for held in batch.answers.extract_if(.., with_it) {
                    held.fail(error);
                }
            }
        }
        unsent
    }

    /// Begins a round if an answer needs one and none is running. Returns whether it did.
    pub(super) fn begin_round(&mut self, consensus: &dyn Consensus, term: Term) -> bool {
        let is_needed = self
            .batches
            .back()
            .is_some_and(|batch| batch.round > self.begun);
        if self.running.is_some() || !is_needed {
            return false;
        }
        self.begun += 1;
        self.running = Some(consensus.read_index(Some(term)));
        true
    }

    /// Polls the running round. Once it has ended, returns the session answers to forget.
    pub(super) fn poll_round(&mut self, cx: &mut Context<'_>) -> Option<Vec<SessionTxn>> {
        let Poll::Ready(result) = self.running.as_mut()?.as_mut().poll(cx) else {
            return None;
        };
        self.running = None;
        match result {
            Ok(_) => {
                self.succeeded = self.begun;
                Some(Vec::new())
            }
            Err(error) => {
                let failed = self.succeeded + 1..=self.begun;
                let error = TxnError::from_read_index(&error);
                Some(self.fail_where(|batch| failed.contains(&batch.round), &error))
            }
        }
    }

    /// A violation would confirm an answer by a round that has not ended, or stop the staging for good.
    fn check_invariants(&self) {
        let ended = self.begun - u64::from(self.running.is_some());
        assert!(
            self.succeeded <= ended,
            "only a round that has ended has succeeded"
        );
        assert!(
            !self.is_empty() || self.held_bytes == 0,
            "each held answer returns its bytes"
        );
    }
    /// Sends the confirmed answers and returns their number.
    pub(super) fn send_ready(&mut self) -> usize {
        let mut sent = 0;
        let succeeded = self.succeeded;
        let is_ready = |batch: &HeldBatch| batch.saw.is_none() && batch.round <= succeeded;
        for batch in self.batches.iter_mut().filter(|batch| is_ready(batch)) {
            sent += batch.answers.len();
            self.held_bytes -= batch.held_bytes;
            for held in batch.answers.drain(..) {
                held.send();
            }
        }
        self.batches.retain(|batch| !is_ready(batch));
        self.check_invariants();
        sent
    }
}
