//! Deleting a range of any size: in parts, each a transaction of its own, so that others need not wait for it.
//!
//! A part is sent again only within a session. Otherwise a late copy could delete what was written after the delete had ended.

use calamus_proto::v1::operation_result::Kind;
use calamus_proto::v1::{Range, SplitRequest, SplitResponse};
use tonic::Code;

use crate::client::Client;
use crate::connections::Node;
use crate::outcome::TxnError;
use crate::session::Session;
use crate::txn::Txn;

/// A delete of a range, in parts. Made by [`Client::delete_range`]; deletes nothing before it is asked for a part.
#[derive(Clone, Debug)]
pub struct RangeDelete {
    client: Client,
    tree: String,
    rest: Option<Range>,
    session: Option<Session>,
    deleted: u64,
    parts: u32,
    txn_id: u64,
    attempts: u32,
    unknown_attempts: u32,
}

impl Client {
    /// Deletes all keys of a range, however many, while others write: see [`crate::range`].
    ///
    /// It goes in transactions of some 10 ms each, from the lowest key on. So it is not atomic: others see the range shrink, and
    /// what they write into it meanwhile may go too. [`Txn::delete_range`] deletes a range at once, and all others wait.
    ///
    /// ```no_run
    /// # async fn example(client: calamus_client::Client) -> Result<(), calamus_client::TxnError> {
    /// let deleted = client.delete_range("visits", calamus_client::range::prefix("2019-")).finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_range(&self, tree: impl Into<String>, range: Range) -> RangeDelete {
        let (client, tree) = (self.clone(), tree.into());
        let (deleted, parts, txn_id, attempts, unknown_attempts) = (0, 0, 0, 0, 0);
        RangeDelete {
            client,
            tree,
            rest: Some(range),
            session: None,
            deleted,
            parts,
            txn_id,
            attempts,
            unknown_attempts,
        }
    }
}

impl RangeDelete {
    /// Deletes the next part. `false` if there was nothing left to do. The deadline of a call holds for each part.
    ///
    /// # Errors
    /// As [`Client::txn`]. Called again, it retries the same part; so does a new delete of [`Self::rest`].
    pub async fn next_part(&mut self) -> Result<bool, TxnError> {
        let Some(range) = self.rest.clone() else { return Ok(false) };
        let mut reopen = false;
        if let Some(session) = self.session.as_ref().filter(|session| !session.unanswered().is_empty()) {
            // The last part ended unknown. Once its session is closed, no copy of it runs.
            session.close().await?;
            (self.session, reopen) = (None, true);
        }
        let SplitResponse { first, rest } = self.split(range.clone()).await?;
        if (self.parts == 0 || reopen) && rest.is_some() && self.session.is_none() {
            // A cluster that is short of space opens no session, and needs the delete all the more.
            self.session = self.client.session().await.ok();
        }
        let part = Txn::new().delete_range(&self.tree, first.unwrap_or(range));
        let done = match &self.session {
            Some(session) => session.txn(part).await?,
            None => self.client.txn(part).await?,
        };
        self.parts += 1;
        self.attempts += done.attempts;
        self.unknown_attempts += done.unknown_attempts;
        self.txn_id = self.txn_id.max(done.txn_id);
        if let Some(Kind::DeleteRange(result)) = done.results.into_iter().next().and_then(|result| result.kind) {
            self.deleted += result.deleted;
        }
        self.rest = rest;
        if let Some(session) = self.session.take_if(|_| self.rest.is_none()) {
            // One that cannot be closed expires.
            let _ = session.close().await;
        }
        Ok(true)
    }

    async fn split(&self, range: Range) -> Result<SplitResponse, TxnError> {
        let call = |node: Node, _| {
            let request = SplitRequest { tree: self.tree.clone(), range: Some(range.clone()) };
            async move {
                match node.ranges().split(node.ours(request)).await {
                    // A node of version 0.1.0: the range goes at once.
                    Err(status) if status.code() == Code::Unimplemented => Ok(SplitResponse::default()),
                    answer => answer.map(tonic::Response::into_inner),
                }
            }
        };
        self.client.read_patiently(call).await.map_err(|error| TxnError::NotCommitted(error.0))
    }

    /// Deletes all that is left. Returns how many keys were deleted, by all parts.
    ///
    /// # Errors
    /// As [`Self::next_part`]. What is deleted by then stays deleted.
    pub async fn finish(mut self) -> Result<u64, TxnError> {
        while self.next_part().await? {}
        Ok(self.deleted)
    }

    /// What is left of the range; `None` when the delete is done.
    pub fn rest(&self) -> Option<&Range> {
        self.rest.as_ref()
    }

    /// How many keys are deleted. Those of an attempt whose outcome stayed unknown are not counted.
    pub fn deleted(&self) -> u64 {
        self.deleted
    }

    /// How many transactions were committed for it.
    pub fn parts(&self) -> u32 {
        self.parts
    }

    /// The last transaction that deleted anything; 0 if none did.
    pub fn txn_id(&self) -> u64 {
        self.txn_id
    }

    /// How often a transaction was sent, and how many of these attempts ended unknown.
    pub fn attempts(&self) -> (u32, u32) {
        (self.attempts, self.unknown_attempts)
    }
}
