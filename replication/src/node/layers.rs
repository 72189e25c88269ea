//! The calls of a [`Node`] that run in a layer: any layer's requests, and those for leases.

use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_engine::ReadTxn;
use calamus_engine::replica::Engine;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{
    Consistency, GrantLeaseRequest, LayerOperation, LeaseRequest, LeaseState, Operation,
    RevokeLeaseResponse, TxnRequest, TxnResponse,
};
use prost::Message;
use tokio::sync::watch;

use super::{Node, NodeKind};
use crate::error::{NodeError, TxnError, reason};
use crate::layer::feed::Feeding;
use crate::layer::{CallOptions, Called, Layer, LayerError, Layers};
use crate::leader::leases::{self, Leases, Stored};

impl Node {
    /// Runs a request of the layer `L` on the leader, forwarding it if necessary. After an
    /// unknown outcome, a second call may run it twice; [`Self::call_with`] prevents that.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does, or with the layer's refusal.
    pub async fn call<L: Layer>(
        &self,
        request: &L::Request,
    ) -> Result<Called<L::Response>, TxnError> {
        self.call_with::<L>(request, CallOptions::default()).await
    }

    /// Like [`Self::call`], with a session or a timeout.
    ///
    /// # Repeating a request
    ///
    /// The request travels as a transaction with one operation and the session's tag. The leader
    /// consults the session before it runs any operation, and stores the response in the same
    /// record as the layer's changes. So the argument of [`crate::leader::sessions`] holds as it
    /// is: a request that changed something never runs again, on any leader. A repeat through any
    /// node gets the first response and txn id.
    ///
    /// The other rules of sessions apply too:
    ///
    /// - A refusal, or a response that changed nothing, has no log entry. The leader repeats it
    ///   during its term, unless it is a retryable error. A later leader runs the request again,
    ///   and may answer differently. After a lost answer, only [`Self::resolve`] makes "not
    ///   committed" final.
    /// - A repeat must encode to the same bytes, or it is refused as another request. So a map in a
    ///   request must be a `BTreeMap`. The timeout may differ.
    /// - A session keeps a response of up to 64 KiB, or 1 KiB if nothing changed; see
    ///   [`SessionLimits`](crate::leader::sessions::SessionLimits). The first call gets a larger
    ///   one in full. A repeat runs nothing, and fails with [`reason::RESULT_TOO_LARGE`]. If the
    ///   request was committed, the error's outcome is *unknown* and [`Self::resolve`] returns the
    ///   txn id.
    /// - [`Self::resolve`] returns the stored response as the layer gave it. It must not contain
    ///   anything that the session's owner may not see.
    ///
    /// This node checks the owner before it sends the request. That cannot race with the leader,
    /// because an owner never changes and a session's id is never reused.
    ///
    /// Nothing here is new on the wire or on disk. A leader of an earlier release treats the tag in
    /// the same way, and refuses the request if it lacks the layer.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does, with the layer's refusal, or with
    /// [`reason::PERMISSION_DENIED`] if the session has another owner.
    pub async fn call_with<L: Layer>(
        &self,
        request: &L::Request,
        options: CallOptions,
    ) -> Result<Called<L::Response>, TxnError> {
        if let Some(session) = options.session
            && let Some(owner) = options.owner
        {
            // Boxed, so that the future of a call without an owner stays small.
            Box::pin(self.check_session_owner(session.id, owner, options.timeout)).await?;
        }

        let operation = LayerOperation {
            layer: L::NAME.to_owned(),
            request: request.encode_to_vec().into(),
        };
        let txn = TxnRequest {
            operations: vec![Operation {
                kind: Some(Kind::Layer(operation)),
            }],
            session: options.session,
            timeout_ms: options.timeout_ms(),
            ..TxnRequest::default()
        };
        let answer = self.system_txn(txn).await?;
        decode_answer(answer)
    }

    async fn check_session_owner(
        &self,
        session_id: u64,
        expected: u64,
        timeout: Option<Duration>,
    ) -> Result<(), TxnError> {
        let limit = timeout.unwrap_or(self.inner.config.merger.default_timeout);
        let Ok(owner) = tokio::time::timeout(limit, self.session_owner(session_id)).await else {
            return Err(TxnError::not_committed(
                reason::TIMEOUT,
                "the session's owner could not be read in time; nothing was changed, send it again",
            ));
        };
        if owner? != expected {
            let text = format!(
                "the session {session_id} was not opened for this caller; nothing was changed"
            );
            return Err(TxnError::invalid(reason::PERMISSION_DENIED, text));
        }
        Ok(())
    }

