//! Sends the concurrent transactions and gets of a connection through one `Kv.TxnStream`.
//!
//! The stream is only a faster transport for one attempt. The retry loop sees the results of a
//! single call:
//!
//! | the call | result |
//! | --- | --- |
//! | is answered | its response or error status |
//! | was sent when the stream ends | a status without a detail, so its outcome is unknown |
//! | was not sent, because the stream is full, ended or did not open | it is made as a single call instead |
//!
//! No call is sent before the node has accepted the stream. Until then it is a single call, unless
//! the program chose [`OpenStream::Always`]. So a node of version 0.1.0, or a proxy that cannot
//! stream, delays nothing.
//!
//! A stream is full at [`STREAM_SLOTS`]. A call takes one slot or more, by its size.
//!
//! A stream takes calls only for [`LIFETIME`], and then finishes them. This lets a proxy drain its
//! connections, and the node reclaim idle ones.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::STREAM_SLOTS;
use calamus_proto::v1::operation_result::Kind;
use calamus_proto::v1::stream_answer::Result as CallResult;
use calamus_proto::v1::stream_call::Request as CallRequest;
use calamus_proto::v1::{
    Entry, GetRequest, GetResponse, StreamAnswer, StreamCall, TxnRequest, TxnResponse,
    TxnStreamRequest, TxnStreamResponse,
};
use futures::FutureExt;
use futures::channel::mpsc::UnboundedSender;
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval_at, timeout};
use tonic::{Status, Streaming};

use crate::transport::connections::Connection;

/// How long a node may take to accept a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node gets single calls after its stream broke or failed to open.
const REOPEN_AFTER: Duration = Duration::from_secs(60);
/// How long a stream takes new calls.
const LIFETIME: Duration = Duration::from_secs(2);
/// A larger call (4 MiB) is made as a single call, so that it does not delay the others.
const MAX_CALL_SLOTS: usize = STREAM_SLOTS / 4;
/// A message ends at this many slots, so that the node can start on it while the next one travels.
const MESSAGE_SLOTS: usize = 128;

/// When a call opens a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenStream {
    Never,
    IfConcurrent,
    Always,
}

impl Connection {
    /// Makes one attempt at a transaction.
    pub async fn txn(self, request: TxnRequest, open: OpenStream) -> Result<TxnResponse, Status> {
        match self.call(CallRequest::Txn(request), open).await? {
            Some(CallResult::Txn(response)) => Ok(response),
            other => Err(status_of(other)),
        }
    }

    /// Makes one attempt at a get.
    pub async fn get(&self, request: GetRequest, open: OpenStream) -> Result<GetResponse, Status> {
        match self.call(CallRequest::Get(request), open).await? {
            Some(CallResult::Get(response)) => Ok(response),
            other => Err(status_of(other)),
        }
    }

    async fn call(
        &self,
        request: CallRequest,
        open: OpenStream,
    ) -> Result<Option<CallResult>, Status> {
        let _in_flight = self.multiplexer().in_flight.clone();
        let (reply, delivery) = oneshot::channel();
        let call = QueuedCall {
            slots: request.slots(),
            request,
            reply,
        };
        self.multiplexer().submit(self, call, open);

        match delivery.await {
            Ok(Delivery::Answered(result)) => Ok(result.map(detached)),
            Ok(Delivery::NotSent(request)) => Box::pin(self.single_call(request)).await.map(Some),
            Ok(Delivery::Lost(why)) => Err(Status::unavailable(why)),
            Err(_) => Err(Status::unavailable("the stream's runtime has shut down")),
        }
    }

    async fn single_call(&self, request: CallRequest) -> Result<CallResult, Status> {
        match request {
            CallRequest::Txn(txn) => {
                let response = self.kv().txn(self.request(txn)).await?;
                Ok(CallResult::Txn(response.into_inner()))
            }
            CallRequest::Get(get) => {
                let response = self.kv().get(self.request(get)).await?;
                Ok(CallResult::Get(response.into_inner()))
            }
        }
    }
}

/// Copies keys and values out of the stream's buffer. Otherwise a program that keeps one would keep
/// the whole buffer.
fn detached(mut result: CallResult) -> CallResult {
    match &mut result {
        CallResult::Get(got) => detach_entries(got.entry.as_mut_slice()),
        CallResult::Txn(done) => {
            for operation in &mut done.results {
                match &mut operation.kind {
                    Some(Kind::Get(got)) => detach_entries(got.entry.as_mut_slice()),
                    Some(Kind::Scan(scan)) => detach_entries(&mut scan.entries),
                    Some(Kind::PutNext(next)) => next.key = Bytes::copy_from_slice(&next.key),
                    _ => {}
                }
            }
        }
        CallResult::Error(_) => {}
    }
    result
}

