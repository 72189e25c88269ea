//! The keys at a revision, in a snapshot or in a transaction.

use std::cell::Cell;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use calamus_engine::limits::tuned;
use calamus_engine::tree::btree::PageSource;
use calamus_engine::txn::BatchPages;
use calamus_engine::{Batch, Cursor, ReadTxn, Value};
use calamus_replication::layer::LayerError;

use super::delta::{Passed, Stored};
use super::layout::{decode_mark, leased, mark};
use super::{
    Change, Deferred, KEYS, LEASED, LEASES, LOG, MARKS, Plan, Position, Record, State, log,
};
use crate::error::Refusal;
use crate::span::Span;

/// How much a view reads on a thread that it shares with other tasks.
const SHORT_BYTES: usize = 512 << 10;
/// An entry counts as the bytes that are read of it, and at least as this many.
pub(super) const ENTRY_BYTES: usize = 1024;
/// Counting a key takes about as long as reading this many bytes.
const COUNTED_KEY_BYTES: usize = 128;
/// So does sorting a pair, among more than [`FEW_PAIRS`].
const SORTED_PAIR_BYTES: usize = 6 << 10;
const FEW_PAIRS: usize = 1000;

/// What a request may still read, in all of its views.
pub(crate) struct Budget {
    left: Cell<usize>,
    is_short: bool,
    has_counted: Cell<bool>,
    is_strict: bool,
}

impl Budget {
    /// A short one ends with [`LayerError::TakesLong`], and any other after `bytes`.
    pub fn new(is_short: bool, bytes: usize) -> Budget {
        Budget {
            left: Cell::new(if is_short {
                tuned("etcd.short_bytes", SHORT_BYTES)
            } else {
                bytes
            }),
            is_short,
            has_counted: Cell::new(false),
            is_strict: false,
        }
    }

    /// One that no count can overrun, because it counts key by key.
    pub fn strict(is_short: bool, bytes: usize) -> Budget {
        Budget {
            is_strict: true,
            ..Budget::new(is_short, bytes)
        }
    }

    /// Whether it has refused a read with [`Refusal::READS_TOO_MUCH`], or will refuse the next.
    pub fn is_spent(&self) -> bool {
        !self.is_short && self.left.get() == 0
    }

    pub fn unlimited() -> Budget {
        Budget::new(false, usize::MAX)
    }

    pub(super) fn has(&self, bytes: usize) -> bool {
        bytes <= self.left.get()
    }

    #[inline]
    pub(super) fn take(&self, bytes: usize) -> Result<(), LayerError> {
        if let Some(left) = self.left.get().checked_sub(bytes) {
            self.left.set(left);
            return Ok(());
        }
        if self.is_short {
            return Err(LayerError::TakesLong);
        }
        self.left.set(0);
        Err(Refusal::READS_TOO_MUCH.into())
    }
}

/// What snapshots and transactions have in common. A missing tree is empty.
pub(crate) trait Trees {
    type Pages: PageSource;
    fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, Self::Pages>>, LayerError>;
    /// The value of a key, still in its pages.
    fn entry(&self, tree: &str, key: &[u8]) -> Result<Option<Value<'_>>, LayerError>;
    fn count(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Result<u64, LayerError>;

    /// A copy of the value of a key.
    fn value(&self, tree: &str, key: &[u8]) -> Result<Option<Bytes>, LayerError> {
        let Some(value) = self.entry(tree, key)? else {
            return Ok(None);
        };
        Ok(Some(Bytes::from(value.to_vec()?)))
    }
}

impl Trees for ReadTxn {
    type Pages = ReadTxn;

    fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, ReadTxn>>, LayerError> {
        Ok(ReadTxn::cursor(self, tree)?)
    }

    fn entry(&self, tree: &str, key: &[u8]) -> Result<Option<Value<'_>>, LayerError> {
        Ok(self.get(tree, key)?.map(|entry| entry.value))
    }

