//! Writes sessions and their outcomes to `$sessions`, within the merger's batches.

use std::ops::Bound;
use std::time::Duration;

use calamus_engine::txn::{Batch, BatchError};
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::session_result::Kind as SessionResultKind;
use calamus_proto::v1::{
    CloseSessionResponse, OpenSessionResponse, OperationResult, Outcome, ResolveResponse, SessionResult, TxnResponse,
    TxnSession,
};

use super::decide::{already_answered, no_such_session};
use super::layout::{COUNTER_KEY, Final, SessionId, SessionRecord, StoredOutcome, TREE};
use super::table::{Permit, SessionTxn, Sessions, StagedSession, Stored, TableError, limit_results};
use crate::error::{TxnError, reason};

/// The maximum number of sessions that one batch expires. Each may have hundreds of outcomes to drop.
const EXPIRED_AT_ONCE: usize = 64;

/// The result of a session operation.
#[derive(Debug)]
pub(crate) enum SessionChange {
    /// The operation wrote something, and its transaction is still open.
    Changed(SessionResultKind),
    /// The operation wrote nothing. Its answer needs confirmation.
    Unchanged(Result<SessionResultKind, TxnError>),
}

/// Wraps the result of a session operation in a response.
pub(crate) fn response(result: SessionResultKind, txn_id: u64) -> TxnResponse {
    let result = SessionResult { kind: Some(result) };
    TxnResponse {
        outcome: Outcome::Committed.into(),
        guards_held: true,
        txn_id,
        results: vec![OperationResult { kind: Some(ResultKind::Session(result)) }],
        // Clients see only the result.
        ..TxnResponse::default()
    }
}

/// Runs `run` in a new transaction. Leaves it open on success and rolls it back on failure.
fn in_txn<T>(batch: &mut Batch, run: impl FnOnce(&mut Batch) -> Result<T, TableError>) -> Result<T, TableError> {
    batch.begin_txn();
    let done = run(batch);
    if done.is_err() {
        batch.rollback_txn();
    }
    done
}

/// How many sessions were opened so far.
fn opened(batch: &Batch) -> Result<u64, TableError> {
    let Some(entry) = batch.get(TREE, &COUNTER_KEY)? else { return Ok(0) };
    let bytes: Result<[u8; 8], _> = entry.value.to_vec()?.try_into();
    Ok(u64::from_le_bytes(bytes.map_err(|_| "the session counter is not 8 bytes long".to_owned())?))
}

impl Sessions {
    /// Stores the outcome of the open write transaction. The caller must call [`Self::not_stored`] if this fails or the
    /// transaction is rolled back.
    pub(crate) fn store(
        &mut self,
        batch: &mut Batch,
        permit: &Permit,
        answer: &TxnResponse,
        in_this_batch: bool,
    ) -> Result<(), BatchError> {
        let (id, sequence) = (permit.copy.session, permit.copy.sequence);
        self.drop_answered(batch, id, permit.floor)?;
        let outcome = StoredOutcome {
            lowest_unanswered: permit.floor,
            fingerprint: permit.fingerprint,
            outcome: Final::Committed(limit_results(answer.clone(), self.limits.answer_bytes)),
        };
        let bytes = outcome.encode();
        if in_this_batch {
            batch.put(TREE, &id.outcome_key(sequence), &bytes)?;
        } else {
            self.late.push((id.outcome_key(sequence), bytes.clone()));
        }
        let stored = self.stored(id);
        stored.floor = stored.floor.max(permit.floor);
        stored.outcomes.insert(sequence, bytes.len());
        Ok(())
    }

    /// Invalidates the cached session after a rollback.
    pub(crate) fn not_stored(&mut self, permit: &Permit) {
        self.known.remove(&permit.copy.session);
        // Otherwise the cache miss would mean that the session does not exist.
        self.listed = false;
    }

    /// Drops the outcomes below the floor, if there are many.
    fn drop_answered(&mut self, batch: &mut Batch, id: SessionId, floor: u64) -> Result<(), BatchError> {
        let limits = self.limits;
        let stored = self.stored(id);
        let (count, bytes) = stored.below(floor);
        if count < limits.drop_every && bytes < limits.stored_bytes / 4 {
            return Ok(());
        }
        batch.delete_range(TREE, Bound::Included(&id.outcome_key(0)), Bound::Excluded(&id.outcome_key(floor)))?;
        stored.outcomes = stored.outcomes.split_off(&floor);
        Ok(())
    }

    /// Runs a session operation. If it writes, its transaction is left open.
    pub(crate) fn run(
        &mut self,
        batch: &mut Batch,
        (operation, owner): (&SessionKind, u64),
        now_micros: u64,
        wall_micros: u64,
    ) -> Result<SessionChange, TableError> {
        match operation {
            SessionKind::Open(open) => self.open(batch, open.ttl_ms, owner, now_micros, wall_micros),
            SessionKind::Close(close) => {
                let id = SessionId(close.session_id);
                let closed = self.find(batch, id)?;
                let result = SessionResultKind::Close(CloseSessionResponse { closed });
                if !closed {
                    return Ok(SessionChange::Unchanged(Ok(result)));
                }
                in_txn(batch, |batch| Ok(self.remove(batch, id)?))?;
                Ok(SessionChange::Changed(result))
            }
            SessionKind::Resolve(resolve) => self.resolve(batch, resolve.transaction.unwrap_or_default(), now_micros),
        }
    }