fn detach_entries(entries: &mut [Entry]) {
    for entry in entries {
        entry.key = Bytes::copy_from_slice(&entry.key);
        entry.value = Bytes::copy_from_slice(&entry.value);
    }
}

fn status_of(result: Option<CallResult>) -> Status {
    match result {
        Some(CallResult::Error(error)) => error.into(),
        _ => Status::unknown("the answer does not match the call"),
    }
}

/// What became of a call that was offered to the stream.
enum Delivery {
    Answered(Option<CallResult>),
    NotSent(CallRequest),
    /// The stream ended for this reason after the call was sent.
    Lost(String),
}

struct QueuedCall {
    request: CallRequest,
    slots: usize,
    reply: oneshot::Sender<Delivery>,
}

impl QueuedCall {
    fn hand_back(self) {
        let _ = self.reply.send(Delivery::NotSent(self.request));
    }
}

/// When a stream last failed, by address. It outlives the connection, which that failure evicts.
pub(crate) type StreamFailures = Arc<Mutex<HashMap<String, Instant>>>;

/// A connection's choice between its stream and single calls.
#[derive(Debug)]
pub(crate) struct Multiplexer {
    stream: Mutex<Option<StreamHandle>>,
    /// Cloned by each call in flight.
    in_flight: Arc<()>,
    failures: StreamFailures,
}

impl Multiplexer {
    pub fn new(failures: StreamFailures) -> Multiplexer {
        Multiplexer {
            stream: Mutex::default(),
            in_flight: Arc::default(),
            failures,
        }
    }

    fn submit(&self, node: &Connection, call: QueuedCall, open: OpenStream) {
        if open == OpenStream::Never || call.slots > MAX_CALL_SLOTS {
            return call.hand_back();
        }
        let mut stream = self.stream.lock().expect("no panic while held");
        // The count includes the field itself and this call.
        let wanted = open == OpenStream::Always || Arc::strong_count(&self.in_flight) > 2;
        let is_open = stream
            .as_ref()
            .is_some_and(|stream| !stream.queue.is_closed());
        if wanted && !is_open && !self.failed_recently(node) {
            *stream = Some(StreamHandle::open(node, self.failures.clone()));
        }

        let Some(handle) = stream.as_ref() else {
            return call.hand_back();
        };
        // Another runtime may be paused, and the stream's task with it.
        if handle.runtime != Handle::current().id() {
            return call.hand_back();
        }
        let takes_calls = open == OpenStream::Always || handle.accepted.load(Ordering::Relaxed);
        if !takes_calls {
            return call.hand_back();
        }
        if let Err(closed) = handle.queue.send(call) {
            closed.0.hand_back();
        }
    }

    fn failed_recently(&self, node: &Connection) -> bool {
        let failures = self.failures.lock().expect("no panic while held");
        failures
            .get(node.address())
            .is_some_and(|at| at.elapsed() < REOPEN_AFTER)
    }
}

/// The callers' side of a stream.
#[derive(Debug)]
struct StreamHandle {
    queue: mpsc::UnboundedSender<QueuedCall>,
    runtime: runtime::Id,
    accepted: Arc<AtomicBool>,
}

impl StreamHandle {
    fn open(node: &Connection, failures: StreamFailures) -> StreamHandle {
        let (queue, calls) = mpsc::unbounded_channel();
        let handle = StreamHandle {
            queue,
            runtime: Handle::current().id(),
            accepted: Arc::default(),
        };
        let (messages, body) = futures::channel::mpsc::unbounded();
        let (body, sending) = futures::stream::abortable(body);
        let mut kv = node.kv();
        let request = node.request(body);
        let address = node.address().to_owned();
        let accepted = handle.accepted.clone();
        let mut task = StreamTask {
            calls,
            messages,
            unanswered: HashMap::new(),
            taken_slots: 0,
            sent: 0,
        };
        tokio::spawn(async move {
            let ended = match timeout(OPEN_TIMEOUT, kv.txn_stream(request)).await {
                Ok(Ok(answers)) => {
                    accepted.store(true, Ordering::Relaxed);
                    task.run(answers.into_inner()).await
                }
                _ => Err("the node did not accept the stream".to_owned()),
            };
            // The transport would otherwise still send the messages of abandoned calls.
            sending.abort();
            if ended.is_err() {
                failures
                    .lock()
                    .expect("no panic while held")
                    .insert(address, Instant::now());
            }
            task.end(&ended.err().unwrap_or_default()).await;
        });
        handle
    }
}

