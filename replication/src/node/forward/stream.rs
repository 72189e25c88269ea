//! A follower's end of a `ForwardStream`. `service/forwards.rs` is the leader's end.
//!
//! A stream belongs to one leader and one term, and each of its messages names that term.
//!
//! # No write is sent twice
//!
//! A stream takes a write only after the leader has accepted the call, and while it has room. It
//! gives any other write back at once, and that one takes a single call. A write that it has taken
//! never goes another way. So a leader that refuses the call has seen no write, whatever its release
//! and its refusal are.
//!
//! # Outcomes
//!
//! A write counts as sent from the moment that the transport takes its message. That and the end of
//! the stream happen under one lock, and an ended stream gives the transport nothing.
//!
//! | event | a write that was sent | one that was not |
//! | --- | --- | --- |
//! | the leader answers it | that outcome | |
//! | the leader ends the stream, and says that it has answered all that it started | not committed | not committed |
//! | the stream ends in any other way, or a later term has a leader | unknown | not committed |
//! | its time is up, or its caller leaves | unknown; the leader is told, and skips it if it still can | never sent |
//!
//! # Batches
//!
//! The transport takes all writes that have gathered when it is ready for a message. No timer holds
//! one back. While other writes are under way, the tasks that can run at once go first, because each
//! may add a write.
//!
//! # Its life
//!
//! The forwarder and the callers that wait own the stream, and it ends with the last of them. So a
//! stream that is replaced still delivers its answers. Its task holds no part of the database.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::raft::v1::{Envelope, ForwardStreamRequest};
use calamus_proto::v1::{TxnRequest, TxnResponse};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;
use tracing::Instrument;

use super::ledger::{Ledger, Phase, Reply};
use super::outcomes::{broken, lost, not_run, replaced};
use super::window::says_rest_not_run;
use crate::consensus::LeaderInfo;
use crate::error::TxnError;
use crate::transport::AbortOnDrop;

/// The least time between two streams to one leader. One that lacks the call is asked this often.
pub(super) const OPENING_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ForwardStream {
    opened: Instant,
    shared: Arc<Shared>,
    _receiving: AbortOnDrop,
}

/// What the callers, the transport and the receiving task share.
struct Shared {
    leader: LeaderInfo,
    ledger: Mutex<Ledger>,
    /// Wakes the transport when there is something to send, or the stream has ended.
    news: Notify,
}

impl ForwardStream {
    /// Begins to open a stream, which ends when `superseded` resolves. It counts the messages that it
    /// sends in `messages`.
    pub fn open(
        client: RaftClient<Channel>,
        envelope: Envelope,
        leader: LeaderInfo,
        superseded: impl Future<Output = ()> + Send + 'static,
        messages: Arc<AtomicU64>,
    ) -> Self {
        let opened = Instant::now();
        let term = leader.term.0;
        let shared = Arc::new(Shared {
            leader,
            ledger: Mutex::new(Ledger::new(opened)),
            news: Notify::new(),
        });

        let contents = futures::stream::unfold(Arc::clone(&shared), |shared| async move {
            let message = shared.next_message().await?;
            Some((message, shared))
        });
        let requests = contents.map(move |mut message| {
            message.envelope = Some(envelope.clone());
            message.term = term;
            messages.fetch_add(1, Relaxed);
            message
        });

        let receiving = Arc::clone(&shared).run(client, requests, superseded);
        Self {
            opened,
            shared,
            _receiving: AbortOnDrop(tokio::spawn(receiving.in_current_span())),
        }
    }

    pub fn leader(&self) -> &LeaderInfo {
        &self.shared.leader
    }

    /// Whether a new stream should take the place of this one.
    pub fn is_spent(&self, now: Instant) -> bool {
        let ledger = self.shared.ledger.lock();
        let has_ended = ledger.phase() == Phase::Ended;
        ledger.hangs(now) || (has_ended && now >= self.opened + OPENING_INTERVAL)
    }

