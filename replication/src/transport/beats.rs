//! Carries the heartbeats of all groups from one node to another, in one `Beat` stream.
//!
//! The groups' timers are aligned, so their heartbeats fall into few messages. The receiver answers
//! each in a task of its own, and sends the answers that are ready. So none waits for a slower
//! group. The stream belongs to the default database's service, but never touches its consensus.
//! `node/service/beats.rs` is the receiving end.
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
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::AbortOnDrop;

/// How long a message waits for more heartbeats or answers.
const LINGER: Duration = Duration::from_millis(1);
const MAX_PER_MESSAGE: usize = 128;
/// The most heartbeats that wait to be sent, or to be answered. A hung group has about ten.
pub(crate) const MAX_WAITING: usize = 16_384;

pub(crate) fn batches<T>(items: impl Stream<Item = T>) -> impl Stream<Item = Vec<T>> {
    tokio_stream::StreamExt::chunks_timeout(items, MAX_PER_MESSAGE, LINGER)
}

/// The sending end, for one node. A heartbeat opens a new stream if the last one has ended.
pub(crate) struct Beats {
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

    pub(crate) async fn send(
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
