//! Retries and resolves one transaction of a session until its outcome is known.

use std::time::Duration;

use calamus_proto::v1::{ResolveRequest, TxnRequest};
use tokio::time::Instant;
use tonic::Code;

use super::Session;
use crate::api::client::{committed, with_timeout};
use crate::model::committed::Committed;
use crate::model::options::MAX_TIMEOUT;
use crate::model::outcome::{Failure, TxnError};
use crate::retries::call::{IfUnknown, Tries, rpc};
use crate::transport::attempt_error::{AttemptError, GONE};
use crate::transport::connections::Connection;

/// Failure reason: the log records that the transaction never runs.
const RESOLVED: &str = "resolved";
/// Failure reason: another transaction has this sequence, because the session was resumed from an
/// outdated state.
const REUSED: &str = "sequence_reused";

/// A transaction that has a sequence. It executes at most once, however many tasks call
/// [`Pending::run`]. Use it from one process at a time, because a process cannot know which copies
/// another one has in flight.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent until `run` is awaited"]
pub struct Pending {
    pub(super) session: Session,
    pub(super) sequence: u64,
    pub(super) deadline: Duration,
}

impl Pending {
    /// The transaction's sequence number.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Sets the deadline of [`Pending::run`] and [`Pending::resolve`].
    pub fn deadline(self, deadline: Duration) -> Pending {
        Pending { deadline, ..self }
    }

    /// The request message; `None` once the transaction is marked as answered.
    #[doc(hidden)]
    #[must_use]
    pub fn request(&self) -> Option<TxnRequest> {
        let sequences = self.session.sequences();
        sequences
            .unanswered
            .get(&self.sequence)
            .map(|unanswered| unanswered.request.clone())
    }

    /// Sends the transaction, and retries until its outcome is known or the deadline expires.
    ///
    /// # Errors
    /// As [`Session::txn`].
    #[calamus_proto::compiled_once]
    pub async fn run(&self) -> Result<Committed, TxnError> {
        let end = Instant::now() + self.deadline.min(MAX_TIMEOUT);
        let Some((request, earlier)) = self.begin_run() else {
            let message = format!(
                "sequence {} of session {} is marked as answered",
                self.sequence,
                self.session.id()
            );
            return Err(TxnError::Unknown(Failure::new(
                "sequence_answered",
                message,
                Code::FailedPrecondition,
            )));
        };

        let client = &self.session.inner.client;
        let call = |node: Connection, budget: Duration| {
            let mut copy = with_timeout(&request, budget);
            copy.session = Some(self.session.tag(self.sequence));
            node.txn(copy, client.open_stream)
        };
        let result = client
            .retrier
            .run(IfUnknown::Repeat, self.deadline, call)
            .await;
        let (Ok((_, tries)) | Err((_, tries))) = result;
        let still_in_flight = self.end_run(tries, result.is_ok());
        let lost = still_in_flight || earlier;

        let AttemptError {
            retryable, failure, ..
        } = match result {
            Ok((response, _)) => {
                let done = committed(client, response, tries)?;
                if done.txn_id != 0 || !lost {
                    return Ok(done);
                }
                // This copy changed nothing, but a copy in flight could find different data and
                // change it.
                let resolved = self.resolve_by(end, tries).await?;
                return Ok(resolved.unwrap_or(done));
            }
            Err((error, _)) => error,
        };

        let reason = failure.reason.as_str();
        let reused_after_loss = reason == REUSED && lost;
        if GONE.contains(&reason) || reused_after_loss {
            return Err(TxnError::Unknown(failure));
        }
        if retryable {
            // The deadline expired. A temporarily rejected copy may have been delivered twice
            // between nodes, and still run.
            let never_sent = tries.sent == 0 && !earlier;
            return Err(if never_sent {
                TxnError::NotCommitted(failure)
            } else {
                TxnError::Unknown(failure)
            });
        }
        if !lost || reason == RESOLVED {
            return Err(TxnError::NotCommitted(failure));
        }
        self.resolve_by(end, tries)
            .await?
            .ok_or(TxnError::NotCommitted(failure))
    }

    /// Makes the outcome final without sending the transaction. Returns `None` if it did not
    /// commit; then it never will.
    ///
    /// # Errors
    /// [`TxnError::Unknown`] if the deadline expires or the session is gone.
    pub async fn resolve(&self) -> Result<Option<Committed>, TxnError> {
        let end = Instant::now() + self.deadline.min(MAX_TIMEOUT);
        self.resolve_by(end, Tries::default()).await
    }

    async fn resolve_by(&self, end: Instant, tries: Tries) -> Result<Option<Committed>, TxnError> {
        let call = rpc!(
            kv.resolve,
            ResolveRequest {
                transaction: Some(self.session.tag(self.sequence))
            }
        );
        let left = end.saturating_duration_since(Instant::now());
        let client = &self.session.inner.client;
        match client.retrier.run(IfUnknown::Repeat, left, call).await {
            Ok((resolved, _)) => match resolved.committed {
                Some(response) => committed(client, response, tries).map(Some),
                None => Ok(None),
            },
            Err((error, _)) => Err(TxnError::Unknown(error.failure)),
        }
    }

    /// Registers a run, whose copies count as in flight until [`Self::end_run`], because its future
    /// may be dropped at any time. Returns the request, and whether copies of other runs may be in
    /// flight.
    fn begin_run(&self) -> Option<(TxnRequest, bool)> {
        let mut sequences = self.session.sequences();
        let unanswered = sequences.unanswered.get_mut(&self.sequence)?;
        let earlier = unanswered.lost || unanswered.runs > 0;
        unanswered.runs += 1;
        Some((unanswered.request.clone(), earlier))
    }

    /// Whether exactly one copy may have reached a node. The last error is then about that copy.
    pub(crate) fn has_sent_one_copy(&self) -> bool {
        let sequences = self.session.sequences();
        sequences
            .unanswered
            .get(&self.sequence)
            .is_some_and(|unanswered| unanswered.copies == 1)
    }

    /// Ends a run. Returns whether any copy may still be in flight.
    fn end_run(&self, tries: Tries, has_response: bool) -> bool {
        let lost = tries.unknown > 0;
        let mut sequences = self.session.sequences();
        let Some(unanswered) = sequences.unanswered.get_mut(&self.sequence) else {
            return lost;
        };
        unanswered.runs -= 1;
        unanswered.copies += tries.sent.max(tries.unknown) + u32::from(has_response);
        unanswered.lost |= lost;
        unanswered.lost || unanswered.runs > 0
    }
}
