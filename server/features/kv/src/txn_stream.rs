//! `Kv.TxnStream`: many calls on one stream.
//!
//! - **Outcomes.** Each call runs through the same code as a single call, so it is answered only
//!   after its commit, and sessions apply. If the stream breaks, its calls are dropped like
//!   cancelled single calls. Their outcome is unknown.
//! - **A client that does not read** stops only its own stream. A task drives the started calls to
//!   their end, so none keeps a snapshot or a place in a shared queue.
//! - **Memory.** A call keeps its slots until the transport takes its answer. Without a free slot
//!   no call starts, and the node reads no further message. HTTP/2 flow control then stops the
//!   client. Large requests and answers also wait for the node's budget.
//! - **Rights** and the client's limits are checked for each call. A refusal leaves the stream
//!   open.
//! - **A bad message** ends the stream, but only after all earlier calls are answered.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights};
use calamus_host::metrics::calls::{Ending, StreamMeter};
use calamus_host::port::drain::{Drain, shutting_down};
use calamus_host::port::limits::Ticket;
use calamus_host::port::pass_on::Passage;
use calamus_host::status;
use calamus_memory::{Account, Reservation};
use calamus_proto::v1::{
    GetRequest, GetResponse, StreamAnswer, StreamCall, TxnStreamRequest, TxnStreamResponse,
    stream_answer, stream_call,
};
use calamus_proto::{STREAM_SLOTS, pin_in_place};
use calamus_replication::error::{TxnError, reason};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::get;
use crate::kv::{self, KvService};

/// The size limit of a message that has several answers.
const MESSAGE_BYTES: usize = 256 << 10;
/// How many gets of one stream may hold a large value. Their slots do not cover it, because its
/// size is known too late.
const LARGE_VALUES: usize = 8;

/// The task yields after this many answers, because heartbeats share its thread.
const YIELD_EVERY: usize = 128;

/// Starts the task that serves a stream, and returns its answers.
pub fn start(
    service: KvService,
    request: Request<Streaming<TxnStreamRequest>>,
) -> ReceiverStream<Result<TxnStreamResponse, Status>> {
    let ticket = request.extensions().get().cloned();
    let meter = request.extensions().get().cloned();
    let drain = request.extensions().get().cloned();
    let owner = StreamOwner {
        caller: Caller::of(&request),
        account: Account::of(&request),
        ticket,
        meter,
        drain,
        passage: request.extensions().get().cloned(),
    };
    let (responses, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = responses.closed() => {}
            served = serve(&service, &owner, request.into_inner(), &responses) => {
                if let Err(status) = served {
                    let _ = responses.send(Err(status)).await;
                }
            }
        }
    });
    ReceiverStream::new(stream)
}

/// The client of a stream, as the admission has seen it.
struct StreamOwner {
    caller: Caller,
    account: Account,
    ticket: Option<Arc<Ticket>>,
    meter: Option<StreamMeter>,
    drain: Option<Drain>,
    /// Set on a replica.
    passage: Option<Passage>,
}

async fn serve(
    service: &KvService,
    owner: &StreamOwner,
    mut requests: Streaming<TxnStreamRequest>,
    responses: &mpsc::Sender<Result<TxnStreamResponse, Status>>,
) -> Result<(), Status> {
    let large_values = Semaphore::new(LARGE_VALUES);
    // A call passes through these three in order.
    let mut waiting = VecDeque::<WaitingCall>::new();
    let mut running = FuturesUnordered::new();
    let mut finished = VecDeque::new();
    let mut taken_slots = 0;
    let mut unanswered_bytes = 0;
    let mut end = None;
    loop {
        while taken_slots < STREAM_SLOTS
            && let Some(call) = waiting.pop_front()
        {
            let slots = call
                .call
                .request
                .as_ref()
                .map_or(1, stream_call::Request::slots);
            taken_slots += slots;
            let work = pin_in_place(|| run(service, owner, call, slots, &large_values));
            // tokio's own budget would cut a batch of answers into small messages.
            running.push(tokio::task::unconstrained(work));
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
                let bytes: usize = finished.range(..count).map(|call| call.bytes).sum();
                unanswered_bytes -= bytes;
                if let Some(ticket) = &owner.ticket {
                    ticket.release(bytes);
                }

                let mut answers = Vec::with_capacity(count);
                for call in finished.drain(..count) {
                    taken_slots -= call.slots;
                    answers.push(*call.answer);
                }
                permit.send(Ok(TxnStreamResponse { answers }));
            }
            message = requests.message(), if end.is_none() && taken_slots < STREAM_SLOTS => {
                match message {
                    Ok(Some(message)) if message.calls.len() > STREAM_SLOTS => {
                        end = Some(Err(too_many(message.calls.len())));
                    }
                    Ok(Some(message)) => waiting = receive(owner, message, &mut unanswered_bytes),
                    Ok(None) => end = Some(Ok(())),
                    Err(status) => end = Some(Err(status)),
                }
            }
            else => return end.unwrap_or(Ok(())),
        }
    }
}

