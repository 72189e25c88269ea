//! The two things that the service of a layer does: a query of this node's pages, and a change on
//! the leader.

use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_memory::Account;
use calamus_proto::v1::{Consistency, ReadPoint, SeenTxn, TxnSession};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::layer::{CallOptions, Layer, LayerError};
use prost::Message;
use tonic::Request;

use super::memory::{error_of, memory_of};
use super::owners::{Owned, check_owner};
use super::read_pool::ReadPool;
use crate::access::Caller;
use crate::access::rights::{Rights, Verdict};

/// The size at which a page of a query's answer ends, in bytes.
pub const PAGE_BYTES: usize = 1 << 20;

/// What the service of a layer needs of its database.
#[derive(Clone)]
pub struct LayerCalls {
    pub node: Node,
    pub reads: ReadPool,
}

impl LayerCalls {
    /// Answers a query from a snapshot, in the read pool and within the memory budget. The handler
    /// has checked the rights with [`require`](super::require).
    ///
    /// `freshness` picks the request's `consistency` and `at_least`. If an answer is much larger
    /// than [`PAGE_BYTES`], it is dropped, and `answer` runs again once there is memory for it.
    pub async fn query<Q: Send + Sync + 'static, R: Message + 'static>(
        &self,
        request: Request<Q>,
        freshness: fn(&Q) -> (i32, Option<SeenTxn>),
        answer: impl Fn(&Q, &ReadTxn, ReadPoint) -> Result<R, LayerError> + Send + Sync + 'static,
    ) -> Result<R, TxnError> {
        let (level, at_least) = freshness(request.get_ref());
        let mut consistency = super::consistency(level)?;
        if self.node.meet_age_limit(request.metadata()).await? {
            consistency = Consistency::Local;
        }
        let account = Account::of(&request);
        let query = request.into_inner();
        let answer = Arc::new(move |state: ReadTxn, point| answer(&query, &state, point));

        // No memory is held during the wait for a quorum, and no snapshot during that for memory.
        let seen = at_least.unwrap_or_default();
        let (_, mut point) = self.node.read_at_least(consistency, seen).await?;
        let mut expected_bytes = PAGE_BYTES;
        loop {
            let max_bytes = expected_bytes + expected_bytes / 8;
            let memory = account
                .reserve_at_most(memory_of(1, max_bytes))
                .await
                .map_err(error_of)?;
            let state = self.node.engine().read();
            point.txn_id = state.txn_id().0;
            let point = point.clone();
            let answer = answer.clone();
            let response = self.reads.run(move || answer(state, point)).await??;
            expected_bytes = response.encoded_len();
            if expected_bytes <= max_bytes {
                account.queue(memory, || expected_bytes);
                return Ok(response);
            }
        }
    }

    /// Checks the caller's rights and session, and runs a request on the leader. `describe` words it
    /// for the audit log, without any values.
    pub async fn change<L: Layer>(
        &self,
        caller: &Caller,
        request: &L::Request,
        session: Option<TxnSession>,
        is_allowed: impl Fn(&Rights) -> Verdict,
        describe: impl FnOnce() -> String,
    ) -> Result<(L::Response, SeenTxn), TxnError> {
        caller.require_current(&is_allowed).await?;
        if let Some(session) = session {
            check_owner(&self.node, caller, Owned::Session(session.id)).await?;
            caller.require(&is_allowed)?;
        }
        let what = caller.audits_writes().then(describe);
        let mut record = WriteRecord { caller, what };
        let options = CallOptions::default().session(session);
        let result = self.node.call_with::<L>(request, options).await;
        if let Some(what) = record.what.take() {
            caller.record(&what, result.as_ref().map(drop));
        }
        let called = result?;
        let seen = SeenTxn {
            txn_id: called.txn_id,
            timeline: called.timeline,
        };
        Ok((called.response, seen))
    }
}

/// Records a write whose caller has gone before its outcome was known.
pub struct WriteRecord<'a> {
    pub caller: &'a Caller,
    pub what: Option<String>,
}

impl Drop for WriteRecord<'_> {
    fn drop(&mut self) {
        if let Some(what) = &self.what {
            self.caller
                .record(what, Err(&TxnError::unknown("cancelled", "")));
        }
    }
}
