//! Carries the heartbeats of all groups from one node to another, in one `Beat` stream.
//!
//! The groups' timers are aligned, so their heartbeats fall into few messages. The receiver answers
//! each in a task of its own, and sends the answers that are ready. So none waits for a slower
//! group. The stream belongs to the default database's service, but never touches its consensus.
//!
//! # Correctness
//!
//! A heartbeat passes the same checks as a single call. Its number is unique in its stream, and the
//! senders that wait end with that stream. So an answer reaches only its own heartbeat. Reads are
//! confirmed by the probes of `raft::questions`, which never travel here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::closed;
use crate::node::service::{CertifiedName, RaftService};
use crate::raft::budget::AbortOnDrop;
use crate::types;

/// How long a message waits for more heartbeats or answers.
const LINGER: Duration = Duration::from_millis(1);
const MAX_PER_MESSAGE: usize = 128;
/// The most heartbeats that wait to be sent, or to be answered. A hung group has about ten.
const MAX_WAITING: usize = 16_384;

fn batches<T>(items: impl Stream<Item = T>) -> impl Stream<Item = Vec<T>> {
    tokio_stream::StreamExt::chunks_timeout(items, MAX_PER_MESSAGE, LINGER)
}

/// The sending end, for one node. A heartbeat opens a new stream if the last one has ended.
pub(super) struct Beats {
    client: RaftClient<Channel>,
    envelope: wire::Envelope,
    stream: Arc<Mutex<Option<OpenStream>>>,
}

struct OpenStream {
    queue: mpsc::Sender<wire::GroupHeartbeat>,
    last_number: u64,
    waiting: BTreeMap<u64, oneshot::Sender<wire::GroupAnswer>>,
    _receiving: AbortOnDrop,
}

impl Beats {
    pub(super) fn new(client: RaftClient<Channel>, envelope: wire::Envelope) -> Self {
        Self {
            client,
            envelope,
            stream: Arc::default(),
        }
    }

    pub(super) async fn send(
        &self,
        group: &str,
        request: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let Ok(answer) = self.enqueue(group, request).await else {
            return Err(Status::unavailable("the node takes no heartbeats"));
        };
        let refusal = || Status::new(Code::from(answer.code), answer.message);
        answer.response.ok_or_else(refusal)
    }

    fn enqueue(
        &self,
        group: &str,
        request: wire::AppendRequest,
    ) -> oneshot::Receiver<wire::GroupAnswer> {
        let mut stream = self.stream.lock();
        let stream = stream.get_or_insert_with(|| self.open());
        while let Some(oldest) = stream.waiting.first_entry()
            && oldest.get().is_closed()
        {
            oldest.remove();
        }

        stream.last_number += 1;
        let mut heartbeat = wire::GroupHeartbeat::default();
        heartbeat.number = stream.last_number;
        heartbeat.group = group.to_owned();
        heartbeat.request = Some(request);
        let (waiter, answer) = oneshot::channel();
        if stream.queue.try_send(heartbeat).is_ok() {
            stream.waiting.insert(stream.last_number, waiter);
        }
        answer
    }

    fn open(&self) -> OpenStream {
        let (queue, queued) = mpsc::channel(MAX_WAITING);
        let envelope = self.envelope.clone();
        let requests = batches(ReceiverStream::new(queued)).map(move |heartbeats| {
            let mut request = wire::BeatRequest::default();
            request.envelope = Some(envelope.clone());
            request.heartbeats = heartbeats;
            request
        });
        let client = self.client.clone();
        let stream = Arc::clone(&self.stream);
        let receiving = tokio::spawn(async move {
            if let Err(status) = exchange(client, requests, &stream).await {
                tracing::debug!(%status, "a stream of heartbeats has ended");
            }
            *stream.lock() = None;
        });
        OpenStream {
            queue,
            last_number: 0,
            waiting: BTreeMap::new(),
            _receiving: AbortOnDrop(receiving),
        }
    }
}

impl Drop for Beats {
    fn drop(&mut self) {
        *self.stream.lock() = None;
    }
}

/// Runs the call, and gives each answer to the sender that waits for it.
async fn exchange(
    mut client: RaftClient<Channel>,
    requests: impl Stream<Item = wire::BeatRequest> + Send + 'static,
    stream: &Mutex<Option<OpenStream>>,
) -> Result<(), Status> {
    let mut responses = client.beat(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let mut stream = stream.lock();
        let Some(stream) = stream.as_mut() else { break };
        for answer in response.answers {
            if let Some(waiter) = stream.waiting.remove(&answer.number) {
                // The sender may have given up.
                let _ = waiter.send(answer);
            }
        }
    }
    Ok(())
}

/// The receiving end. Only a message from a wrong node ends the stream.
pub(crate) fn answers(
    default: RaftService,
    request: Request<Streaming<wire::BeatRequest>>,
) -> BoxStream<'static, Result<wire::BeatResponse, Status>> {
    let name: Option<CertifiedName> = request.extensions().get().cloned();
    let core = default.core.clone();
    let caller = name.clone();
    let messages = request.into_inner().map(move |message| {
        let message = message?;
        check_sender(&default, caller.as_ref(), message.envelope)?;
        let heartbeats = futures::stream::iter(message.heartbeats);
        Ok::<_, Status>(heartbeats.map(Ok::<_, Status>))
    });
    let answering = messages.try_flatten().map_ok(move |heartbeat| {
        let groups = core.groups.get();
        let service = groups.and_then(|groups| groups.service(&heartbeat.group));
        let task = tokio::spawn(answer(service, name.clone(), heartbeat.request));
        async move {
            let result = task.await.unwrap_or_else(|_| Err(closed::status()));
            Ok::<_, Status>(to_wire(heartbeat.number, result))
        }
    });
    let responses = batches(answering.try_buffer_unordered(MAX_WAITING)).map(|ready| {
        let mut response = wire::BeatResponse::default();
        response.answers = ready.into_iter().collect::<Result<_, Status>>()?;
        Ok(response)
    });
    responses.boxed()
}

fn check_sender(
    default: &RaftService,
    name: Option<&CertifiedName>,
    envelope: Option<wire::Envelope>,
) -> Result<(), Status> {
    default.check_name(name, envelope.as_ref())?;
    let peers = &default.core.peers;
    let envelope = envelope.map(|envelope| wire::Envelope {
        to: peers.this().0,
        ..envelope
    });
    types::check_envelope(envelope.as_ref(), peers.cluster(), peers.this())?;
    Ok(())
}

async fn answer(
    service: Option<Arc<RaftService>>,
    name: Option<CertifiedName>,
    request: Option<wire::AppendRequest>,
) -> Result<wire::AppendResponse, Status> {
    let service = service.ok_or_else(closed::status)?;
    let request = request.unwrap_or_default();
    service.check_name(name.as_ref(), request.envelope.as_ref())?;
    let limit = service.core.config.answer_limit;
    tokio::time::timeout(limit, service.answer_heartbeat(request))
        .await
        .map_err(|_| Status::deadline_exceeded("the consensus of this database does not answer"))?
}

fn to_wire(number: u64, result: Result<wire::AppendResponse, Status>) -> wire::GroupAnswer {
    let mut answer = wire::GroupAnswer::default();
    answer.number = number;
    match result {
        Ok(response) => answer.response = Some(response),
        Err(status) => {
            answer.code = status.code().into();
            answer.message = status.message().to_owned();
        }
    }
    answer
}
