//! A sparse index from txn ids to log positions. A change feed uses it to find the frame that
//! follows a transaction.
//!
//! Applying adds a mark every [`MARK_EVERY_BYTES`], which keeps both the index and the scan from a
//! mark short. Marks are not on disk: after a restart, feeds rebuild older marks on demand.
//! Applying also drops the marks of purged frames, so the index stays bounded when no feed uses it.

use std::collections::BTreeMap;

use calamus_disk::ids::{Digest, LogIndex, TxnId};

use crate::journal::LogEnd;
use crate::limits::tuned;
use crate::store::AppliedState;
use crate::sync::Mutex;

const MARK_EVERY_BYTES: usize = 1 << 20;

/// An applied state and its position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    pub(crate) end: LogEnd,
    /// The txn id of the state.
    pub(crate) txn_id: TxnId,
    /// Its digest.
    pub(crate) digest: Digest,
}

impl Mark {
    pub(crate) fn of(state: &AppliedState) -> Self {
        Self {
            end: state.log_end(),
            txn_id: state.txn_id,
            digest: state.digest,
        }
    }
}

#[derive(Default)]
struct MarkIndex {
    by_next: BTreeMap<LogIndex, Mark>,
    bytes_since: u64,
}

/// The marks of a generation.
#[derive(Default)]
pub(crate) struct Marks(Mutex<MarkIndex>);

impl Marks {
    /// Counts an applied frame. When a mark is due, `state` supplies it, together with the first
    /// retained index.
    pub(super) fn note(&self, frame_bytes: usize, state: impl FnOnce() -> (Mark, LogIndex)) {
        let mut inner = self.0.lock();
        inner.bytes_since += frame_bytes as u64;
        if inner.bytes_since >= tuned("feed.mark_bytes", MARK_EVERY_BYTES) as u64 {
            inner.bytes_since = 0;
            let (mark, first) = state();
            inner.by_next = inner.by_next.split_off(&first);
            inner.by_next.insert(mark.end.next_index(), mark);
        }
    }

    pub(crate) fn add(&self, mark: Mark) {
        self.0.lock().by_next.insert(mark.end.next_index(), mark);
    }

    /// Drops the marks before index `first`. Returns the newest mark at or before `txn_id`, and the
    /// oldest mark.
    pub(crate) fn around(&self, txn_id: TxnId, first: LogIndex) -> (Option<Mark>, Option<Mark>) {
        let mut inner = self.0.lock();
        inner.by_next = inner.by_next.split_off(&first);
        let before = inner
            .by_next
            .values()
            .rev()
            .find(|mark| mark.txn_id <= txn_id)
            .copied();
        (before, inner.by_next.values().next().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(next: u64, txn_id: u64) -> Mark {
        let end = LogEnd {
            previous: Some(calamus_disk::ids::LogId::new(1, next - 1)),
            chain: next,
        };
        Mark {
            end,
            txn_id: TxnId(txn_id),
            digest: Digest(0),
        }
    }

    #[test]
    fn lookup_finds_the_nearest_earlier_mark_and_drops_purged_marks() {
        let marks = Marks::default();
        for (next, txn_id) in [(3, 10), (7, 20), (9, 20), (12, 40)] {
            marks.add(mark(next, txn_id));
        }
        let around = |txn_id, first| marks.around(TxnId(txn_id), LogIndex(first));
        assert_eq!(around(9, 0), (None, Some(mark(3, 10))));
        assert_eq!(around(10, 0), (Some(mark(3, 10)), Some(mark(3, 10))));
        assert_eq!(around(39, 3), (Some(mark(9, 20)), Some(mark(3, 10))));
        assert_eq!(around(19, 4), (None, Some(mark(7, 20))));
        assert_eq!(around(19, 0), (None, Some(mark(7, 20))), "it was forgotten");
        assert_eq!(around(99, 13), (None, None));
    }

    #[test]
    fn marks_are_added_at_regular_intervals() {
        let marks = Marks::default();
        for next in 1..=10 {
            marks.note(300 << 10, || (mark(next, next), LogIndex(0)));
        }
        let (last, oldest) = marks.around(TxnId(99), LogIndex(0));
        assert_eq!((last, oldest), (Some(mark(8, 8)), Some(mark(4, 4))));
    }

    #[test]
    fn purged_marks_are_dropped_without_lookups() {
        let marks = Marks::default();
        for next in 1..=100_u64 {
            marks.note(1 << 20, || {
                (mark(next, next), LogIndex(next.saturating_sub(3)))
            });
        }
        assert_eq!(marks.0.lock().by_next.len(), 4);
    }
}
