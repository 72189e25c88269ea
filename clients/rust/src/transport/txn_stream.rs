//! Sends the transactions and gets of a busy connection through `Kv.TxnStream`.
//!
//! The stream is only a faster transport for one attempt. The retry loop sees the results of a
//! single call:
//!
//! | the call | result |
//! | --- | --- |
//! | is answered | its response or error status |
//! | was sent when the stream ends | a status without a detail, so its outcome is unknown |
//! | was not sent, because all streams are full, or its own ended or did not open | it is made as a single call instead |
//!
//! No call is sent before the node has accepted the stream. Until then it is a single call, unless
//! the program chose [`OpenStream::Always`]. So a node of version 0.1.0, or a proxy that cannot
//! stream, delays nothing. Under a heavy load, calls wait for the stream of a node that has accepted
//! one before, because hundreds of single calls would take longer.
//!
//! A stream is full at [`STREAM_SLOTS`]. A call takes one slot or more, by its size. It never waits
//! for a slot, because its timeout runs only on the node. It opens another stream instead.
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
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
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
/// The most streams of a connection that take calls at one time.
pub(super) const MAX_STREAMS: usize = 8;
/// From this many calls in flight, a load is heavy.
const HEAVY_LOAD: usize = 128;
/// A series of more calls than this opens a stream, even if they come one at a time.
pub(super) const SERIES_CALLS: usize = 32;
/// A series ends if no call begins for this long. A stream would then carry too few to be worth it.
pub(super) const SERIES_PAUSE: Duration = Duration::from_millis(200);

/// When a call opens a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenStream {
    Never,
    /// If calls overlap, or come in a long series.
    IfBusy,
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
        if self.max_age_ms().is_some() {
            // The calls of a stream have no metadata of their own.
            let mut kv = self.kv();
            return Ok(Box::pin(kv.get(self.request(request))).await?.into_inner());
        }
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
        match self.multiplexer().submit(self, request, open).await {
            Ok(Delivery::Answered(result)) => Ok(result.map(detached)),
            Ok(Delivery::NotSent(request)) => self.single_call(request).await.map(Some),
            Ok(Delivery::Lost(why)) => Err(Status::unavailable(why)),
            Err(_) => Err(Status::unavailable("the stream's runtime has shut down")),
        }
    }

    #[calamus_proto::compiled_once]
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
    slots: OwnedSemaphorePermit,
    reply: oneshot::Sender<Delivery>,
}

impl QueuedCall {
    fn hand_back(self) {
        let _ = self.reply.send(Delivery::NotSent(self.request));
    }
}

/// When a stream last failed, by address. It outlives the connection, which that failure evicts.
pub(crate) type StreamFailures = Arc<Mutex<HashMap<String, Instant>>>;

/// A connection's choice between its streams and single calls.
#[derive(Debug)]
pub(crate) struct Multiplexer {
    streams: Mutex<Streams>,
    /// Cloned by each call in flight.
    in_flight: Arc<()>,
    failures: StreamFailures,
}

#[derive(Debug, Default)]
struct Streams {
    open: Vec<StreamHandle>,
    /// Whether the node has accepted any stream on this connection.
    proven: bool,
    series: Series,
}

/// The latest calls that have followed each other closely.
#[derive(Debug, Default)]
struct Series {
    calls: usize,
    ends_at: Option<Instant>,
}

impl Series {
    fn add_call(&mut self) {
        let now = Instant::now();
        if self.ends_at.is_some_and(|end| end <= now) {
            self.calls = 0;
        }
        self.calls = self.calls.saturating_add(1);
        self.ends_at = Some(now + SERIES_PAUSE);
    }
}

impl Multiplexer {
    pub fn new(failures: StreamFailures) -> Multiplexer {
        Multiplexer {
            streams: Mutex::default(),
            in_flight: Arc::default(),
            failures,
        }
    }

    fn submit(
        &self,
        node: &Connection,
        request: CallRequest,
        open: OpenStream,
    ) -> oneshot::Receiver<Delivery> {
        let (reply, delivery) = oneshot::channel();
        let slots = request.slots();
        let mut streams = self.streams.lock().expect("no panic while held");
        let Some((stream, slots)) = self.choose(&mut streams, node, slots, open) else {
            let _ = reply.send(Delivery::NotSent(request));
            return delivery;
        };
        let call = QueuedCall {
            request,
            slots,
            reply,
        };
        if let Err(closed) = stream.queue.send(call) {
            closed.0.hand_back();
        }
        delivery
    }

