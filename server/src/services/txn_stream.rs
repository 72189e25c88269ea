//! `Kv.TxnStream`: many calls on one stream.
//!
//! - **Outcomes.** Each call runs through the same code as a single call, so it is answered only after its commit, and
//!   sessions apply. If the stream breaks, its calls are dropped like cancelled single calls. Their outcome is unknown.
//! - **A client that does not read** stops only its own stream. A task drives the started calls to their end, so none
//!   keeps a snapshot or a place in a shared queue.
//! - **Memory.** A call keeps its slots until the transport takes its answer. Without a free slot no call starts, and
//!   the node reads no further message. HTTP/2 flow control then stops the client.
//! - **A bad message** ends the stream, but only after all earlier calls are answered.

use std::collections::VecDeque;

use calamus_proto::STREAM_SLOTS;
use calamus_proto::v1::{StreamAnswer, StreamCall, TxnStreamRequest, TxnStreamResponse, stream_answer, stream_call};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use super::{get, status};

/// The size limit of a message that has several answers.
const MESSAGE_BYTES: usize = 256 << 10;
/// How many gets of one stream may hold a large value. Their slots do not cover it, because its size is known too late.
const LARGE_VALUES: usize = 8;

/// The task yields after this many answers, because heartbeats share its thread.
const YIELD_EVERY: usize = 128;

/// Starts the task that serves a stream, and returns its answers.
pub fn start(node: Node, requests: Streaming<TxnStreamRequest>) -> BoxStream<TxnStreamResponse> {
    let (responses, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = responses.closed() => {}
            served = serve(&node, requests, &responses) => {
                if let Err(status) = served {
                    let _ = responses.send(Err(status)).await;
                }
            }
        }
    });
    Box::pin(ReceiverStream::new(stream))
}

async fn serve(
    node: &Node,
    mut requests: Streaming<TxnStreamRequest>,
    responses: &mpsc::Sender<Result<TxnStreamResponse, Status>>,
) -> Result<(), Status> {
    let large_values = Semaphore::new(LARGE_VALUES);
    // A call passes through these three in order.
    let (mut waiting, mut running, mut finished) =
        (VecDeque::<StreamCall>::new(), FuturesUnordered::new(), VecDeque::new());
    let (mut taken_slots, mut end) = (0, None);
    loop {
        while taken_slots < STREAM_SLOTS
            && let Some(call) = waiting.pop_front()
        {
            let slots = call.request.as_ref().map_or(1, stream_call::Request::slots);
            taken_slots += slots;
            // tokio's own budget would cut a batch of answers into small messages.
            running.push(tokio::task::unconstrained(run(node, call, slots, &large_values)));
        }
        tokio::select! {
            // Collect all answers that are ready before sending any.
            biased;
            Some(call) = running.next() => {
                finished.push_back(call);
                if finished.len().is_multiple_of(YIELD_EVERY) {
                    tokio::task::yield_now().await;
                }
            }
            Ok(permit) = responses.reserve(), if !finished.is_empty() => {
                let count = next_message_length(&finished);
                let calls = finished.drain(..count).inspect(|call| taken_slots -= call.slots);
                permit.send(Ok(TxnStreamResponse { answers: calls.map(|call| call.answer).collect() }));
            }
            message = requests.message(), if end.is_none() && taken_slots < STREAM_SLOTS => match message {
                Ok(Some(message)) if message.calls.len() > STREAM_SLOTS => end = Some(Err(too_many(message.calls.len()))),
                Ok(Some(message)) => waiting = message.calls.into(),
                last => end = Some(last.map(drop)),
            },
            else => return end.unwrap_or(Ok(())),
        }
    }
}

/// An answer that waits for the transport, with the resources that its call still holds.
struct FinishedCall<'a> {
    answer: StreamAnswer,
    slots: usize,
    _large_value: Option<SemaphorePermit<'a>>,
}

async fn run<'a>(node: &Node, call: StreamCall, slots: usize, large_values: &'a Semaphore) -> FinishedCall<'a> {
    let mut large_value = None;
    let result = match call.request {
        Some(stream_call::Request::Txn(txn)) => node.txn(txn).await.map(stream_answer::Result::Txn),
        Some(stream_call::Request::Get(get)) => {
            let memory = async { large_value = large_values.acquire().await.ok() };
            get::run(node, get, memory).await.map(stream_answer::Result::Get)
        }
        None => Err(TxnError::invalid(
            reason::BAD_OPERATION,
            "the call has no request, or one that this version does not know; give txn or get; nothing was changed",
        )),
    };
    let result = result.unwrap_or_else(|error| stream_answer::Result::Error(status::in_stream(&error)));
    FinishedCall {
        answer: StreamAnswer { number: call.number, result: Some(result) },
        slots,
        _large_value: large_value,
    }
}

/// How many answers go into the next message: at least one, however large.
fn next_message_length(finished: &VecDeque<FinishedCall<'_>>) -> usize {
    let mut bytes = 0;
    let fitting = finished.iter().take_while(|call| {
        bytes += call.answer.encoded_len();
        bytes <= MESSAGE_BYTES
    });
    fitting.count().max(1)
}

fn too_many(calls: usize) -> Status {
    let text = format!(
        "a message of the stream has {calls} calls and the limit is {STREAM_SLOTS}; neither they nor later calls ran; \
         send them in smaller messages on a new stream"
    );
    status::of_txn_error(&TxnError::invalid(reason::BAD_OPERATION, text))
}
