//! The reads of one attempt, on one `Snapshots.Read` stream.
//!
//! Each read joins a queue. The caller that holds the stream sends all of that queue, and hands out
//! answers until it has its own. So concurrent reads share a round trip, and any may be dropped.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use calamus_proto::v1::{ReadCheck, SnapshotRequest, SnapshotResponse};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::Setback;
use crate::api::client::Client;
use crate::model::outcome::{Failure, TxnError};
use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::Connection;

type Queue = VecDeque<(SnapshotRequest, oneshot::Sender<SnapshotResponse>)>;

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    unanswered: Mutex<Queue>,
    state: tokio::sync::Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    stream: Option<Stream>,
    checks: Vec<ReadCheck>,
    /// After a failed read, all further ones fail in the same way.
    setback: Option<Setback>,
    has_ended: bool,
}

#[derive(Debug)]
struct Stream {
    node: Connection,
    requests: UnboundedSender<SnapshotRequest>,
    answers: Streaming<SnapshotResponse>,
    /// How many of the unanswered requests it has sent.
    sent: usize,
}

pub(super) fn has_ended() -> TxnError {
    let text = "this transaction has ended; use it only inside the closure that has received it";
    TxnError::NotCommitted(Failure::new(
        "transaction_ended",
        text,
        Code::FailedPrecondition,
    ))
}

impl Snapshot {
    pub async fn read(
        &self,
        client: &Client,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, TxnError> {
        let (reply, mut own) = oneshot::channel();
        self.queue().push_back((request, reply));
        // This lets the reads that were joined with this one into the queue.
        tokio::task::yield_now().await;
        let mut state = self.state.lock().await;
        loop {
            if state.has_ended {
                return Err(has_ended());
            }
            if let Ok(answer) = own.try_recv() {
                return Ok(answer);
            }
            if let Some(setback) = &state.setback {
                return Err(setback.clone().into_error());
            }
            match self.next_answer(client, &mut state.stream).await {
                Ok(answer) => {
                    // The cluster refuses an empty check, so no read can go unchecked.
                    state.checks.push(answer.check.clone().unwrap_or_default());
                    let (_, reply) = self.queue().pop_front().expect("this read is unanswered");
                    let _ = reply.send(answer);
                }
                Err(setback) => state.setback = Some(setback),
            }
        }
    }

    /// Releases the snapshot, and returns the checks of all reads.
    pub async fn end(&self, client: &Client) -> Result<Vec<ReadCheck>, Setback> {
        let mut state = self.state.lock().await;
        state.has_ended = true;
        if let Some(Stream { mut answers, .. }) = state.stream.take() {
            // A stream that is dropped before its end is reset, which proxies may count as abuse.
            let limit = client.options().attempt_timeout;
            tokio::spawn(timeout(
                limit,
                async move { answers.message().await.is_ok() },
            ));
        }
        match state.setback.take() {
            Some(setback) => Err(setback),
            None => Ok(std::mem::take(&mut state.checks)),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.unanswered
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the queue from `start` on, and returns its length.
    fn send(&self, start: usize, requests: &UnboundedSender<SnapshotRequest>) -> usize {
        let queue = self.queue();
        for (request, _) in queue.range(start..) {
            // If the stream has ended, its answers say why.
            let _ = requests.unbounded_send(request.clone());
        }
        queue.len()
    }

    async fn next_answer(
        &self,
        client: &Client,
        stream: &mut Option<Stream>,
    ) -> Result<SnapshotResponse, Setback> {
        if let Some(stream) = stream {
            stream.sent = self.send(stream.sent, &stream.requests);
            return stream.receive_in_time(client).await;
        }
        let opened = client.retrier.read(|node, _| self.open(node)).await;
        let (opened, answer) =
            opened.map_err(|error| Setback::Final(TxnError::NotCommitted(error.0)))?;
        *stream = Some(opened);
        Ok(answer)
    }

    async fn open(&self, node: Connection) -> Result<(Stream, SnapshotResponse), Status> {
        let (requests, body) = unbounded();
        let sent = self.send(0, &requests);
        let answers = node
            .snapshots()
            .read(node.request(body))
            .await?
            .into_inner();
        let mut stream = Stream {
            node,
            requests,
            answers,
            sent,
        };
        let answer = stream.receive().await?;
        Ok((stream, answer))
    }
}

impl Stream {
    async fn receive_in_time(&mut self, client: &Client) -> Result<SnapshotResponse, Setback> {
        let limit = client.options().attempt_timeout;
        let error = match timeout(limit, self.receive()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => AttemptError::of(&status, self.node.address()),
            Err(_) => AttemptError::silent(self.node.address(), limit),
        };
        let discovery = client.discovery();
        if error.broken {
            discovery.failed(self.node.address(), false);
        }
        let mut error = discovery.pool.evict_if_broken(&self.node, error);
        discovery.explain(&mut error.failure, self.node.address());
        if error.retryable {
            return Err(Setback::Again(error.failure));
        }
        Err(Setback::Final(TxnError::NotCommitted(error.failure)))
    }

    async fn receive(&mut self) -> Result<SnapshotResponse, Status> {
        let Some(answer) = self.answers.message().await? else {
            return Err(Status::unavailable("the node has ended the snapshot"));
        };
        self.sent -= 1;
        Ok(answer)
    }
}
