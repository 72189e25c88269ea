//! The leader's end of a `ForwardStream`. `node/forward/stream.rs` is the other end, and has the
//! table of outcomes.
//!
//! - **Each write runs as a single `Forward` does,** in the term that its message names. Each message
//!   passes the checks of such a call. One task drives all writes of a stream.
//! - **The stream is always read,** because unread requests would use up the HTTP/2 window of a
//!   connection that other databases share. The follower's [`Window`] bounds the memory instead. A
//!   stream that exceeds it ends at once, and its writes have no outcome.
//! - **A follower that does not read** stops only its own answers. The task still drives the started
//!   writes to their end, so none keeps a place in the merger's queue.
//! - **A large response travels in parts,** one in a message, after all small answers that are ready.
//! - **The stream closes in order** when the node stops or a message is refused. The task releases the
//!   database, starts no further write, and answers those that it has started. Only then does it
//!   promise that the rest has not run.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::RaftId;
use calamus_engine::limits::tuned;
use calamus_proto::raft::v1::forwarded_answer::Result as Answer;
use calamus_proto::raft::v1::{
    ForwardRequest, ForwardStreamRequest, ForwardStreamResponse, ForwardedAnswer,
};
use calamus_proto::v1::TxnResponse;
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::FuturesUnordered;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};
use tracing::Instrument;

use super::{CertifiedName, MemberService, ResponseStream};
use crate::error::{TxnError, reason};
use crate::groups::closed;
use crate::node::forward::outcomes::detail_of;
use crate::node::forward::window::{
    LARGE_BYTES, MESSAGE_BYTES, MESSAGE_WRITES, WINDOW_BYTES, WINDOW_WRITES, Window,
    with_rest_not_run,
};

type Responses = mpsc::Sender<Result<ForwardStreamResponse, Status>>;

/// Starts the task that serves a stream, and returns its answers.
pub(super) fn answers(
    service: Arc<MemberService>,
    request: Request<Streaming<ForwardStreamRequest>>,
) -> Result<ResponseStream<ForwardStreamResponse>, Status> {
    service.check_is_open()?;
    let stop = service.core.stop.clone();
    let stream = ServedStream {
        service: Ok(service),
        name: request.extensions().get().cloned(),
        from: None,
        last_number: 0,
        window: Window::default(),
        running: BTreeMap::new(),
        small: VecDeque::new(),
        large: VecDeque::new(),
    };
    let (responses, answers) = mpsc::channel(1);
    let serving = async move {
        tokio::select! {
            biased;
            served = stream.serve(request.into_inner(), &responses, stop.wait()) => {
                if let Err(status) = served {
                    // The follower may have left.
                    let _ = responses.send(Err(status)).await;
                }
            }
            () = responses.closed() => {}
        }
    };
    tokio::spawn(serving.in_current_span());
    Ok(ReceiverStream::new(answers).boxed())
}

/// A write's place in its stream.
#[derive(Clone, Copy)]
struct Ticket {
    number: u64,
    /// What it takes of the window.
    request_bytes: usize,
}

type Outcome = BoxFuture<'static, Result<TxnResponse, Status>>;

struct ServedStream {
    /// The database, or why the stream starts no more writes.
    service: Result<Arc<MemberService>, Status>,
    name: Option<CertifiedName>,
    /// The follower, once a message has passed the checks.
    from: Option<RaftId>,
    last_number: u64,
    /// Counts a write until the transport takes the end of its answer.
    window: Window,
    running: BTreeMap<u64, AbortHandle>,
    /// Answers that wait for the transport, with their sizes.
    small: VecDeque<(Ticket, Option<Answer>, usize)>,
    /// What remains to be sent of each large response. They take turns.
    large: VecDeque<(Ticket, Bytes)>,
}

impl ServedStream {
    async fn serve(
        mut self,
        mut requests: Streaming<ForwardStreamRequest>,
        responses: &Responses,
        stopped: impl Future<Output = ()>,
    ) -> Result<(), Status> {
        let mut stopped = pin!(stopped);
        let mut running = FuturesUnordered::new();
        let mut has_requests = true;
        let mut steps = 0;
        loop {
            if steps >= MESSAGE_WRITES {
                steps = 0;
                tokio::task::yield_now().await;
            }
            let has_answers = !self.small.is_empty() || !self.large.is_empty();
            // While started writes delay the end, later ones must not wait for their refusal.
            let reads = has_requests && (self.service.is_ok() || !running.is_empty());
            if !reads && !has_answers && running.is_empty() {
                assert_eq!(
                    self.window.writes(),
                    0,
                    "a stream ends in order only once it has answered each write that it has started"
                );
                return self.service.map(drop).map_err(with_rest_not_run);
            }
            tokio::select! {
                // Collect all answers that are ready before sending any.
                biased;
                Some((ticket, outcome)) = running.next() => {
                    self.finish(ticket, outcome);
                    steps += 1;
                }
                permit = responses.reserve(), if has_answers => {
                    let Ok(permit) = permit else { return Ok(()) };
                    permit.send(Ok(self.take_message()));
                }
                () = &mut stopped, if self.service.is_ok() => self.service = Err(closed::status()),
                message = requests.message(), if reads => {
                    let Some(message) = message? else {
                        has_requests = false;
                        continue;
                    };
                    steps += 1 + message.writes.len();
                    self.receive(message, |ticket, outcome| running.push(run(ticket, outcome)))?;
                }
            }
        }
    }

