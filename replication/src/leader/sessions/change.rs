//! Sessions as a layer: writes them and their outcomes to `$sessions`.

use std::ops::Bound;
use std::time::Duration;

use calamus_disk::ids::{Term, Timeline};
use calamus_engine::ReadTxn;
use calamus_engine::txn::{Batch, BatchError};
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::session_result::Kind as SessionResultKind;
use calamus_proto::v1::{
    CloseSessionResponse, OpenSessionResponse, ResolveResponse, SessionOperation, SessionResult,
    TxnResponse, TxnSession,
};
use tokio::time::Instant;

use super::decide::{already_answered, no_such_session};
use super::layout::{COUNTER_KEY, Final, SessionId, SessionRecord, StoredOutcome, TREE};
use super::oversight::{Request, Response};
use super::room::PROTECTED_IDLE_TIME;
use super::table::{
    Permit, SessionTxn, Sessions, StagedSession, Stored, limit_results, unreadable,
};
use crate::error::{TxnError, reason};
use crate::layer::{Layer, LayerError, LayerTxn};

/// The maximum number of sessions that one transaction expires. Each may have hundreds of outcomes
/// to drop.
pub(super) const EXPIRED_AT_ONCE: usize = 64;

impl Layer for Sessions {
    const NAME: &str = "sessions";
    type Request = Request;
    type Response = Response;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<Response, LayerError> {
        txn.frees_space();
        let page = if let Some(after) = request.list_after {
            Some(self.list_page(txn, SessionId(after), request.owner)?)
        } else if let Some(idle_millis) = request.close_idle_millis {
            let least_idle = Duration::from_millis(idle_millis);
            Some(self.close_idle(txn, least_idle, request.owner)?)
        } else {
            self.expire(txn)?;
            None
        };
        Ok(Response { page })
    }

    fn succeed(&mut self, previous_term: Option<Term>) {
        self.idle.succeed(previous_term);
    }

    fn lead(&mut self, term: Term, state: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        self.begin_term(term);
        self.idle.lead(term, state, now)
    }

    fn forget(&mut self) {
        self.forget_staged();
    }