/// Returns the calls of a message, and adds their size to `unanswered_bytes`. If the client has
/// reached a limit, each call carries the refusal.
fn receive(
    owner: &StreamOwner,
    message: TxnStreamRequest,
    unanswered_bytes: &mut usize,
) -> VecDeque<WaitingCall> {
    let arrived = owner.meter.as_ref().and_then(|meter| meter.calls.now());
    let reservations = owner.account.take_requests();
    let memory: Option<Arc<[Reservation]>> = if reservations.is_empty() {
        None
    } else {
        Some(Arc::from(reservations))
    };

    let wait = |call: StreamCall| WaitingCall {
        bytes: call.encoded_len(),
        call: Box::new(call),
        arrived,
        refusal: None,
        memory: memory.clone(),
    };
    let mut waiting: VecDeque<WaitingCall> = message.calls.into_iter().map(wait).collect();
    *unanswered_bytes += waiting.iter().map(|call| call.bytes).sum::<usize>();

    let Some(ticket) = &owner.ticket else {
        return waiting;
    };
    if let Err(error) = ticket.keep(*unanswered_bytes) {
        let refusal = Arc::new(owner.caller.refuse(error));
        for call in &mut waiting {
            call.refusal = Some(refusal.clone());
        }
    }
    waiting
}

struct WaitingCall {
    call: Box<StreamCall>,
    /// The size of its request.
    bytes: usize,
    arrived: Option<Instant>,
    /// The limit that its client had reached when it arrived.
    refusal: Option<Arc<TxnError>>,
    /// The memory of its message, which all calls of that message share.
    memory: Option<Arc<[Reservation]>>,
}

/// An answer that waits for the transport, with the resources that its call still holds.
struct FinishedCall<'a> {
    answer: Box<StreamAnswer>,
    slots: usize,
    /// The size of its request.
    bytes: usize,
    _large_value: Option<SemaphorePermit<'a>>,
    _request_memory: Option<Arc<[Reservation]>>,
}

// Each is moved several times for a call.
const _: () = assert!(size_of::<WaitingCall>() <= 64 && size_of::<FinishedCall<'_>>() <= 64);

async fn run<'a>(
    service: &KvService,
    StreamOwner {
        caller,
        account,
        meter,
        drain,
        passage,
        ..
    }: &StreamOwner,
    WaitingCall {
        call,
        bytes,
        arrived,
        refusal,
        memory,
    }: WaitingCall,
    slots: usize,
    large_values: &'a Semaphore,
) -> FinishedCall<'a> {
    let StreamCall {
        number, request, ..
    } = *call;
    let mut large_value = None;
    let method = if matches!(request, Some(stream_call::Request::Get(_))) {
        crate::GET
    } else {
        crate::TXN
    };
    let admitted = match refusal {
        Some(error) => Err(Arc::unwrap_or_clone(error)),
        None => caller.check_token_time(),
    };
    let result = match admitted.map(|()| request) {
        Err(refusal) => Err(refusal),
        // The client then closes the stream.
        Ok(_) if drain.as_ref().is_some_and(Drain::has_begun) => Err(shutting_down()),
        Ok(Some(stream_call::Request::Txn(txn))) => {
            kv::run_txn(&service.node, caller, account, passage.as_ref(), txn)
                .await
                .map(stream_answer::Result::Txn)
        }
        Ok(Some(stream_call::Request::Get(get))) => {
            let turn = async { large_value = large_values.acquire().await.ok() };
            permitted_get(service, caller, account, get, turn)
                .await
                .map(stream_answer::Result::Get)
        }
        Ok(None) => Err(TxnError::invalid(
            reason::BAD_OPERATION,
            "the call has no request, or one that this version does not know; give txn or get; \
             nothing was changed",
        )),
    };
    let result =
        result.unwrap_or_else(|error| stream_answer::Result::Error(status::in_stream(&error)));

    if let (Some(meter), Some(arrived)) = (meter, arrived) {
        let code = if let stream_answer::Result::Error(error) = &result {
            error.code.into()
        } else {
            Code::Ok
        };
        meter.calls.end(
            method,
            (caller.who(), meter.from),
            arrived,
            Ending::of(code),
        );
    }
    FinishedCall {
        answer: Box::new(StreamAnswer {
            number,
            result: Some(result),
        }),
        slots,
        bytes,
        _large_value: large_value,
        _request_memory: memory,
    }
}

/// Checks a get before and after it runs: this node may apply a revocation, and newer data, while
/// the get waits.
async fn permitted_get(
    service: &KvService,
    caller: &Caller,
    account: &Account,
    get: GetRequest,
    turn: impl Future,
) -> Result<GetResponse, TxnError> {
    let wanted = caller
        .is_active()
        .then(|| (get.tree.clone(), get.key.clone()));
    let check = |rights: &Rights| match &wanted {
        Some((tree, key)) => rights.key(Action::Read, tree, key),
        None => Ok(()),
    };
    caller.require(check)?;
    let answer = get::run(service, account, get, turn).await;
    caller.check_rights_are_recent()?;
    caller.require(check)?;
    answer
}

/// How many answers go into the next message: at least one, however large.
fn next_message_length(finished: &VecDeque<FinishedCall<'_>>) -> usize {
    let mut bytes = 0;
    for (earlier, call) in finished.iter().enumerate() {
        bytes += call.answer.encoded_len();
        if bytes > MESSAGE_BYTES {
            return earlier.max(1);
        }
    }
    finished.len().max(1)
}

fn too_many(calls: usize) -> Status {
    let text = format!(
        "a message of the stream has {calls} calls and the limit is {STREAM_SLOTS}; neither they \
         nor later calls ran; send them in smaller messages on a new stream"
    );
    status::of_txn_error(&TxnError::invalid(reason::BAD_OPERATION, text))
}
