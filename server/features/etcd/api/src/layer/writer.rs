//! The changes of one revision.

use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_engine::Batch;
use calamus_engine::limits::tuned;
use calamus_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use calamus_replication::layer::{LayerError, LayerTxn};

use crate::error::Refusal;
use crate::span::{Span, after};
use crate::store::layout::{leased, mark};
use crate::store::{
    Budget, Change, Deferred, KEYS, LEASED, MARKS, Position, Postponed, Record, State, View, log,
};

/// What one transaction deletes. A delete beyond that is deferred. With its mark and its lease, a
/// key may change three pages of its own.
const PART_KEYS: usize = 500;
const PART_BYTES: usize = 2 << 20;
/// A part also changes pages, and its last value may exceed its size.
const PARTS_PER_RECORD: usize = 4;
/// A transaction with more changes moves to a thread of its own.
const SHORT_CHANGES: u32 = 64;
/// The size of a response that passes through the leader, less some space for its framing.
const RESPONSE_BYTES: usize = 15 << 20;
/// The budget of a transaction's ranges, about 8,000 keys or 8 MiB. Further ones are postponed.
const RANGE_BYTES: usize = 8 << 20;

pub(super) struct Writer<'a, 'b> {
    pub txn: &'a mut LayerTxn<'b>,
    pub state: &'a mut State,
    /// What is left of the response, in bytes.
    bytes_left: usize,
    /// How many single operations have run.
    pub singles: u32,
    pub postponed: Vec<Postponed>,
    /// `None` if no range may be postponed.
    range_budget: Option<Budget>,
    /// The positions that the new revision has used or reserved.
    subs: u32,
    deferred: Vec<Deferred>,
    /// `None` before the first delete.
    part: Option<Part>,
    budget: Budget,
}

/// What a transaction may still delete.
#[derive(Clone, Copy)]
struct Part {
    keys_left: usize,
    bytes_left: usize,
}

impl Part {
    /// On a small disk, a record has less space. A part that did not fit would never end, and all
    /// other writes wait for it.
    fn of(txn: &LayerTxn<'_>) -> Part {
        let bytes = PART_BYTES.min(txn.record_limit() / PARTS_PER_RECORD);
        let keys = PART_KEYS * bytes / PART_BYTES;
        Part {
            keys_left: tuned("etcd.delete_keys", keys.max(1)),
            bytes_left: tuned("etcd.delete_bytes", bytes.max(1)),
        }
    }

    /// Counts a key, unless the part is full.
    fn take(&mut self, key: &[u8], record: &Record) -> bool {
        let has_space = self.keys_left > 0 && self.bytes_left > 0;
        if has_space {
            self.keys_left -= 1;
            self.bytes_left = self.bytes_left.saturating_sub(key.len() + record.bytes());
        }
        has_space
    }
}

impl<'a, 'b> Writer<'a, 'b> {
    pub fn new(
        txn: &'a mut LayerTxn<'b>,
        state: &'a mut State,
        read_bytes: usize,
        may_postpone: bool,
    ) -> Self {
        let is_short = txn.may_take_long().is_err();
        let budget = Budget::new(is_short, read_bytes);
        let range_bytes = tuned("etcd.range_bytes", RANGE_BYTES);
        Writer {
            txn,
            state,
            bytes_left: RESPONSE_BYTES,
            singles: 0,
            postponed: Vec::new(),
            range_budget: may_postpone.then(|| Budget::strict(is_short, range_bytes)),
            subs: 0,
            deferred: Vec::new(),
            part: None,
            budget,
        }
    }

    /// The revision that the transaction sees now.
    pub fn revision(&self) -> i64 {
        self.state.revision + i64::from(self.subs > 0)
    }