/// Packs queued calls into messages, and passes each answer to its caller.
struct StreamTask {
    calls: mpsc::UnboundedReceiver<QueuedCall>,
    messages: UnboundedSender<TxnStreamRequest>,
    /// The caller and the slots of each sent call, by number.
    unanswered: HashMap<u64, (oneshot::Sender<Delivery>, usize)>,
    taken_slots: usize,
    sent: u64,
}

impl StreamTask {
    /// Runs until the queue is closed and no caller waits. Returns the cause if the stream ends
    /// earlier.
    async fn run(&mut self, mut answers: Streaming<TxnStreamResponse>) -> Result<(), String> {
        let mut accepting = true;
        let mut ticks = interval_at(Instant::now() + LIFETIME, LIFETIME);
        while accepting || self.has_waiting_caller() {
            tokio::select! {
                biased;
                // Later ticks only check whether any caller still waits.
                _ = ticks.tick() => self.calls.close(),
                message = answers.message() => self.receive(message)?,
                call = self.calls.recv(), if accepting => match call {
                    Some(first) => self.gather_and_send(first, &mut answers).await?,
                    None => accepting = false,
                },
            }
        }
        Ok(())
    }

    fn has_waiting_caller(&self) -> bool {
        self.unanswered
            .values()
            .any(|(reply, _)| !reply.is_closed())
    }

    /// Lets the other callers that are ready add their calls to `first`, and sends them together.
    async fn gather_and_send(
        &mut self,
        first: QueuedCall,
        answers: &mut Streaming<TxnStreamResponse>,
    ) -> Result<(), String> {
        tokio::task::yield_now().await;

        // The stream may have broken meanwhile.
        let arrived = answers.message().now_or_never();
        let received = match arrived {
            Some(message) => self.receive(message),
            None => Ok(()),
        };
        if received.is_ok() {
            self.send_message(first);
        } else {
            first.hand_back();
        }
        received
    }

    fn receive(
        &mut self,
        message: Result<Option<TxnStreamResponse>, Status>,
    ) -> Result<(), String> {
        // Keep only the text: a detail or source of the stream's status says nothing about the sent
        // calls.
        let message = message
            .map_err(|status| status.message().to_owned())?
            .ok_or("the node ended the stream")?;
        for answer in message.answers {
            self.deliver(answer);
        }
        Ok(())
    }

    fn send_message(&mut self, first: QueuedCall) {
        let mut calls = Vec::with_capacity(MESSAGE_SLOTS.min(1 + self.calls.len()));
        let full = self.taken_slots + MESSAGE_SLOTS;
        let queued = std::iter::from_fn(|| self.calls.try_recv().ok());
        for call in std::iter::once(first).chain(queued) {
            // A call never waits for a slot on the node, where its timeout would not run.
            let lacks_slots = self.taken_slots + call.slots > STREAM_SLOTS;
            if call.reply.is_closed() || self.messages.is_closed() || lacks_slots {
                call.hand_back();
                continue;
            }
            self.sent += 1;
            self.taken_slots += call.slots;
            self.unanswered.insert(self.sent, (call.reply, call.slots));
            calls.push(StreamCall {
                number: self.sent,
                request: Some(call.request),
            });
            if self.taken_slots >= full {
                break;
            }
        }
        if !calls.is_empty() {
            // If the transport is gone, the answers end too.
            let _ = self.messages.unbounded_send(TxnStreamRequest { calls });
        }
    }

    fn deliver(&mut self, answer: StreamAnswer) {
        // A stopping node first freezes. It lets single calls finish, but must cut a stream that
        // stays in use.
        if let Some(CallResult::Error(error)) = &answer.result
            && let Some(detail) = &error.detail
            && matches!(&*detail.reason, "frozen" | "stopping")
        {
            self.calls.close();
        }
        if let Some((reply, slots)) = self.unanswered.remove(&answer.number) {
            self.taken_slots -= slots;
            let _ = reply.send(Delivery::Answered(answer.result));
        }
    }

    async fn end(mut self, why: &str) {
        self.calls.close();
        for (reply, _) in self.unanswered.into_values() {
            let _ = reply.send(Delivery::Lost(why.to_owned()));
        }
        while let Some(call) = self.calls.recv().await {
            call.hand_back();
        }
    }
}