    /// Subscribes to the last log entry that this node has applied.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        match &self.inner.kind {
            NodeKind::Member(member) => member.core.applied.subscribe(),
            NodeKind::Replica(replica) => replica.upstream.applied(),
        }
    }

    /// Grants a lease, and records the id of its owner; 0 for none.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does, or if the time to live or the number of leases exceeds its
    /// limit.
    pub async fn grant_lease(
        &self,
        request: GrantLeaseRequest,
        owner: u64,
    ) -> Result<LeaseState, TxnError> {
        let grant = leases::Kind::Grant(Stored::new(request.ttl_ms, owner));
        Ok(self.lease_call(grant).await?.state)
    }

    /// Restarts the time to live of a lease.
    ///
    /// # Errors
    /// Fails if the lease has ended, or if no quorum confirms the leader.
    pub async fn renew_lease(&self, request: LeaseRequest) -> Result<LeaseState, TxnError> {
        let renew = leases::Kind::Renew(request.lease_id);
        Ok(self.lease_call(renew).await?.state)
    }

    /// The remaining time and the keys of a lease.
    ///
    /// # Errors
    /// Fails as [`Self::renew_lease`] does.
    pub async fn describe_lease(&self, request: LeaseRequest) -> Result<LeaseState, TxnError> {
        let describe = leases::Kind::Describe(request.lease_id);
        Ok(self.lease_call(describe).await?.state)
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// Fails as [`Self::txn`] does.
    pub async fn revoke_lease(
        &self,
        request: LeaseRequest,
    ) -> Result<RevokeLeaseResponse, TxnError> {
        let revoke = leases::Kind::Revoke(request.lease_id);
        Ok(self.lease_call(revoke).await?.revoked)
    }

    /// The owner that a lease was granted to; 0 for none. It never changes, so any copy of the
    /// lease will do.
    ///
    /// # Errors
    /// Fails if there is no such lease, or if the read fails.
    pub async fn lease_owner(&self, lease_id: u64) -> Result<u64, TxnError> {
        for consistency in [Consistency::Local, Consistency::Linearizable] {
            let (txn, _) = self.read(consistency).await?;
            let read = move || Stored::read(txn.get(leases::TREE, &lease_id.to_be_bytes())?);
            if let Some(lease) = self.read_pages(read).await?
                && !lease.is_disowned
            {
                return Ok(lease.owner);
            }
        }
        Err(leases::no_such_lease(lease_id))
    }

    /// Calls `visit` with the id, the time to live and the owner of each lease after `after_id` in
    /// `state`, until it returns `false`. It may block.
    ///
    /// # Errors
    /// If the leases cannot be read.
    pub fn visit_leases(
        state: &ReadTxn,
        after_id: u64,
        mut visit: impl FnMut(u64, Duration, u64) -> bool,
    ) -> Result<(), LayerError> {
        let Some(mut cursor) = state.cursor(leases::TREE)? else {
            return Ok(());
        };
        let unreadable =
            |error: &dyn std::fmt::Display| LayerError::unreadable(leases::TREE, error);
        let mut at_entry = cursor.seek(&after_id.saturating_add(1).to_be_bytes())?;
        while at_entry {
            let id = <[u8; 8]>::try_from(cursor.key()).map_err(|error| unreadable(&error))?;
            let lease = Stored::decode(&cursor.value().to_vec()?[..])
                .map_err(|error| unreadable(&error))?;
            let is_ending = !lease.is_living();
            if !is_ending && !visit(u64::from_be_bytes(id), lease.ttl(), lease.owner) {
                break;
            }
            at_entry = cursor.next()?;
        }
        Ok(())
    }

    pub(super) async fn lease_call(
        &self,
        kind: leases::Kind,
    ) -> Result<leases::Response, TxnError> {
        let request = leases::Request { kind: Some(kind) };
        Ok(self.call::<Leases>(&request).await?.response)
    }
}

/// Takes a layer's response out of the answer to its transaction.
fn decode_answer<R: Message + Default>(mut answer: TxnResponse) -> Result<Called<R>, TxnError> {
    let txn_id = answer.txn_id;
    if answer.results_dropped {
        return Err(response_not_kept(txn_id));
    }
    let result = answer.results.pop().and_then(|result| result.kind);
    if let Some(ResultKind::Layer(result)) = result
        && let Ok(response) = R::decode(result.response)
    {
        return Ok(Called {
            response,
            txn_id,
            timeline: answer.timeline,
        });
    }
    Err(TxnError::unknown(
        reason::OTHER,
        "unexpected response of a layer; does the leader run another version?",
    ))
}

/// The error for a repeat whose first response was too large for its session.
fn response_not_kept(txn_id: u64) -> TxnError {
    if txn_id == 0 {
        return TxnError::invalid(
            reason::RESULT_TOO_LARGE,
            "the request changed nothing, and its response was too large for the session to keep; \
             send it again with the next sequence",
        );
    }
    // An error cannot have the outcome "committed", and "not committed" would invite a second run.
    let text = format!(
        "the request was committed as txn {txn_id}, but its response was too large for the \
         session to keep; nothing was run now; read to see its effect"
    );
    TxnError::unknown(reason::RESULT_TOO_LARGE, text)
}

/// Shows each layer the recovered state, and starts its reader.
pub(super) fn recover(engine: &Engine, layers: &mut Layers) -> Result<Vec<Feeding>, NodeError> {
    let state = engine.read();
    let mut feeds = Vec::new();
    for slot in &mut layers.0 {
        let name = slot.name;
        let failed = |error: &dyn std::fmt::Display| {
            NodeError::Refused(format!("the layer {name} cannot start: {error}"))
        };
        let reader = slot
            .guarded(|layer| {
                layer.recover(&state)?;
                Ok(layer.reader())
            })
            .map_err(|error| failed(&error))?;
        if let Some(reader) = reader {
            let feed = Feeding::start(engine, name, reader).map_err(|error| failed(&error))?;
            feeds.push(feed);
        }
    }
    Ok(feeds)
}