    pub fn view(&self) -> View<'_, Batch> {
        View::new(&**self.txn, self.revision(), &self.deferred, &self.budget)
    }

    /// Answers a range without a header. If it postpones the range, the answer is empty.
    pub fn range(&mut self, range: RangeRequest) -> Result<RangeResponse, LayerError> {
        if self.postponed.is_empty() {
            let budget = self.range_budget.as_ref().unwrap_or(&self.budget);
            let view = View::new(&**self.txn, self.revision(), &self.deferred, budget);
            let found = view.range(&range, self.revision(), &mut self.bytes_left);
            if !self.range_budget.as_ref().is_some_and(Budget::is_spent) {
                return found;
            }
        }
        self.postponed.push(Postponed {
            place: self.singles,
            range,
            revision: self.state.revision + 1,
            sub: self.subs,
        });
        Ok(RangeResponse::default())
    }

    /// Takes the next `count` positions, and returns the first.
    fn reserve(&mut self, count: usize) -> Result<Position, LayerError> {
        let first = Position {
            revision: self.state.revision + 1,
            sub: self.subs,
        };
        self.subs = u32::try_from(count)
            .ok()
            .and_then(|count| self.subs.checked_add(count))
            .ok_or(Refusal::TOO_LARGE)?;
        if self.subs > SHORT_CHANGES {
            self.txn.may_take_long()?;
        }
        Ok(first)
    }

    /// Writes a change to all trees.
    pub fn record(&mut self, change: &Change) -> Result<(), LayerError> {
        let Change {
            at,
            key,
            new,
            previous,
        } = change;
        if let Some(new) = new {
            let mut record = Vec::with_capacity(new.bytes());
            new.encode(&mut record);
            self.txn.put(KEYS, key, &record)?;
        } else {
            self.txn.delete(KEYS, key)?;
        }
        log::append(self.txn, self.state, change)?;
        if change.has_mark() {
            self.txn.put(MARKS, &mark(key, *at), &[])?;
        }

        let before = previous.as_ref().map_or(0, |record| record.lease);
        let now = new.as_ref().map_or(0, |record| record.lease);
        if before != now && before != 0 {
            self.txn.delete(LEASED, &leased(before, key))?;
        }
        if before != now && now != 0 {
            self.txn.put(LEASED, &leased(now, key), &[])?;
        }
        Ok(())
    }

    /// `previous` is the key's newest record.
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        lease: i64,
        previous: Option<Record>,
    ) -> Result<(), LayerError> {
        let at = self.reserve(1)?;
        debug_assert!(
            previous.as_ref().is_none_or(|record| record.at < at),
            "no revision is given out again"
        );
        let created = previous
            .as_ref()
            .map_or(at.revision, |record| record.created);
        let version = previous.as_ref().map_or(0, |record| record.version);
        let new = Some(Record {
            value,
            created,
            at,
            version: version + 1,
            lease,
        });
        self.record(&Change {
            at,
            key,
            new,
            previous,
        })
    }

    /// Deletes the keys of a span, now or later. Returns their number.
    pub fn delete(&mut self, span: Span) -> Result<i64, LayerError> {
        let mut part = self.part.unwrap_or_else(|| Part::of(self.txn));
        let mut found = Vec::new();
        let mut fits = true;
        self.view().scan(&span, self.revision(), |key, record| {
            fits = part.take(&key, &record);
            if !fits {
                return Ok(ControlFlow::Break(()));
            }
            found.push((key, record));
            Ok(ControlFlow::Continue(()))
        })?;

        let mut count = found.len() as i64;
        if fits {
            self.part = Some(part);
            let first = self.reserve(found.len())?;
            self.remove(first, found)?;
        } else {
            count = self.view().count(&span, self.revision())?;
            let sub = self.reserve(count as usize)?.sub;
            self.deferred.push(Deferred {
                start: span.start,
                end: span.end,
                lease: None,
                sub,
            });
        }
        Ok(count)
    }

    /// Deletes the keys of a lease, now or later. Nothing else may be a part of this revision.
    pub fn delete_leased(&mut self, lease: i64) -> Result<(), LayerError> {
        let (found, is_whole) = self.leased_part(lease)?;
        if is_whole {
            let first = self.reserve(found.len())?;
            return self.remove(first, found);
        }
        let sub = self.reserve(1)?.sub;
        self.deferred.push(Deferred {
            lease: Some(lease),
            sub,
            ..Deferred::default()
        });
        Ok(())
    }

    /// The first keys of a lease, and whether they are all.
    fn leased_part(&self, lease: i64) -> Result<(Vec<(Bytes, Record)>, bool), LayerError> {
        let view = self.view();
        let mut part = Part::of(self.txn);
        let mut found = Vec::new();
        for key in view.leased_keys(lease, part.keys_left + 1)? {
            let record = view
                .stored(&key)?
                .ok_or_else(|| LayerError::unreadable(LEASED, "it names a missing key"))?;
            let has_space = part.take(&key, &record);
            if !has_space {
                return Ok((found, false));
            }
            found.push((key, record));
        }
        Ok((found, true))
    }

    /// The next keys of a deferred delete of a span, and whether they are all.
    fn span_part(
        &self,
        delete: &Deferred,
        revision: i64,
    ) -> Result<(Vec<(Bytes, Record)>, bool), LayerError> {
        let mut part = Part::of(self.txn);
        let mut found = Vec::new();
        let mut is_whole = true;
        self.view().scan(&delete.span(), revision, |key, record| {
            if delete.deletes(revision, &key, &record) {
                is_whole = part.take(&key, &record);
                if !is_whole {
                    return Ok(ControlFlow::Break(()));
                }
                found.push((key, record));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((found, is_whole))
    }

    fn remove(&mut self, first: Position, found: Vec<(Bytes, Record)>) -> Result<(), LayerError> {
        for ((key, record), sub) in found.into_iter().zip(first.sub..) {
            self.record(&Change {
                at: Position { sub, ..first },
                key,
                new: None,
                previous: Some(record),
            })?;
        }
        Ok(())
    }

    /// Carries out the next part of the deferred deletes. The last part makes their revision
    /// visible.
    pub fn continue_deletes(&mut self) -> Result<(), LayerError> {
        let Some(delete) = self.state.deferred.first().cloned() else {
            return Ok(());
        };
        self.txn.may_take_long()?;
        self.txn.frees_space();
        let revision = self.state.revision + 1;
        let (found, is_whole) = match delete.lease {
            Some(lease) => self.leased_part(lease)?,
            None => self.span_part(&delete, revision)?,
        };
        let rest = &mut self.state.deferred[0];
        rest.sub += found.len() as u32;
        if let Some((last, _)) = found.last() {
            rest.start = after(last);
        }
        let first = Position {
            revision,
            sub: delete.sub,
        };
        self.remove(first, found)?;
        if is_whole {
            self.state.deferred.remove(0);
        }
        if self.state.deferred.is_empty() {
            self.state.revision = revision;
        }
        self.state.store(self.txn)
    }

    /// Ends the revision, if there is one. Returns whether a part of it is deferred.
    pub fn finish(self) -> Result<bool, LayerError> {
        assert!(
            self.subs == 0 || (self.state.deferred.is_empty() && self.state.importing.is_none()),
            "no revision is written during a deferred delete or an import"
        );
        let is_deferred = !self.deferred.is_empty();
        if is_deferred {
            self.state.deferred = self.deferred;
        } else {
            self.state.revision += i64::from(self.subs > 0);
        }
        let is_first_write = self.subs > 0 && self.state.format == 0;
        if is_deferred || is_first_write {
            self.state.store(self.txn)?;
        }
        Ok(is_deferred)
    }
}