    /// Queues a write of `bytes`, or gives it back unsent.
    pub fn try_send(
        self: Arc<Self>,
        txn: Box<TxnRequest>,
        bytes: usize,
        system: bool,
        now: Instant,
    ) -> Result<QueuedWrite, Box<TxnRequest>> {
        let mut ledger = self.shared.ledger.lock();
        let had_news = ledger.has_news();
        let (number, reply) = ledger.add(txn, bytes, system, now)?;
        drop(ledger);
        if !had_news {
            self.shared.news.notify_one();
        }
        Ok(QueuedWrite {
            stream: self,
            number,
            reply,
        })
    }
}

impl Drop for ForwardStream {
    /// The transport owns the requests, and cancels the call only after they have ended.
    fn drop(&mut self) {
        self.shared.ledger.lock().close();
        self.shared.news.notify_one();
    }
}

impl Shared {
    /// Waits for something to send. Returns `None` once the stream has ended.
    async fn next_message(&self) -> Option<ForwardStreamRequest> {
        let mut has_yielded = false;
        loop {
            let has_news = {
                let mut ledger = self.ledger.lock();
                if ledger.phase() == Phase::Ended {
                    return None;
                }
                if ledger.has_news() && (has_yielded || !ledger.is_busy()) {
                    return Some(ledger.take_message());
                }
                ledger.has_news()
            };
            if has_news {
                // tokio runs a woken task next, so each write would get a message of its own.
                tokio::task::yield_now().await;
            } else {
                self.news.notified().await;
            }
            has_yielded = has_news;
        }
    }

    /// Runs the stream to its end, and then fails the writes that have no answer.
    async fn run(
        self: Arc<Self>,
        client: RaftClient<Channel>,
        requests: impl Stream<Item = ForwardStreamRequest> + Send + 'static,
        superseded: impl Future<Output = ()>,
    ) {
        let leader = &self.leader;
        let (of_sent, of_unsent) = tokio::select! {
            biased;
            Err(status) = self.exchange(client, requests) => {
                tracing::debug!(%status, "a stream of forwarded writes has ended");
                let of_unsent = not_run(leader, status.message());
                if says_rest_not_run(&status) {
                    (of_unsent.clone(), of_unsent)
                } else {
                    (broken(leader, &status), of_unsent)
                }
            }
            () = superseded => (replaced(leader), not_run(leader, "another node leads now")),
        };
        self.ledger.lock().fail(&of_sent, &of_unsent);
        self.news.notify_one();
    }

    /// Makes the call, and gives each answer to its caller.
    async fn exchange(
        &self,
        mut client: RaftClient<Channel>,
        requests: impl Stream<Item = ForwardStreamRequest> + Send + 'static,
    ) -> Result<!, Status> {
        let mut responses = client.forward_stream(requests).await?.into_inner();
        self.ledger.lock().open();
        while let Some(response) = responses.message().await? {
            let now = Instant::now();
            self.ledger
                .lock()
                .receive(&self.leader, response.answers, now)?;
            // The transport may hold megabytes of answers, and reading them never yields.
            tokio::task::coop::consume_budget().await;
        }
        Err(Status::unavailable("it has ended the stream"))
    }
}

/// A write that a stream has taken. Dropping it before its answer abandons it.
pub(super) struct QueuedWrite {
    stream: Arc<ForwardStream>,
    number: u64,
    reply: oneshot::Receiver<Reply>,
}

impl QueuedWrite {
    /// Waits for the outcome. The caller limits the wait.
    pub async fn answer(mut self) -> Result<TxnResponse, TxnError> {
        let reply = (&mut self.reply).await;
        let leader = self.stream.leader();
        match reply.expect("the ledger answers each write that has a caller") {
            Reply::Response(response) => Ok(response),
            Reply::Encoded(bytes) => {
                TxnResponse::decode(bytes).map_err(|error| lost(leader, &error.to_string()))
            }
            Reply::Failed(error) => Err(error),
        }
    }
}

impl Drop for QueuedWrite {
    fn drop(&mut self) {
        if self.reply.is_terminated() {
            return;
        }
        let shared = &self.stream.shared;
        shared.ledger.lock().abandon(self.number);
        shared.news.notify_one();
    }
}
