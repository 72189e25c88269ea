//! The keys of a span at a revision, in order.

use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_engine::tree::btree::Scan;
use calamus_replication::layer::LayerError;

use super::view::{ENTRY_BYTES, Flow};
use super::{Found, KEYS, LOG, Position, Record, Trees, View};
use crate::span::{Span, after};

/// What a visitor will probably read. It changes only the cost of a scan, never its result.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    /// Whether it reads the value of each key.
    pub reads_values: bool,
    /// How far to read ahead. The scan doubles it whenever the visitor goes further.
    pub expected_keys: usize,
    /// Whether the scan is a part of one that may be longer than the page cache.
    pub bypasses_cache: bool,
}

impl Plan {
    /// For a visitor that may stop at any key.
    pub fn new(reads_values: bool) -> Plan {
        Plan {
            reads_values,
            expected_keys: 16,
            bypasses_cache: false,
        }
    }

    pub fn expecting(self, expected_keys: usize) -> Plan {
        Plan {
            expected_keys,
            ..self
        }
    }
}

pub(crate) type Visitor<'v> = dyn FnMut(&mut Found<'_>) -> Flow + 'v;

impl<T: Trees> View<'_, T> {
    /// Visits the keys that existed at `revision`, in order.
    pub fn visit(
        &self,
        span: &Span,
        revision: i64,
        plan: Plan,
        visit: &mut Visitor<'_>,
    ) -> Result<(), LayerError> {
        if span.is_empty() {
            return Ok(());
        }
        let unseen = self.first_unseen(revision);
        if unseen.revision <= self.newest {
            return self.visit_past(span, unseen, plan, visit);
        }
        let mut buffer = Vec::new();
        if span.is_one_key() {
            let Some(stored) = self.trees.entry(KEYS, &span.start)? else {
                return self.spend(0);
            };
            let mut found = Found::in_tree(&span.start, stored, &mut buffer, self.budget)?;
            return self.visit_unless_deferred(&mut found, visit).map(drop);
        }
        let Some(mut keys) = self.keys_of(span, plan)? else {
            return Ok(());
        };
        let mut is_at_key = keys.seek(&span.start)?;
        while is_at_key {
            let mut found = Found::in_tree(keys.key(), keys.value(), &mut buffer, self.budget)?;
            let flow = self.visit_unless_deferred(&mut found, visit)?;
            if flow.is_break() {
                break;
            }
            is_at_key = keys.next()?;
        }
        Ok(())
    }

    /// Like [`Self::visit`], with a copy of each key and its record.
    pub fn scan(
        &self,
        span: &Span,
        revision: i64,
        mut visit: impl FnMut(Bytes, Record) -> Flow,
    ) -> Result<(), LayerError> {
        self.visit(span, revision, Plan::new(true), &mut |found| {
            visit(Bytes::copy_from_slice(found.key()), found.record()?)
        })
    }

    /// Like [`Self::visit`], with only the length of each value. At the newest revision, it reads no
    /// page of a long value.
    pub fn scan_lengths(
        &self,
        span: &Span,
        revision: i64,
        mut visit: impl FnMut(&[u8], usize) -> Flow,
    ) -> Result<(), LayerError> {
        self.visit(span, revision, Plan::new(false), &mut |found| {
            visit(found.key(), found.value_bytes())
        })
    }

    /// The bytes of the first `limit` keys that a span has now, together with their
    /// records. It reads only leaves, and stops after `most_bytes`.
    ///
    /// It spends nothing. But a short budget that could not pay for these records fails now, before
    /// any is copied.
    pub(super) fn measure(
        &self,
        span: &Span,
        limit: usize,
        most_bytes: usize,
    ) -> Result<usize, LayerError> {
        let Some(mut keys) = self.keys_of(span, Plan::new(false).expecting(limit))? else {
            return Ok(0);
        };
        let mut bytes = 0;
        let mut cost_bytes = 0;
        let mut is_at_key = keys.seek(&span.start)?;
        for _ in 0..limit {
            if !is_at_key || bytes >= most_bytes {
                break;
            }
            let record_bytes = keys.value().len();
            bytes += keys.key().len() + record_bytes;
            cost_bytes += record_bytes.max(ENTRY_BYTES);
            if !self.budget.has(cost_bytes) {
                self.may_take_long()?;
            }
            is_at_key = keys.next()?;
        }
        Ok(bytes)
    }

    fn keys_of<'s>(
        &'s self,
        span: &'s Span,
        plan: Plan,
    ) -> Result<Option<Scan<'s, T::Pages>>, LayerError> {
        let Some(cursor) = self.trees.cursor(KEYS)? else {
            return Ok(None);
        };
        let (_, end) = span.bounds();
        let mut keys = cursor.into_scan(end, plan.expected_keys);
        if plan.bypasses_cache {
            keys.bypass_cache();
        }
        Ok(Some(keys))
    }

    fn visit_unless_deferred(&self, found: &mut Found<'_>, visit: &mut Visitor<'_>) -> Flow {
        if !self.deferred.is_empty() && self.is_deferred(found.key(), found.trailer()?) {
            return Ok(ControlFlow::Continue(()));
        }
        visit(found)
    }

    /// Merges the keys that exist now with those that have a mark from `unseen` on. Any other key
    /// did not exist then.
    fn visit_past(
        &self,
        span: &Span,
        unseen: Position,
        plan: Plan,
        visit: &mut Visitor<'_>,
    ) -> Result<(), LayerError> {
        let Some(mut keys) = self.keys_of(span, plan)? else {
            return Ok(());
        };
        let mut buffer = Vec::new();
        let mut is_at_key = keys.seek(&span.start)?;
        let mut marked = self.next_mark(span, &span.start, unseen)?;
        loop {
            let existing = is_at_key.then(|| keys.key());
            let comes_first = |key: &[u8]| existing.is_none_or(|existing| key <= existing);
            // Older marks are passed only up to this key, so that a page does not read all of them.
            while let Some((key, at)) = &marked
                && *at < unseen
                && comes_first(key)
            {
                marked = self.next_mark(span, key, unseen)?;
            }

            let mut has_passed_existing = true;
            let flow = if let Some((key, at)) = marked.take_if(|(key, _)| comes_first(key)) {
                has_passed_existing = existing == Some(&key[..]);
                marked = self.next_mark(span, &after(&key), unseen)?;
                let mut rebuild = || self.undo(at, None, unseen);
                self.visit_earlier(&key, at, unseen, plan, &mut rebuild, visit)?
            } else if let Some(key) = existing {
                let mut newest = Found::in_tree(key, keys.value(), &mut buffer, self.budget)?;
                // Reading the trailer before the value would read their common page twice.
                let at = if plan.reads_values {
                    newest.trailer_and_value()?.0.at
                } else {
                    newest.trailer()?.at
                };
                if at < unseen {
                    visit(&mut newest)?
                } else {
                    let mut rebuild = || self.undo(at, Some(newest.record()?), unseen);
                    self.visit_earlier(key, at, unseen, plan, &mut rebuild, visit)?
                }
            } else {
                return Ok(());
            };
            if flow.is_break() {
                return Ok(());
            }
            if has_passed_existing {
                is_at_key = keys.next()?;
            }
        }
    }

    /// Visits the version of `key` that was the newest before `unseen`, if there was one. The key has
    /// a later change `at` this position, and `rebuild` finds the whole record.
    fn visit_earlier(
        &self,
        key: &[u8],
        mut at: Position,
        unseen: Position,
        plan: Plan,
        rebuild: &mut dyn FnMut() -> Result<Option<Record>, LayerError>,
        visit: &mut Visitor<'_>,
    ) -> Flow {
        if plan.reads_values {
            let Some(record) = rebuild()? else {
                return Ok(ControlFlow::Continue(()));
            };
            return visit(&mut Found::whole(key, record));
        }
        // A delta has whole trailers, so this way back expands none.
        let (trailer, value_bytes) = loop {
            let stored = self.change_at(at)?;
            self.spend(stored.change.bytes())?;
            let value_bytes = stored.previous_value_bytes()?;
            let Some(previous) = stored.change.previous else {
                return Ok(ControlFlow::Continue(()));
            };
            if previous.at < unseen {
                let value = Bytes::new();
                break (Record { value, ..previous }, value_bytes);
            }
            at = previous.at;
        };
        let vanished = || LayerError::unreadable(LOG, "a version has vanished");
        let mut rebuild = || rebuild()?.ok_or_else(vanished);
        visit(&mut Found::in_history(
            key,
            trailer,
            value_bytes,
            &mut rebuild,
        ))
    }

    /// Undoes the change `at` a position, and the earlier ones of its key back to `unseen`. See
    /// [`Self::previous`] for `written`.
    fn undo(
        &self,
        at: Position,
        written: Option<Record>,
        unseen: Position,
    ) -> Result<Option<Record>, LayerError> {
        let mut record = self.previous(at, written)?;
        while let Some(later) = record.take_if(|record| record.at >= unseen) {
            record = self.previous(later.at, Some(later))?;
        }
        Ok(record)
    }
}
