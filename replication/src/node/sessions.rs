//! The session calls of a [`Node`]. Each becomes an internal transaction;
//! [`crate::leader::sessions`] runs it.

use calamus_engine::{ReadError, ReadTxn};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::session_result::Kind as SessionResultKind;
use calamus_proto::v1::{
    CloseSessionRequest, CloseSessionResponse, Consistency, OpenSessionRequest,
    OpenSessionResponse, Operation, ResolveRequest, ResolveResponse, SessionOperation,
    SessionResult, TxnRequest,
};

use super::Node;
use crate::error::{TxnError, reason};
use crate::leader::sessions::layout::{SessionId, TREE};
use crate::leader::sessions::no_such_session;

impl Node {
    /// Opens a session. It expires after `ttl_ms` without use; 0 selects the default.
    ///
    /// # Errors
    /// See [`Self::txn`]. An unknown outcome may leave an orphaned session, which expires.
    pub async fn open_session(
        &self,
        request: OpenSessionRequest,
    ) -> Result<OpenSessionResponse, TxnError> {
        self.open_session_for(request, 0).await
    }

    /// Opens a session and records the id of its owner; 0 for none.
    ///
    /// # Errors
    /// See [`Self::open_session`].
    pub async fn open_session_for(
        &self,
        request: OpenSessionRequest,
        owner: u64,
    ) -> Result<OpenSessionResponse, TxnError> {
        match self.session_txn(SessionKind::Open(request), owner).await? {
            SessionResultKind::Open(opened) => Ok(opened),
            _ => Err(not_understood()),
        }
    }

    /// Closes a session. None of its transactions runs afterwards.
    ///
    /// # Errors
    /// As [`Self::txn`].
    pub async fn close_session(
        &self,
        request: CloseSessionRequest,
    ) -> Result<CloseSessionResponse, TxnError> {
        match self.session_txn(SessionKind::Close(request), 0).await? {
            SessionResultKind::Close(closed) => Ok(closed),
            _ => Err(not_understood()),
        }
    }

    /// Makes the outcome of a session's transaction final.
    ///
    /// # Errors
    /// See [`Self::txn`]. The outcome refers to this call, not to the transaction being resolved.
    pub async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse, TxnError> {
        match self.session_txn(SessionKind::Resolve(request), 0).await? {
            SessionResultKind::Resolve(resolved) => Ok(resolved),
            _ => Err(not_understood()),
        }
    }

    async fn session_txn(
        &self,
        kind: SessionKind,
        owner: u64,
    ) -> Result<SessionResultKind, TxnError> {
        let operation = Kind::Session(SessionOperation {
            kind: Some(kind),
            owner,
        });
        let operations = vec![Operation {
            kind: Some(operation),
        }];
        let request = TxnRequest {
            operations,
            ..TxnRequest::default()
        };
        let answer = self.system_txn(request).await?;
        let first = answer.results.into_iter().next();
        match first.and_then(|result| result.kind) {
            Some(ResultKind::Session(SessionResult { kind: Some(result) })) => Ok(result),
            _ => Err(not_understood()),
        }
    }

    /// The owner that a session was opened for; 0 for none. It never changes, so any copy of the
    /// session will do.
    ///
    /// # Errors
    /// If there is no such session, or the read fails.
    pub async fn session_owner(&self, session_id: u64) -> Result<u64, TxnError> {
        let id = SessionId(session_id);
        for consistency in [Consistency::Local, Consistency::Linearizable] {
            let (txn, _) = self.read(consistency).await?;
            let unreadable = |error| {
                TxnError::not_committed(
                    reason::STORAGE,
                    format!("cannot read the session: {error}"),
                )
            };
            let found = self.read_pages(move || owner_in(&txn, id)).await;
            if let Some(owner) = found.map_err(unreadable)? {
                return Ok(owner);
            }
        }
        Err(no_such_session(id))
    }
}

/// Returns `None` if `state` has no such session.
fn owner_in(state: &ReadTxn, id: SessionId) -> Result<Option<u64>, ReadError> {
    if let Some(entry) = state.get(TREE, &id.owner_key())? {
        let owner = entry
            .value
            .as_slice()
            .and_then(|bytes| bytes.try_into().ok());
        return Ok(Some(owner.map_or(u64::MAX, u64::from_le_bytes)));
    }
    Ok(state.get(TREE, &id.key())?.map(|_| 0))
}

/// The result does not match the session operation, because of a bug or a leader of another
/// version.
fn not_understood() -> TxnError {
    TxnError::unknown(
        reason::OTHER,
        "unexpected response to a session request; does the leader run another version?",
    )
}