    fn open(
        &mut self,
        batch: &mut Batch,
        ttl_millis: u64,
        owner: u64,
        now_micros: u64,
        wall_micros: u64,
    ) -> Result<SessionChange, TableError> {
        let limits = self.limits;
        let ttl = if ttl_millis == 0 { limits.default_ttl } else { Duration::from_millis(ttl_millis) };
        if !(limits.least_ttl..=limits.most_ttl).contains(&ttl) {
            let text = format!(
                "a session that lives {} ms is not opened: {} ms to {} ms are possible",
                ttl.as_millis(),
                limits.least_ttl.as_millis(),
                limits.most_ttl.as_millis()
            );
            return Ok(SessionChange::Unchanged(Err(TxnError::invalid(reason::BAD_OPERATION, text))));
        }
        self.list(batch)?;
        if self.known.len() >= limits.sessions {
            let text = format!(
                "there are {} sessions, and no more are possible; close some, or wait until some expire that are not used",
                limits.sessions
            );
            return Ok(SessionChange::Unchanged(Err(TxnError::invalid(reason::TOO_MANY_SESSIONS, text))));
        }
        let ttl_millis = u64::try_from(ttl.as_millis()).expect("checked against a bound");
        let record = SessionRecord { ttl_millis, opened_micros: wall_micros };
        let id = in_txn(batch, |batch| {
            batch.create_tree(TREE)?;
            let count = 1 + opened(batch)?;
            let id = SessionId::new(batch.timeline(), count);
            batch.put(TREE, &COUNTER_KEY, &count.to_le_bytes())?;
            batch.put(TREE, &id.key(), &record.encode())?;
            if owner != 0 {
                batch.put(TREE, &id.owner_key(), &owner.to_le_bytes())?;
            }
            Ok(id)
        })?;
        self.known.insert(id, StagedSession { ttl_millis, stored: Some(Stored::default()) });
        self.used(id, 0, now_micros);
        Ok(SessionChange::Changed(SessionResultKind::Open(OpenSessionResponse {
            session_id: id.0,
            ttl_ms: ttl_millis,
        })))
    }

    /// Removes a session and its outcomes, within the open transaction.
    fn remove(&mut self, batch: &mut Batch, id: SessionId) -> Result<(), BatchError> {
        let all = id.outcome_key(0)..=id.outcome_key(u64::MAX);
        batch.delete_range(TREE, Bound::Included(all.start()), Bound::Included(all.end()))?;
        batch.delete(TREE, &id.key())?;
        if batch.get(TREE, &id.owner_key())?.is_some() {
            batch.delete(TREE, &id.owner_key())?;
        }
        self.known.remove(&id);
        Ok(())
    }

    fn resolve(
        &mut self,
        batch: &mut Batch,
        transaction: TxnSession,
        now_micros: u64,
    ) -> Result<SessionChange, TableError> {
        let TxnSession { id, sequence, lowest_unanswered: lowest } = transaction;
        let copy = SessionTxn { session: SessionId(id), sequence };
        if !self.find(batch, copy.session)? {
            return Ok(SessionChange::Unchanged(Err(no_such_session(copy.session))));
        }
        let floor = self.used(copy.session, lowest, now_micros);
        if sequence < floor {
            return Ok(SessionChange::Unchanged(Err(already_answered(sequence, floor))));
        }
        if let Some(stored) = self.stored_outcome(batch, copy)? {
            let committed = match stored.outcome {
                Final::Committed(response) => Some(response),
                Final::Never => None,
            };
            return Ok(SessionChange::Unchanged(Ok(SessionResultKind::Resolve(ResolveResponse { committed }))));
        }
        let never = StoredOutcome { lowest_unanswered: floor, fingerprint: 0, outcome: Final::Never }.encode();
        in_txn(batch, |batch| {
            self.drop_answered(batch, copy.session, floor)?;
            Ok(batch.put(TREE, &copy.session.outcome_key(sequence), &never)?)
        })?;
        let stored = self.stored(copy.session);
        stored.floor = stored.floor.max(floor);
        stored.outcomes.insert(sequence, never.len());
        Ok(SessionChange::Changed(SessionResultKind::Resolve(ResolveResponse { committed: None })))
    }

    /// Whether an expiry pass is needed, because a session has expired or the sessions are not loaded yet.
    pub(crate) fn may_expire(&mut self, now_micros: u64) -> bool {
        !self.listed || self.expired(now_micros).next().is_some()
    }

    /// Removes expired sessions, one per transaction, until `may` rejects a transaction. Returns their number.
    pub(crate) fn expire(
        &mut self,
        batch: &mut Batch,
        now_micros: u64,
        may: impl Fn(&Batch) -> bool,
    ) -> Result<usize, TableError> {
        self.list(batch)?;
        let mut expired: Vec<SessionId> = self.expired(now_micros).collect();
        expired.sort_unstable();
        expired.truncate(EXPIRED_AT_ONCE);
        let mut removed = 0;
        for id in expired {
            batch.begin_txn();
            let done = self.remove(batch, id);
            if done.is_err() || !may(batch) {
                batch.rollback_txn();
                self.forget_staged();
                done?;
                break;
            }
            batch.commit_txn();
            removed += 1;
        }
        Ok(removed)
    }

    /// Writes the outcomes that the fail point `session_result_not_in_batch` has delayed.
    pub(crate) fn store_late(&mut self, batch: &mut Batch) {
        for (key, value) in self.late.drain(..) {
            batch.begin_txn();
            batch.put(TREE, &key, &value).expect("a small value");
            batch.commit_txn();
        }
    }
}