    fn count(
        &self,
        tree: &str,
        (start, end): (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<u64, LayerError> {
        Ok(self.count_range(tree, start, end)?.unwrap_or(0))
    }
}

impl Trees for Batch {
    type Pages = BatchPages;

    fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, BatchPages>>, LayerError> {
        Ok(Batch::cursor(self, tree)?)
    }

    fn entry(&self, tree: &str, key: &[u8]) -> Result<Option<Value<'_>>, LayerError> {
        Ok(self.get(tree, key)?.map(|entry| entry.value))
    }

    fn count(
        &self,
        tree: &str,
        (start, end): (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<u64, LayerError> {
        if !self.tree_exists(tree)? {
            return Ok(0);
        }
        Ok(self.count_range(tree, start, end)?)
    }
}

/// A reader of keys, changes and leases. It fails once its budget is spent.
pub(crate) struct View<'a, T> {
    pub(super) trees: &'a T,
    /// The revision of the newest change in the trees. It may be incomplete.
    pub(super) newest: i64,
    /// The deletes that the open transaction has deferred. Its later operations must not see their
    /// keys.
    pub(super) deferred: &'a [Deferred],
    pub(super) budget: &'a Budget,
    /// See [`View::before`].
    cut: Option<Position>,
}

/// Whether to go on with the next key.
pub(crate) type Flow = Result<ControlFlow<()>, LayerError>;

impl<'a, T: Trees> View<'a, T> {
    pub fn new(trees: &'a T, newest: i64, deferred: &'a [Deferred], budget: &'a Budget) -> Self {
        View {
            trees,
            newest,
            deferred,
            budget,
            cut: None,
        }
    }

    /// A view in which the revision of `cut` has only its changes before that position.
    pub(super) fn before(&self, cut: Position) -> Self {
        View {
            cut: Some(cut),
            ..*self
        }
    }

    /// The first change that a read at `revision` does not see.
    pub(super) fn first_unseen(&self, revision: i64) -> Position {
        match self.cut {
            Some(cut) if cut.revision == revision => cut,
            _ => Position::start_of(revision + 1),
        }
    }

    /// Fails if the budget is short.
    pub fn may_take_long(&self) -> Result<(), LayerError> {
        if self.budget.is_short {
            Err(LayerError::TakesLong)
        } else {
            Ok(())
        }
    }

    pub(super) fn spend(&self, bytes: usize) -> Result<(), LayerError> {
        self.budget.take(bytes.max(ENTRY_BYTES))
    }

    /// A count visits each leaf. The first may have any size, so that any range can be deleted, and
    /// leaves half of the budget for the rest.
    fn spend_on_count(&self, keys: usize) -> Result<(), LayerError> {
        let cost = keys.saturating_mul(COUNTED_KEY_BYTES);
        if self.budget.has_counted.replace(true) {
            return self.spend(cost);
        }
        self.spend(cost.min(self.budget.left.get() / 2))
    }

    /// Precedes a sort of so many pairs.
    pub(super) fn spend_on_sort(&self, pairs: usize) -> Result<(), LayerError> {
        if pairs <= FEW_PAIRS {
            return Ok(());
        }
        self.spend(pairs * SORTED_PAIR_BYTES)
    }

    fn copy(&self, cursor: &Cursor<'_, T::Pages>) -> Result<Bytes, LayerError> {
        let value = cursor.value();
        self.spend(value.len())?;
        Ok(value.to_vec()?.into())
    }

    /// The newest record of a key, even if a deferred delete will remove it.
    pub fn stored(&self, key: &[u8]) -> Result<Option<Record>, LayerError> {
        let Some(stored) = self.trees.entry(KEYS, key)? else {
            self.spend(0)?;
            return Ok(None);
        };
        self.spend(stored.len())?;
        let record = match stored.as_slice() {
            Some(bytes) => Record::copied_from(bytes)?,
            None => Record::decode(stored.to_vec()?.into())?,
        };
        Ok(Some(record))
    }

    /// The size of a key's newest record, or 0. It copies nothing.
    pub fn stored_bytes(&self, key: &[u8]) -> Result<usize, LayerError> {
        self.spend(0)?;
        let Some(mut keys) = self.trees.cursor(KEYS)? else {
            return Ok(0);
        };
        let is_found = keys.seek(key)? && keys.key() == key;
        Ok(if is_found { keys.value().len() } else { 0 })
    }

    pub fn is_deferred(&self, key: &[u8], record: &Record) -> bool {
        self.deferred
            .iter()
            .any(|delete| delete.deletes(self.newest, key, record))
    }

    /// The first mark of `key` from a position on, or else the oldest mark of a later key of `span`.
    pub(super) fn next_mark(
        &self,
        span: &Span,
        key: &[u8],
        from: Position,
    ) -> Result<Option<(Bytes, Position)>, LayerError> {
        let Some(mut marks) = self.trees.cursor(MARKS)? else {
            return Ok(None);
        };
        let found = marks.seek(&mark(key, from))?;
        if !found {
            return Ok(None);
        }
        self.spend(0)?;
        let (key, at) = decode_mark(marks.key())?;
        if !span.contains(&key) {
            return Ok(None);
        }
        Ok(Some((key, at)))
    }

    /// The record that the change of `key` at this position has written.
    fn written(
        &self,
        key: &Bytes,
        at: Position,
        passed: &mut Passed,
    ) -> Result<Option<Record>, LayerError> {
        if let Some(record) = passed.take(at) {
            return Ok(Some(record));
        }
        let mut record = self.stored(key)?;
        let is_newest = record.as_ref().is_some_and(|newest| newest.at == at);
        if !is_newest && let Some((_, marked)) = self.next_mark(&Span::key(key), key, at)? {
            record = self.previous(marked, None)?;
        }
        while let Some(later) = record.take_if(|record| record.at > at) {
            passed.keep(&later);
            record = self.previous(later.at, Some(later))?;
        }
        Ok(record)
    }

    /// The record that a change has replaced. Unless the change has a mark, `written` must be the
    /// record that it has written.
    pub(super) fn previous(
        &self,
        at: Position,
        written: Option<Record>,
    ) -> Result<Option<Record>, LayerError> {
        let change = self.change_at(at)?.expand(written)?;
        self.spend(change.bytes())?;
        let previous = change.previous;
        // A slice would keep the newer value in memory too.
        Ok(previous.map(|record| Record {
            value: Bytes::copy_from_slice(&record.value),
            ..record
        }))
    }

    /// The entry of the log that a record or a mark names.
    pub(super) fn change_at(&self, at: Position) -> Result<Stored, LayerError> {
        let missing = || {
            LayerError::unreadable(
                LOG,
                format_args!("it lacks a change of revision {}", at.revision),
            )
        };
        let mut entries = self.trees.cursor(LOG)?.ok_or_else(missing)?;
        match log::seek(&mut entries, at)? {
            Some(stored) if stored.change.at == at => Ok(stored),
            _ => Err(missing()),
        }
    }

    /// Counts the keys that existed at `revision`.
    pub fn count(&self, span: &Span, revision: i64) -> Result<i64, LayerError> {
        if span.is_empty() {
            return Ok(0);
        }
        if self.deferred.is_empty() && !span.is_one_key() && !self.budget.is_strict {
            self.may_take_long()?;
            self.spend(0)?;
            let mut count = self.trees.count(KEYS, span.bounds())? as i64;
            self.spend_on_count(count as usize)?;
            // Kubernetes lists in pages at a recent revision. Undoing the changes since then beats
            // reading every key.
            if self.newest - revision <= count {
                self.changes(
                    self.first_unseen(revision),
                    |_| false,
                    |change| {
                        if span.contains(&change.key) {
                            count += i64::from(change.previous.is_some())
                                - i64::from(change.new.is_some());
                        }
                        Ok(ControlFlow::Continue(()))
                    },
                )?;
                return Ok(count);
            }
        }
        let mut count = 0;
        let plan = Plan::new(false).expecting(usize::MAX);
        self.visit(span, revision, plan, &mut |_| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    }

    /// Visits the changes from a position on, in order. The two values of a change are meaningful
    /// only if it `needs_values`, because a delta takes more work for them.
    pub fn changes(
        &self,
        from: Position,
        needs_values: impl Fn(&Change) -> bool,
        mut visit: impl FnMut(Change) -> Flow,
    ) -> Result<(), LayerError> {
        self.measured_changes(from, needs_values, |change, _| visit(change))
    }

    /// Like [`Self::changes`]. The visitor also gets the length of the previous value, in any case.
    pub fn measured_changes(
        &self,
        from: Position,
        needs_values: impl Fn(&Change) -> bool,
        mut visit: impl FnMut(Change, usize) -> Flow,
    ) -> Result<(), LayerError> {
        let Some(mut entries) = self.trees.cursor(LOG)? else {
            return Ok(());
        };
        let mut passed = Passed::default();
        let mut found = log::seek(&mut entries, from)?;
        while let Some(stored) = found {
            self.spend(stored.change.bytes())?;
            let at = stored.change.at;
            let previous_bytes = stored.previous_value_bytes()?;
            let change = if !needs_values(&stored.change) {
                stored.change
            } else if stored.lacks_new_value() {
                let written = self.written(&stored.change.key, at, &mut passed)?;
                stored.expand(written)?
            } else {
                stored.expand(None)?
            };
            let flow = visit(change, previous_bytes)?;
            if flow.is_break() {
                break;
            }
            found = log::next(&mut entries)?;
        }
        Ok(())
    }

    /// The oldest change that compaction has not removed yet.
    pub fn first_change(&self) -> Result<Option<Position>, LayerError> {
        let Some(mut log) = self.trees.cursor(LOG)? else {
            return Ok(None);
        };
        let found = log.first()?;
        if !found {
            return Ok(None);
        }
        log::position_of(log.key()).map(Some)
    }

    /// Whether a reader that has come this far finds all further changes. Compacted ones count
    /// until the sweep removes them.
    pub fn has_changes_from(&self, state: &State, from: Position) -> Result<bool, LayerError> {
        if from.revision >= state.oldest() {
            return Ok(true);
        }
        if from.revision < state.unbroken_from {
            return Ok(false);
        }
        Ok(self.first_change()?.is_some_and(|first| first <= from))
    }

    /// The time to live of a lease, in seconds.
    pub fn lease(&self, id: i64) -> Result<Option<i64>, LayerError> {
        match self.trees.value(LEASES, &id.to_be_bytes())? {
            Some(ttl) => number(&ttl).map(Some),
            None => Ok(None),
        }
    }

    /// All leases, with their times to live.
    pub fn leases(&self) -> Result<Vec<(i64, i64)>, LayerError> {
        let mut all = Vec::new();
        let Some(mut leases) = self.trees.cursor(LEASES)? else {
            return Ok(all);
        };
        let mut found = leases.first()?;
        while found {
            let id = number(leases.key())?;
            let ttl = number(&self.copy(&leases)?)?;
            all.push((id, ttl));
            found = leases.next()?;
        }
        Ok(all)
    }

    /// The first `limit` keys of a lease, in order.
    pub fn leased_keys(&self, id: i64, limit: usize) -> Result<Vec<Bytes>, LayerError> {
        let prefix = leased(id, &[]);
        let mut keys = Vec::new();
        let Some(mut entries) = self.trees.cursor(LEASED)? else {
            return Ok(keys);
        };
        let mut found = entries.seek(&prefix)?;
        while found
            && keys.len() < limit
            && let Some(key) = entries.key().strip_prefix(&prefix[..])
        {
            self.spend(0)?;
            keys.push(Bytes::copy_from_slice(key));
            found = entries.next()?;
        }
        Ok(keys)
    }
}

impl View<'_, ReadTxn> {
    pub fn lease_count(&self) -> Result<u64, LayerError> {
        let leases = self.trees.tree_info(LEASES)?;
        Ok(leases.map_or(0, |tree| tree.entries))
    }
}

fn number(bytes: &[u8]) -> Result<i64, LayerError> {
    bytes
        .try_into()
        .map(i64::from_be_bytes)
        .map_err(|error| LayerError::unreadable(LEASES, error))
}
