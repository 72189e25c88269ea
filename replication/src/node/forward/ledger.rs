//! What a follower knows about the writes of one stream. The argument is in [`super::stream`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use calamus_engine::limits::tuned;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::raft::v1::forwarded_answer::Result as Answer;
use calamus_proto::raft::v1::{ForwardStreamRequest, ForwardedAnswer, ForwardedWrite};
use calamus_proto::v1::{TxnRequest, TxnResponse};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::outcomes::{lost, not_run};
use super::window::{MESSAGE_BYTES, MESSAGE_WRITES, Window};
use crate::consensus::LeaderInfo;
use crate::error::TxnError;

/// A stream that owes an answer, and says nothing for this long, takes no further writes.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// How a write ends.
#[derive(Debug, PartialEq)]
pub(super) enum Reply {
    Response(TxnResponse),
    /// A large response. Its caller decodes it, so that the stream does not wait for that.
    Encoded(Bytes),
    Failed(TxnError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The leader has not accepted the call yet.
    Opening,
    Open,
    /// The stream takes and sends nothing more.
    Ended,
}

struct Unanswered {
    reply: oneshot::Sender<Reply>,
    bytes: usize,
    /// The parts of a large response that have arrived.
    parts: Vec<u8>,
}

pub(super) struct Ledger {
    phase: Phase,
    last_number: u64,
    /// All writes without an answer, sent or not.
    unanswered: BTreeMap<u64, Unanswered>,
    window: Window,
    /// The writes that the transport has not taken, with their sizes. They have the highest numbers.
    unsent: VecDeque<(ForwardedWrite, usize)>,
    /// Sent writes whose callers have left, until the transport takes their numbers.
    abandoned: Vec<u64>,
    /// When the leader last spoke, or began to owe an answer.
    silent_since: Instant,
}

impl Ledger {
    pub fn new(now: Instant) -> Self {
        Self {
            phase: Phase::Opening,
            last_number: 0,
            unanswered: BTreeMap::new(),
            window: Window::default(),
            unsent: VecDeque::new(),
            abandoned: Vec::new(),
            silent_since: now,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Records that the leader has accepted the call.
    pub fn open(&mut self) {
        if self.phase == Phase::Opening {
            self.phase = Phase::Open;
        }
    }

    /// Whether the leader owes an answer, and has been silent for too long.
    pub fn hangs(&self, now: Instant) -> bool {
        let is_owed = self.phase == Phase::Opening || !self.unanswered.is_empty();
        is_owed && now >= self.silent_since + SILENCE_LIMIT
    }

    /// Whether more than one write is under way.
    pub fn is_busy(&self) -> bool {
        self.unanswered.len() > 1
    }

    /// Whether there is something to send.
    pub fn has_news(&self) -> bool {
        !self.unsent.is_empty() || !self.abandoned.is_empty()
    }

    /// Queues a write of `bytes`, and returns its number. Gives it back if the stream cannot take it.
    pub fn add(
        &mut self,
        txn: Box<TxnRequest>,
        bytes: usize,
        system: bool,
        now: Instant,
    ) -> Result<(u64, oneshot::Receiver<Reply>), Box<TxnRequest>> {
        if self.phase != Phase::Open || self.hangs(now) || !self.window.try_enter(bytes) {
            return Err(txn);
        }
        if self.unanswered.is_empty() {
            self.silent_since = now;
        }
        self.last_number += 1;
        let mut write = ForwardedWrite::default();
        write.number = self.last_number;
        write.txn = Some(*txn);
        write.system = system;
        self.unsent.push_back((write, bytes));

        let (reply, replied) = oneshot::channel();
        let unanswered = Unanswered {
            reply,
            bytes,
            parts: Vec::new(),
        };
        self.unanswered.insert(self.last_number, unanswered);
        Ok((self.last_number, replied))
    }

    /// Takes the next message, without its envelope and term. Its writes count as sent from now on.
    pub fn take_message(&mut self) -> ForwardStreamRequest {
        self.check_invariants();
        let mut message = ForwardStreamRequest::default();
        message.abandoned = std::mem::take(&mut self.abandoned);
        let most_writes = self
            .unsent
            .len()
            .min(tuned("forward.message_writes", MESSAGE_WRITES));
        message.writes.reserve(most_writes);
        let mut message_bytes = 0;
        while message.writes.len() < most_writes
            && message_bytes < MESSAGE_BYTES
            && let Some((write, bytes)) = self.unsent.pop_front()
        {
            message_bytes += bytes;
            message.writes.push(write);
        }
        message
    }

    /// Records that the caller of a write has left. A sent write keeps its place in the window,
    /// because the leader counts it until it has answered.
    pub fn abandon(&mut self, number: u64) {
        let place = self
            .unsent
            .binary_search_by_key(&number, |(write, _)| write.number);
        if let Ok(place) = place {
            self.unsent.remove(place);
            self.remove(number);
        } else if self.unanswered.contains_key(&number) {
            self.abandoned.push(number);
        }
    }

    /// Gives the answers of one message to their callers.
    ///
    /// # Errors
    /// If the leader breaks the protocol. The stream must then end.
    pub fn receive(
        &mut self,
        leader: &LeaderInfo,
        answers: Vec<ForwardedAnswer>,
        now: Instant,
    ) -> Result<(), Status> {
        self.silent_since = now;
        for answer in answers {
            let number = answer.number;
            if number >= self.first_unsent() {
                return Err(Status::internal("it answers a write that was not sent"));
            }
            let reply = match answer.result {
                Some(Answer::Response(response)) => Reply::Response(response),
                Some(Answer::Error(detail)) => Reply::Failed(TxnError::from_detail(detail)),
                Some(Answer::NotRun(why)) => Reply::Failed(not_run(leader, &why)),
                Some(Answer::Part(part)) => {
                    self.add_part(number, &part)?;
                    continue;
                }
                Some(Answer::LastPart(part)) => {
                    let parts = self.add_part(number, &part)?;
                    Reply::Encoded(std::mem::take(parts).into())
                }
                _ => Reply::Failed(lost(leader, "its answer has no outcome")),
            };
            let caller = self.remove(number).ok_or_else(answered_twice)?;
            // The caller may have left.
            let _ = caller.send(reply);
        }
        Ok(())
    }

    /// Sends nothing more. No caller may be waiting.
    pub fn close(&mut self) {
        self.phase = Phase::Ended;
    }

    /// Ends the stream, and fails each unanswered write with the error for its kind.
    pub fn fail(&mut self, of_sent: &TxnError, of_unsent: &TxnError) {
        self.check_invariants();
        self.close();
        let first_unsent = self.first_unsent();
        self.unsent.clear();
        self.abandoned.clear();
        for (number, write) in std::mem::take(&mut self.unanswered) {
            let error = if number < first_unsent {
                of_sent
            } else {
                of_unsent
            };
            // The caller may have left.
            let _ = write.reply.send(Reply::Failed(error.clone()));
        }
    }

    /// [`Self::fail`] relies on these to tell the sent writes from the others.
    fn check_invariants(&self) {
        if self.phase == Phase::Ended {
            return;
        }
        assert_eq!(
            self.window.writes(),
            self.unanswered.len(),
            "the window counts exactly the unanswered writes"
        );
        assert!(
            self.phase == Phase::Open || self.last_number == 0,
            "a stream takes no write before the leader has accepted it"
        );
        debug_assert_eq!(
            self.unanswered.range(self.first_unsent()..).count(),
            self.unsent.len(),
            "the unsent writes are the unanswered ones with the highest numbers"
        );
    }
    fn first_unsent(&self) -> u64 {
        match self.unsent.front() {
            Some((write, _)) => write.number,
            None => self.last_number + 1,
        }
    }

    /// Returns the response so far.
    fn add_part(&mut self, number: u64, part: &[u8]) -> Result<&mut Vec<u8>, Status> {
        let write = self.unanswered.get_mut(&number);
        let parts = &mut write.ok_or_else(answered_twice)?.parts;
        if parts.len() + part.len() > MAX_MESSAGE_BYTES {
            return Err(Status::out_of_range("one of its answers is too large"));
        }
        parts.extend_from_slice(part);
        Ok(parts)
    }

    fn remove(&mut self, number: u64) -> Option<oneshot::Sender<Reply>> {
        let write = self.unanswered.remove(&number)?;
        self.window.leave(write.bytes);
        Some(write.reply)
    }
}

fn answered_twice() -> Status {
    Status::internal("it answers a write twice")
}