    /// Takes `slots` of a stream, which it opens if need be. `None` means a single call.
    fn choose<'s>(
        &self,
        streams: &'s mut Streams,
        node: &Connection,
        slots: usize,
        open: OpenStream,
    ) -> Option<(&'s StreamHandle, OwnedSemaphorePermit)> {
        if open == OpenStream::Never || slots > MAX_CALL_SLOTS {
            return None;
        }
        // The count includes the field itself.
        let in_flight = Arc::strong_count(&self.in_flight) - 1;
        streams.series.add_call();
        streams.open.retain(|stream| !stream.queue.is_closed());

        let has_slots = |stream: &StreamHandle| stream.free_slots.available_permits() >= slots;
        if !streams.open.iter().any(has_slots) {
            let is_busy = in_flight > 1 || streams.series.calls > SERIES_CALLS;
            let wanted = open == OpenStream::Always || is_busy;
            if !wanted || streams.open.len() >= MAX_STREAMS || self.failed_recently(node) {
                return None;
            }
            streams
                .open
                .push(StreamHandle::open(node, self.failures.clone()));
        }
        let stream = streams.open.iter().find(|stream| has_slots(stream))?;
        // Another runtime may be paused, and the stream's task with it.
        if stream.runtime != Handle::current().id() {
            return None;
        }

        let is_accepted = stream.accepted.load(Ordering::Relaxed);
        streams.proven |= is_accepted;
        let may_wait = open == OpenStream::Always || (streams.proven && in_flight >= HEAVY_LOAD);
        if !is_accepted && !may_wait {
            return None;
        }
        let taken = stream
            .free_slots
            .clone()
            .try_acquire_many_owned(slots as u32);
        Some((stream, taken.ok()?))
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
    free_slots: Arc<Semaphore>,
}

impl StreamHandle {
    fn open(node: &Connection, failures: StreamFailures) -> StreamHandle {
        let (queue, calls) = mpsc::unbounded_channel();
        let handle = StreamHandle {
            queue,
            runtime: Handle::current().id(),
            accepted: Arc::default(),
            free_slots: Arc::new(Semaphore::new(STREAM_SLOTS)),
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
            sent: 0,
            lone_answer_at: None,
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

/// A call that comes so soon after an answer was made in response to it.
const AT_ONCE: Duration = Duration::from_micros(200);

/// Packs queued calls into messages, and passes each answer to its caller.
struct StreamTask {
    calls: mpsc::UnboundedReceiver<QueuedCall>,
    messages: UnboundedSender<TxnStreamRequest>,
    /// The caller and the slots of each sent call, by number.
    unanswered: HashMap<u64, (oneshot::Sender<Delivery>, OwnedSemaphorePermit)>,
    sent: u64,
    /// When the last message arrived, if it answered the only call in flight.
    lone_answer_at: Option<Instant>,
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
        // Skip the yield if the only call in flight was just answered. There are probably no other
        // calls to collect, and a yield costs a system call and may wake another thread.
        let lone_answer_at = self.lone_answer_at.take();
        let continues_alone = lone_answer_at.is_some_and(|at| at.elapsed() < AT_ONCE);
        if !continues_alone {
            tokio::task::yield_now().await;
        }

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
        self.lone_answer_at = (self.unanswered.len() == 1).then(Instant::now);
        for answer in message.answers {
            self.deliver(answer);
        }
        Ok(())
    }

    fn send_message(&mut self, first: QueuedCall) {
        let mut calls = Vec::with_capacity(MESSAGE_SLOTS.min(1 + self.calls.len()));
        let mut slots = 0;
        let queued = std::iter::from_fn(|| self.calls.try_recv().ok());
        for call in std::iter::once(first).chain(queued) {
            if call.reply.is_closed() || self.messages.is_closed() {
                call.hand_back();
                continue;
            }
            self.sent += 1;
            slots += call.slots.num_permits();
            self.unanswered.insert(self.sent, (call.reply, call.slots));
            calls.push(StreamCall {
                number: self.sent,
                request: Some(call.request),
            });
            if slots >= MESSAGE_SLOTS {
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
            drop(slots);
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
