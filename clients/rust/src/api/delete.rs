//! Deletes a large range in parts, one transaction each, so that other writers are not blocked.
//!
//! A part is retried only within a session. Without one, a delayed copy could delete keys written
//! after the delete ended.

use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Range, SplitRequest, SplitResponse};
use tonic::Code;

use crate::api::client::Client;
use crate::api::session::Session;
use crate::api::txn::{Op, Txn};
use crate::model::committed::{OpResult, nonzero};
use crate::model::outcome::TxnError;
use crate::transport::connections::Connection;

/// A range delete in progress. Created by [`crate::Tree::delete_range`].
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted until `finish` or `next_part` is awaited"]
pub struct RangeDelete {
    client: Client,
    tree: String,
    rest: Option<Range>,
    session: Option<Session>,
    deleted: u64,
    parts: u32,
    txn_id: Option<u64>,
    attempts: u32,
    unknown_attempts: u32,
}

impl Client {
    #[doc(hidden)]
    pub fn delete_range(&self, tree: impl Into<String>, range: Range) -> RangeDelete {
        RangeDelete {
            client: self.with_max_age_ms(None),
            tree: tree.into(),
            rest: Some(range),
            session: None,
            deleted: 0,
            parts: 0,
            txn_id: None,
            attempts: 0,
            unknown_attempts: 0,
        }
    }
}

impl RangeDelete {
    /// Deletes the next part, or returns `false` if no part remains. The client's deadline applies
    /// to each part separately.
    ///
    /// # Errors
    /// As [`Client::txn`]. The next call retries the same part.
    pub async fn next_part(&mut self) -> Result<bool, TxnError> {
        let Some(range) = self.rest.clone() else {
            return Ok(false);
        };
        let mut reopen = false;
        if let Some(session) = &self.session
            && !session.unanswered().is_empty()
        {
            // The outcome of the last part is unknown. Closing its session ensures that no copy of
            // it runs later.
            session.close().await?;
            self.session = None;
            reopen = true;
        }

        let SplitResponse {
            first,
            rest,
            values,
        } = self.split(range.clone()).await?;
        let may_open_session = self.parts == 0 || reopen;
        let has_several_parts = rest.is_some() || values.is_some();
        if may_open_session && has_several_parts && self.session.is_none() {
            // A cluster that is low on space rejects new sessions, but needs the delete all the
            // more.
            self.session = self.client.session().await.ok();
        }

        let (part, rest) = match values {
            // The first key is too large for one part. It loses some values, and stays in the
            // range.
            Some(values) => (Txn::new().then(Op(Kind::RemoveValues(values))), Some(range)),
            None => (
                Txn::new().delete_range(&self.tree, first.unwrap_or(range)),
                rest,
            ),
        };
        let done = match &self.session {
            Some(session) => session.txn(part).await?,
            None => self.client.txn(part).await?,
        };

        self.parts += 1;
        self.attempts += done.attempts;
        self.unknown_attempts += done.unknown_attempts;
        self.txn_id = self.txn_id.max(nonzero(done.txn_id));
        if let Some(OpResult::DeleteRange { deleted }) = done.result(0) {
            self.deleted += deleted;
        }
        self.rest = rest;

        if self.rest.is_none()
            && let Some(session) = self.session.take()
        {
            // If closing fails, the session expires.
            let _ = session.close().await;
        }
        Ok(true)
    }

    async fn split(&self, range: Range) -> Result<SplitResponse, TxnError> {
        let call = |node: Connection, _| {
            let request = SplitRequest {
                tree: self.tree.clone(),
                range: Some(range.clone()),
            };
            async move {
                match node.ranges().split(node.request(request)).await {
                    // A node of version 0.1.0 cannot split, so the whole range becomes one part.
                    Err(status) if status.code() == Code::Unimplemented => {
                        Ok(SplitResponse::default())
                    }
                    answer => answer.map(tonic::Response::into_inner),
                }
            }
        };
        self.client
            .retrier
            .read_unhedged(call)
            .await
            .map_err(|error| TxnError::NotCommitted(error.0))
    }

    /// Deletes the remaining parts, and returns the total number of deleted keys.
    ///
    /// # Errors
    /// As [`Self::next_part`]. Parts that have committed stay deleted.
    pub async fn finish(mut self) -> Result<u64, TxnError> {
        while self.next_part().await? {}
        Ok(self.deleted)
    }

    /// The key at which the next part starts (empty for the start of the range); `None` when the
    /// delete is complete.
    pub fn next_key(&self) -> Option<&[u8]> {
        self.rest.as_ref().map(|rest| &rest.start[..])
    }

    /// The number of keys deleted so far, excluding attempts whose outcome is unknown.
    pub fn deleted(&self) -> u64 {
        self.deleted
    }

    /// The number of committed parts.
    pub fn parts(&self) -> u32 {
        self.parts
    }

    /// The last transaction that deleted anything.
    pub fn txn_id(&self) -> Option<u64> {
        self.txn_id
    }

    /// The total number of attempts, and how many of them had an unknown outcome.
    pub fn attempts(&self) -> (u32, u32) {
        (self.attempts, self.unknown_attempts)
    }
}
