//! The reads of one attempt, on one `Snapshots.Read` stream.

use calamus_proto::v1::{ReadCheck, SnapshotRequest, SnapshotResponse};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::Setback;
use crate::api::client::Client;
use crate::model::outcome::{Failure, TxnError};
use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::Connection;

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    stream: Option<Stream>,
    checks: Vec<ReadCheck>,
    /// After a failed read, all further ones fail in the same way.
    setback: Option<Setback>,
}

#[derive(Debug)]
struct Stream {
    node: Connection,
    requests: UnboundedSender<SnapshotRequest>,
    answers: Streaming<SnapshotResponse>,
    /// Includes the requests whose callers have stopped waiting.
    unanswered: usize,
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
        &mut self,
        client: &Client,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, TxnError> {
        if let Some(setback) = &self.setback {
            return Err(setback.clone().into_error());
        }
        let answer = match &mut self.stream {
            Some(stream) => stream.ask(client, request).await,
            None => Box::pin(self.open(client, request)).await,
        };
        match answer {
            Ok(answer) => {
                // The cluster refuses an empty check, so no read can go unchecked.
                self.checks.push(answer.check.clone().unwrap_or_default());
                Ok(answer)
            }
            Err(setback) => Err(self.setback.insert(setback).clone().into_error()),
        }
    }

    async fn open(
        &mut self,
        client: &Client,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, Setback> {
        let open = |node: Connection, _| Stream::open(node, request.clone());
        let opened = client.retrier.read(open).await;
        let (stream, answer) =
            opened.map_err(|error| Setback::Final(TxnError::NotCommitted(error.0)))?;
        self.stream = Some(stream);
        Ok(answer)
    }

    /// Releases the snapshot, and returns the checks of all reads.
    pub fn end(&mut self, client: &Client) -> Result<Vec<ReadCheck>, Setback> {
        if let Some(Stream { mut answers, .. }) = self.stream.take() {
            // A stream that is dropped before its end is reset, which proxies may count as abuse.
            let limit = client.options().attempt_timeout;
            tokio::spawn(timeout(
                limit,
                async move { answers.message().await.is_ok() },
            ));
        }
        match self.setback.take() {
            Some(setback) => Err(setback),
            None => Ok(std::mem::take(&mut self.checks)),
        }
    }
}

impl Stream {
    async fn open(
        node: Connection,
        first: SnapshotRequest,
    ) -> Result<(Stream, SnapshotResponse), Status> {
        let (requests, body) = unbounded();
        requests.unbounded_send(first).expect("the channel is new");
        let answers = node
            .snapshots()
            .read(node.request(body))
            .await?
            .into_inner();
        let mut stream = Stream {
            node,
            requests,
            answers,
            unanswered: 1,
        };
        let answer = stream.last_answer().await?;
        Ok((stream, answer))
    }

    async fn ask(
        &mut self,
        client: &Client,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, Setback> {
        // If the stream has ended, its answers say why.
        let _ = self.requests.unbounded_send(request);
        self.unanswered += 1;
        let limit = client.options().attempt_timeout;
        let error = match timeout(limit, self.last_answer()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => AttemptError::of(&status, self.node.address()),
            Err(_) => AttemptError::silent(self.node.address(), limit),
        };
        let discovery = client.discovery();
        if error.broken {
            discovery.failed(self.node.address(), false);
        }
        let error = discovery.pool.evict_if_broken(&self.node, error);
        if error.retryable {
            return Err(Setback::Again(error.failure));
        }
        Err(Setback::Final(TxnError::NotCommitted(error.failure)))
    }

    async fn last_answer(&mut self) -> Result<SnapshotResponse, Status> {
        loop {
            let Some(answer) = self.answers.message().await? else {
                return Err(Status::unavailable("the node has ended the snapshot"));
            };
            self.unanswered -= 1;
            if self.unanswered == 0 {
                return Ok(answer);
            }
        }
    }
}
