//! Sends the concurrent transactions and gets of a connection through one `Kv.TxnStream`.
//!
//! The stream is only a faster transport for one attempt. The retry loop sees the results of a single call:
//!
//! | the call | result |
//! | --- | --- |
//! | is answered | its response or error status |
//! | was sent when the stream ends | a status without a detail, so its outcome is unknown |
//! | was not sent, because the stream is full, ended or did not open | it is made as a single call instead |
//!
//! No call is sent before the node has accepted the stream. So a node of version 0.1.0, or a proxy that cannot stream,
//! never makes an outcome unknown. An idle stream closes, which lets the node reclaim the connection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use calamus_proto::STREAM_SLOTS;
use calamus_proto::v1::stream_answer::Result as CallResult;
use calamus_proto::v1::stream_call::Request as CallRequest;
use calamus_proto::v1::{
    GetRequest, GetResponse, StreamAnswer, StreamCall, TxnRequest, TxnResponse, TxnStreamRequest, TxnStreamResponse,
};
use futures::channel::mpsc::UnboundedSender;
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use crate::connections::Connection;

/// How long calls wait for the node to accept a stream.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection makes single calls after a stream failed to open.
const REOPEN_AFTER: Duration = Duration::from_secs(10);
/// A stream closes after one to two such periods without a new call.
const IDLE: Duration = Duration::from_millis(500);
/// A larger call (4 MiB) goes alone, so that it does not delay the others.
const MAX_CALL_SLOTS: usize = STREAM_SLOTS / 4;
/// A message ends at this many slots, so that the node can start on it while the next one travels.
const MESSAGE_SLOTS: usize = 128;

/// When a call opens a stream. An open stream is always used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenStream {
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

    async fn call(&self, request: CallRequest, open: OpenStream) -> Result<Option<CallResult>, Status> {
        let _in_flight = self.multiplexer().calls.clone();
        let (reply, delivery) = oneshot::channel();
        self.multiplexer().submit(self, QueuedCall { slots: request.slots(), request, reply }, open);
        match delivery.await {
            Ok(Delivery::Answered(result)) => Ok(result),
            Ok(Delivery::NotSent(request)) => Box::pin(self.single_call(request)).await.map(Some),
            Ok(Delivery::Lost(why)) => Err(Status::unavailable(why)),
            Err(_) => Err(Status::unavailable("the stream's runtime has shut down")),
        }
    }

    async fn single_call(&self, request: CallRequest) -> Result<CallResult, Status> {
        Ok(match request {
            CallRequest::Txn(txn) => CallResult::Txn(self.kv().txn(self.request(txn)).await?.into_inner()),
            CallRequest::Get(get) => CallResult::Get(self.kv().get(self.request(get)).await?.into_inner()),
        })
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

/// A connection's choice between its stream and single calls.
#[derive(Debug, Default)]
pub(crate) struct Multiplexer {
    stream: Mutex<Option<StreamHandle>>,
    /// Cloned by each call in flight.
    calls: Arc<()>,
}

impl Multiplexer {
    fn submit(&self, node: &Connection, call: QueuedCall, open: OpenStream) {
        let mut stream = self.stream.lock().expect("no panic while held");
        // The count includes the field itself and this call.
        let wanted = open == OpenStream::Always || Arc::strong_count(&self.calls) > 2;
        if wanted && stream.as_ref().is_none_or(StreamHandle::may_reopen) {
            *stream = Some(StreamHandle::open(node));
        }
        // Another runtime may be paused, and the stream's task with it.
        match stream.as_ref().filter(|stream| stream.runtime == Handle::current().id() && call.slots <= MAX_CALL_SLOTS)
        {
            Some(stream) => stream.queue.send(call).unwrap_or_else(|closed| closed.0.hand_back()),
            None => call.hand_back(),
        }
    }
}

/// The callers' side of a stream.
#[derive(Debug)]
struct StreamHandle {
    queue: mpsc::UnboundedSender<QueuedCall>,
    runtime: runtime::Id,
    failed_to_open: Arc<OnceLock<Instant>>,
}

impl StreamHandle {
    fn open(node: &Connection) -> StreamHandle {
        let (queue, calls) = mpsc::unbounded_channel();
        let handle = StreamHandle { queue, runtime: Handle::current().id(), failed_to_open: Arc::default() };
        let (messages, body) = futures::channel::mpsc::unbounded();
        let (mut kv, request, failed_to_open) = (node.kv(), node.request(body), handle.failed_to_open.clone());
        let mut task = StreamTask { calls, messages, unanswered: HashMap::new(), taken_slots: 0, sent: 0 };
        tokio::spawn(async move {
            let mut why = String::new();
            match timeout(OPEN_TIMEOUT, kv.txn_stream(request)).await {
                Ok(Ok(answers)) => why = task.run(answers.into_inner()).await.err().unwrap_or_default(),
                _ => _ = failed_to_open.set(Instant::now()),
            }
            task.end(&why).await;
        });
        handle
    }

    fn may_reopen(&self) -> bool {
        self.queue.is_closed() && self.failed_to_open.get().is_none_or(|at| at.elapsed() > REOPEN_AFTER)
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
    /// Runs until the queue is closed and no caller waits. Returns the cause if the stream ends earlier.
    async fn run(&mut self, mut answers: Streaming<TxnStreamResponse>) -> Result<(), String> {
        let (mut accepting, mut sent_at_tick, mut tick) = (true, 0, std::pin::pin!(sleep(IDLE)));
        while accepting || self.unanswered.values().any(|(reply, _)| !reply.is_closed()) {
            tokio::select! {
                // Notice a broken stream before sending more calls into it.
                biased;
                // Keep only the text: a detail or source of the stream's status says nothing about the sent calls.
                message = answers.message() => match message.map_err(|status| status.message().to_owned())? {
                    Some(message) => message.answers.into_iter().for_each(|answer| self.deliver(answer)),
                    None => return Err("the node ended the stream".to_owned()),
                },
                call = self.calls.recv(), if accepting => match call {
                    Some(first) => {
                        // Let the other callers that are ready add their calls.
                        tokio::task::yield_now().await;
                        self.send_message(first);
                    }
                    None => accepting = false,
                },
                () = &mut tick => {
                    if std::mem::replace(&mut sent_at_tick, self.sent) == self.sent {
                        self.calls.close();
                    }
                    tick.as_mut().reset(Instant::now() + IDLE);
                }
            }
        }
        Ok(())
    }

    fn send_message(&mut self, first: QueuedCall) {
        let (mut calls, full) =
            (Vec::with_capacity(MESSAGE_SLOTS.min(1 + self.calls.len())), self.taken_slots + MESSAGE_SLOTS);
        for call in std::iter::once(first).chain(std::iter::from_fn(|| self.calls.try_recv().ok())) {
            // A call never waits for a slot on the node, where its timeout would not run.
            if call.reply.is_closed() || self.taken_slots + call.slots > STREAM_SLOTS {
                call.hand_back();
                continue;
            }
            self.sent += 1;
            self.taken_slots += call.slots;
            self.unanswered.insert(self.sent, (call.reply, call.slots));
            calls.push(StreamCall { number: self.sent, request: Some(call.request) });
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
        // A stopping node lets single calls finish, but must cut a stream that stays in use.
        if let Some(CallResult::Error(error)) = &answer.result
            && error.detail.as_ref().is_some_and(|detail| detail.reason == "stopping")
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