    /// Gives each write of a message to `start`, or refuses it.
    ///
    /// # Errors
    /// If the follower breaks the protocol.
    fn receive(
        &mut self,
        message: ForwardStreamRequest,
        mut start: impl FnMut(Ticket, Abortable<Outcome>),
    ) -> Result<(), Status> {
        if let Err(refusal) = self.admit(&message) {
            self.service = Err(refusal);
        }
        for number in &message.abandoned {
            if let Some(write) = self.running.get(number) {
                write.abort();
            }
        }
        for write in message.writes {
            let ticket = Ticket {
                number: write.number,
                request_bytes: write.txn.as_ref().map_or(0, Message::encoded_len),
            };
            self.enter(ticket)?;
            let service = match &self.service {
                Ok(service) => service,
                Err(refusal) => {
                    let why = refusal.message().to_owned();
                    self.queue(ticket, Some(Answer::NotRun(why)));
                    continue;
                }
            };
            let outcome = (service.forwarder)(ForwardRequest {
                envelope: message.envelope.clone(),
                term: message.term,
                txn: write.txn,
                system: write.system,
            });
            let (handle, registration) = AbortHandle::new_pair();
            self.running.insert(ticket.number, handle);
            start(ticket, Abortable::new(outcome, registration));
        }
        Ok(())
    }

    /// Checks the sender of a message, unless the stream is closing already.
    fn admit(&mut self, message: &ForwardStreamRequest) -> Result<(), Status> {
        let Ok(service) = &self.service else {
            return Ok(());
        };
        service.check_name(self.name.as_ref(), message.envelope.as_ref())?;
        let from = service.check(message.envelope.as_ref())?;
        service.core.peers.links.received(from, message);
        self.from = Some(from);
        Ok(())
    }

    fn enter(&mut self, ticket: Ticket) -> Result<(), Status> {
        if ticket.number <= self.last_number {
            return Err(Status::invalid_argument(format!(
                "the write {} follows the write {}; the numbers of a stream must rise",
                ticket.number, self.last_number
            )));
        }
        self.last_number = ticket.number;
        if !self.window.try_enter(ticket.request_bytes) {
            return Err(Status::resource_exhausted(format!(
                "a stream may have {WINDOW_WRITES} unanswered writes of {WINDOW_BYTES} bytes in \
                 all; send further ones as single calls"
            )));
        }
        Ok(())
    }

    /// Queues the answer to a started write. An abandoned one has no outcome.
    fn finish(&mut self, ticket: Ticket, outcome: Option<Result<TxnResponse, Status>>) {
        self.running.remove(&ticket.number);
        let answer = match outcome {
            Some(Ok(response)) => Some(Answer::Response(response)),
            Some(Err(status)) => {
                let unknown = || TxnError::unknown(reason::LEADER_LOST, status.message());
                let detail = detail_of(&status).unwrap_or_else(|| unknown().to_detail());
                Some(Answer::Error(detail))
            }
            None => None,
        };
        self.queue(ticket, answer);
    }

    fn queue(&mut self, ticket: Ticket, answer: Option<Answer>) {
        let bytes = answer.as_ref().map_or(0, Answer::encoded_len);
        match answer {
            Some(Answer::Response(response))
                if bytes > tuned("forward.part_bytes", LARGE_BYTES) =>
            {
                let encoded = Bytes::from(response.encode_to_vec());
                self.large.push_back((ticket, encoded));
            }
            answer => self.small.push_back((ticket, answer, bytes)),
        }
    }

    /// The small answers that fit a message, and one part of a large one.
    fn take_message(&mut self) -> ForwardStreamResponse {
        assert_eq!(
            self.window.writes(),
            self.running.len() + self.small.len() + self.large.len(),
            "each write of the window is running, or has one answer waiting"
        );
        let mut message = ForwardStreamResponse::default();
        message.answers.reserve(self.small.len());
        let mut message_bytes = 0;
        while message_bytes < tuned("forward.answer_bytes", MESSAGE_BYTES)
            && let Some((ticket, answer, bytes)) = self.small.pop_front()
        {
            message_bytes += bytes;
            self.window.leave(ticket.request_bytes);
            message.answers.push(numbered(ticket, answer));
        }

        if let Some((ticket, mut rest)) = self.large.pop_front() {
            let part = rest.split_to(rest.len().min(tuned("forward.part_bytes", LARGE_BYTES)));
            let answer = if rest.is_empty() {
                self.window.leave(ticket.request_bytes);
                Answer::LastPart(part)
            } else {
                self.large.push_back((ticket, rest));
                Answer::Part(part)
            };
            message.answers.push(numbered(ticket, Some(answer)));
        }

        if let (Ok(service), Some(from)) = (&self.service, self.from) {
            service.core.peers.links.sent(from, &message);
        }
        message
    }
}

async fn run(
    ticket: Ticket,
    outcome: Abortable<Outcome>,
) -> (Ticket, Option<Result<TxnResponse, Status>>) {
    // tokio's own budget would cut a batch of answers into small messages.
    (ticket, tokio::task::unconstrained(outcome).await.ok())
}

fn numbered(ticket: Ticket, result: Option<Answer>) -> ForwardedAnswer {
    let mut answer = ForwardedAnswer::default();
    answer.number = ticket.number;
    answer.result = result;
    answer
}
