//! Counts the bytes that etcd would need at least for the same keys, history and leases.
//!
//! etcd stores each version of a key once, and a tombstone for each delete. A compaction at a
//! revision removes what the changes up to it have replaced or deleted. So the size has two parts:
//! the living keys, and what the changes after the compaction have replaced.
//!
//! A count advances in steps, each on a newer snapshot, so that it holds none for long. A step first
//! reads the new changes, which correct the keys that are counted already. Only at the end of the
//! log does it count further keys. So both parts are always those of one revision.
//!
//! After a start, the count takes the lengths from the log and from the leaves of the keys. It expands
//! no earlier delta, and reads no page of a key's long value.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_replication::layer::LayerError;

use crate::span::Span;
use crate::store::{Change, Position, Record, State, View};

/// What one step reads of the changes, and of the keys.
pub(super) const STEP_BYTES: usize = 4 << 20;
/// etcd's file without any key: four pages.
pub(super) const EMPTY_BYTES: u64 = 16 << 10;
pub(super) const LEASE_BYTES: u64 = 28;
/// What an entry of etcd's file takes beyond its key and value: a slot, the revision, and framing.
const ENTRY_BYTES: u64 = 36;
/// A stretch holds up to this fraction of the history, or one change.
const STRETCH_DIVISOR: u64 = 1024;

pub(super) fn version_bytes(key: &[u8], value_bytes: usize) -> u64 {
    ENTRY_BYTES + (key.len() + value_bytes) as u64
}

/// Consecutive changes. A compaction among them frees them all, so the count errs downwards.
#[derive(Clone)]
struct Stretch {
    first_revision: i64,
    replaced_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct Count {
    /// The last step has left nothing to do in its snapshot.
    pub is_complete: bool,
    /// The revision of the newest put since all keys were counted, or 0.
    pub last_put: i64,
    /// `None` before the first step.
    next_change: Option<Position>,
    /// The keys below it are counted. `None` once all are.
    next_key: Option<Bytes>,
    living_bytes: u64,
    /// Oldest first.
    stretches: VecDeque<Stretch>,
    /// The sum of the stretches.
    replaced_bytes: u64,
    leases: u64,
}

impl Count {
    /// The count while the store has no usable data. Its next step starts from the beginning.
    pub fn suspended() -> Count {
        Count {
            is_complete: true,
            ..Count::default()
        }
    }

    pub fn bytes(&self) -> u64 {
        EMPTY_BYTES + self.living_bytes + self.replaced_bytes + self.leases * LEASE_BYTES
    }

    /// Takes one step. It starts from the beginning if the log lacks a change that it needs.
    pub fn advanced(
        mut self,
        view: &View<'_, ReadTxn>,
        state: &State,
        step_bytes: usize,
    ) -> Result<Count, LayerError> {
        let end = Position::start_of(state.revision + 1);
        let from = match self.next_change {
            Some(next) if next <= end && view.has_changes_from(state, next)? => next,
            _ => {
                self = Count::default();
                self.next_key = Some(Bytes::new());
                Position::start_of(state.oldest() + 1)
            }
        };
        let next = self.add_changes(view, from..end, step_bytes)?;
        if next == end {
            self.add_keys(view, state.revision, step_bytes)?;
        }
        self.compact(state.oldest());
        self.leases = view.lease_count()?;
        self.next_change = Some(next);
        self.is_complete = next == end && self.next_key.is_none();
        Ok(self)
    }

    /// Returns the position at which it has stopped.
    fn add_changes(
        &mut self,
        view: &View<'_, ReadTxn>,
        positions: std::ops::Range<Position>,
        step_bytes: usize,
    ) -> Result<Position, LayerError> {
        let mut next = positions.end;
        let mut read_bytes = 0;
        // Only a key that is counted already needs the length of its new value.
        let next_key = self.next_key.clone();
        let is_counted = |change: &Change| next_key.as_ref().is_none_or(|next| change.key < *next);
        let visit = |change: Change, previous_bytes: usize| {
            if change.at >= positions.end || read_bytes >= step_bytes {
                next = next.min(change.at);
                return Ok(ControlFlow::Break(()));
            }
            read_bytes += change.bytes();
            self.add_change(&change, previous_bytes, is_counted(&change));
            Ok(ControlFlow::Continue(()))
        };
        view.measured_changes(positions.start, is_counted, visit)?;
        Ok(next)
    }

    fn add_change(&mut self, change: &Change, previous_bytes: usize, is_counted: bool) {
        let mut replaced_bytes = 0;
        if change.previous.is_some() {
            replaced_bytes = version_bytes(&change.key, previous_bytes);
        }
        if is_counted {
            let bytes_of = |record: &Record| version_bytes(&change.key, record.value.len());
            let new_bytes = change.new.as_ref().map_or(0, bytes_of);
            self.living_bytes = (self.living_bytes + new_bytes).saturating_sub(replaced_bytes);
        }
        if change.new.is_none() {
            replaced_bytes += version_bytes(&change.key, 0);
        } else if self.next_key.is_none() {
            self.last_put = change.at.revision;
        }
        if replaced_bytes > 0 {
            self.add_replaced(change.at.revision, replaced_bytes);
        }
    }

    fn add_replaced(&mut self, revision: i64, bytes: u64) {
        self.replaced_bytes += bytes;
        let most_bytes = self.replaced_bytes / STRETCH_DIVISOR;
        match self.stretches.back_mut() {
            Some(last) if last.replaced_bytes + bytes <= most_bytes => last.replaced_bytes += bytes,
            _ => self.stretches.push_back(Stretch {
                first_revision: revision,
                replaced_bytes: bytes,
            }),
        }
    }

    fn add_keys(
        &mut self,
        view: &View<'_, ReadTxn>,
        revision: i64,
        step_bytes: usize,
    ) -> Result<(), LayerError> {
        let Some(start) = self.next_key.take() else {
            return Ok(());
        };
        let mut read_bytes = 0;
        view.scan_lengths(&Span { start, end: None }, revision, |key, value_bytes| {
            if read_bytes >= step_bytes {
                self.next_key = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            let bytes = version_bytes(key, value_bytes);
            read_bytes += bytes as usize;
            self.living_bytes += bytes;
            Ok(ControlFlow::Continue(()))
        })
    }

    fn compact(&mut self, revision: i64) {
        while let Some(first) = self.stretches.front()
            && first.first_revision <= revision
        {
            self.replaced_bytes -= first.replaced_bytes;
            self.stretches.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_history_takes_few_stretches_and_is_never_overstated() {
        let mut count = Count::default();
        for revision in 1..=200_000 {
            count.add_replaced(revision, 100);
        }
        assert!(count.stretches.len() < 10_000);
        count.compact(150_000);
        assert!((4_980_000..=5_000_000).contains(&count.replaced_bytes));
    }
}