    fn chores(&mut self, applied: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        let must_store = self.idle.is_due(applied, now)?;
        let is_time = self.next_expiry.is_none_or(|next| Instant::now() >= next);
        let should_look = must_store || is_time;
        if !should_look || applied.tree_info(TREE)?.is_none() {
            return Ok(Vec::new());
        }
        self.next_expiry = Some(Instant::now() + self.expiry_interval);
        // Keep a session that cannot be read. Its next transaction reports the error.
        self.sweep(|id| {
            applied
                .get(TREE, &id.key())
                .map_or(true, |found| found.is_some())
        });
        let is_due = must_store || !self.listed || !self.due_to_end(micros(now)).is_empty();
        if !is_due {
            return Ok(Vec::new());
        }
        Ok(vec![Request::default()])
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// How many sessions were opened so far.
fn opened(batch: &Batch) -> Result<u64, LayerError> {
    let Some(entry) = batch.get(TREE, &COUNTER_KEY)? else {
        return Ok(0);
    };
    let Ok(bytes) = <[u8; 8]>::try_from(entry.value.to_vec()?) else {
        return Err(unreadable(
            "the session counter is not 8 bytes long".to_owned(),
        ));
    };
    Ok(u64::from_le_bytes(bytes))
}

impl Sessions {
    /// Opens, closes or resolves. Validation lets no operation without a kind through.
    pub(crate) fn operate(
        &mut self,
        txn: &mut LayerTxn<'_>,
        operation: SessionOperation,
    ) -> Result<SessionResult, LayerError> {
        // All but opening write only a few bytes, and let the client release its state.
        if !matches!(operation.kind, Some(SessionKind::Open(_))) {
            txn.frees_space();
        }
        let kind = match operation.kind {
            Some(SessionKind::Open(open)) => {
                SessionResultKind::Open(self.open(txn, open.ttl_ms, operation.owner)?)
            }
            Some(SessionKind::Close(close)) => {
                let id = SessionId(close.session_id);
                let closed = self.find(txn, id)?;
                if closed {
                    self.remove(txn, id)?;
                }
                SessionResultKind::Close(CloseSessionResponse { closed })
            }
            Some(SessionKind::Resolve(resolve)) => {
                let committed = self.resolve(txn, resolve.transaction.unwrap_or_default())?;
                SessionResultKind::Resolve(ResolveResponse { committed })
            }
            None => return Ok(SessionResult::default()),
        };
        Ok(SessionResult { kind: Some(kind) })
    }

    /// Ends the stored idle time of a session, before a transaction of it is looked at. No
    /// transaction may be open.
    pub(crate) fn wake(
        &mut self,
        batch: &mut Batch,
        session: TxnSession,
    ) -> Result<(), LayerError> {
        self.idle.clear_between_txns(batch, SessionId(session.id))
    }

    /// Stores the outcome of the open write transaction. The caller must call [`Self::not_stored`]
    /// if this fails or the transaction is rolled back.
    pub(crate) fn store(
        &mut self,
        batch: &mut Batch,
        permit: &Permit,
        answer: &TxnResponse,
        in_this_batch: bool,
    ) -> Result<(), BatchError> {
        let id = permit.copy.session;
        let sequence = permit.copy.sequence;
        assert!(
            (self.stored(id).floor..=sequence).contains(&permit.floor),
            "the floor of a session never falls, and no sequence below it runs"
        );
        // The decision has trusted the cache, and this asks the tree.
        debug_assert!(
            !in_this_batch || !matches!(batch.get(TREE, &id.outcome_key(sequence)), Ok(Some(_))),
            "sequence {sequence} of a session runs only if it has no outcome"
        );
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
    fn drop_answered(
        &mut self,
        batch: &mut Batch,
        id: SessionId,
        floor: u64,
    ) -> Result<(), BatchError> {
        let limits = self.limits;
        let stored = self.stored(id);
        let (count, bytes) = stored.below(floor);
        if count < limits.drop_every && bytes < limits.stored_bytes / 4 {
            return Ok(());
        }
        batch.delete_range(
            TREE,
            Bound::Included(&id.outcome_key(0)),
            Bound::Excluded(&id.outcome_key(floor)),
        )?;
        stored.outcomes = stored.outcomes.split_off(&floor);
        Ok(())
    }

    fn open(
        &mut self,
        txn: &mut LayerTxn<'_>,
        ttl_millis: u64,
        owner: u64,
    ) -> Result<OpenSessionResponse, LayerError> {
        let limits = self.limits;
        let ttl = if ttl_millis == 0 {
            limits.default_ttl
        } else {
            Duration::from_millis(ttl_millis)
        };
        if !(limits.least_ttl..=limits.most_ttl).contains(&ttl) {
            let text = format!(
                "a session that lives {} ms is not opened: {} ms to {} ms are possible",
                ttl.as_millis(),
                limits.least_ttl.as_millis(),
                limits.most_ttl.as_millis()
            );
            return Err(TxnError::invalid(reason::BAD_OPERATION, text).into());
        }
        self.list(txn)?;
        self.check_room(owner)?;
        let ttl_millis = u64::try_from(ttl.as_millis()).expect("checked against a bound");
        let record = SessionRecord {
            ttl_millis,
            opened_micros: txn.wall_micros(),
        };
        let count = 1 + opened(txn)?;
        let id = SessionId::new(txn.timeline(), count);
        txn.put(TREE, &COUNTER_KEY, &count.to_le_bytes())?;
        txn.put(TREE, &id.key(), &record.encode())?;
        if owner != 0 {
            txn.put(TREE, &id.owner_key(), &owner.to_le_bytes())?;
        }
        self.known.insert(
            id,
            StagedSession {
                ttl_millis,
                owner,
                stored: Some(Stored::default()),
            },
        );
        self.owner_counts.add(owner);
        self.used(id, 0, micros(txn.now()));
        Ok(OpenSessionResponse {
            session_id: id.0,
            ttl_ms: ttl_millis,
        })
    }

    /// Removes a session and its outcomes.
    pub(super) fn remove(
        &mut self,
        txn: &mut LayerTxn<'_>,
        id: SessionId,
    ) -> Result<(), LayerError> {
        let all = id.outcome_key(0)..=id.outcome_key(u64::MAX);
        txn.delete_range(
            TREE,
            Bound::Included(all.start()),
            Bound::Included(all.end()),
        )?;
        txn.delete(TREE, &id.key())?;
        txn.delete(TREE, &id.owner_key())?;
        self.idle.remove(txn, id)?;
        if let Some(removed) = self.known.remove(&id) {
            self.owner_counts.remove(removed.owner);
        }
        Ok(())
    }

    /// Returns the response of a committed transaction, or else ensures that it never commits.
    fn resolve(
        &mut self,
        txn: &mut LayerTxn<'_>,
        transaction: TxnSession,
    ) -> Result<Option<TxnResponse>, LayerError> {
        let TxnSession {
            id,
            sequence,
            lowest_unanswered: lowest,
        } = transaction;
        let copy = SessionTxn {
            session: SessionId(id),
            sequence,
        };
        if !self.find(txn, copy.session)? {
            return Err(no_such_session(copy.session).into());
        }
        let floor = self.used(copy.session, lowest, micros(txn.now()));
        self.idle.clear(txn, copy.session)?;
        if sequence < floor {
            return Err(already_answered(sequence, floor).into());
        }
        if let Some(stored) = self.stored_outcome(txn, copy)? {
            return Ok(match stored.outcome {
                Final::Committed(response) => Some(response),
                Final::Never => None,
            });
        }
        let never = StoredOutcome {
            lowest_unanswered: floor,
            fingerprint: 0,
            outcome: Final::Never,
        }
        .encode();
        self.drop_answered(txn.write(TREE)?, copy.session, floor)?;
        txn.put(TREE, &copy.session.outcome_key(sequence), &never)?;
        let stored = self.stored(copy.session);
        stored.floor = stored.floor.max(floor);
        stored.outcomes.insert(sequence, never.len());
        Ok(None)
    }

    /// The expired sessions. If there are none, it returns those that must make room.
    fn due_to_end(&mut self, now_micros: u64) -> Vec<SessionId> {
        let mut expired: Vec<SessionId> = self.expired(now_micros).collect();
        if expired.is_empty() {
            return self.crowded_out(now_micros);
        }
        expired.sort_unstable();
        expired
    }

    /// What is promised of each session that [`Self::due_to_end`] returns.
    fn may_end(&self, id: SessionId, timeline: Timeline, now_micros: u64) -> bool {
        let ttl = Duration::from_millis(self.known[&id].ttl_millis);
        !id.is_of(timeline) || self.idle_time(id, now_micros) >= ttl.min(PROTECTED_IDLE_TIME)
    }
    fn expire(&mut self, txn: &mut LayerTxn<'_>) -> Result<(), LayerError> {
        txn.may_take_long()?;
        self.list(txn)?;
        let mut expired = self.due_to_end(micros(txn.now()));
        expired.truncate(EXPIRED_AT_ONCE);
        for id in &expired {
            assert!(
                self.may_end(*id, txn.timeline(), micros(txn.now())),
                "a session ends by itself only after its time to live, or an idle hour"
            );
            self.remove(txn, *id)?;
        }
        self.idle.store_if_due(txn)?;
        self.just_expired = expired.len();
        Ok(())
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
