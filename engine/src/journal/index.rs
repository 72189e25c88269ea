//! Where each retained frame is in the segments, with its term and its chain value.

use std::collections::VecDeque;

use calamus_disk::ids::{JournalPosition, LogId, LogIndex, Term};

use crate::journal::format::{Frame, LogEnd, span};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct IndexEntry {
    /// 0 until the frame is written.
    pub position: JournalPosition,
    /// The chain value after the frame.
    pub chain: u64,
    /// The frame's length, without the padding to the next unit.
    pub bytes: u32,
}

impl IndexEntry {
    /// Where the frame and its padding end.
    pub fn end(self) -> JournalPosition {
        JournalPosition(self.position.0 + span(self.bytes as usize))
    }

    pub fn of(frame: &Frame, position: JournalPosition) -> Self {
        Self {
            position,
            chain: frame.chain(),
            bytes: u32::try_from(frame.frame_bytes()).expect("frames are bounded"),
        }
    }
}

/// The index of the frame that follows `last`.
pub(super) fn index_after(last: Option<LogId>) -> LogIndex {
    last.map_or(LogIndex(0), |last| last.index.next())
}

/// The location of every retained frame, at 24 bytes per frame.
///
/// Entries are consecutive, unwritten frames come last, and terms never decrease.
#[derive(Default)]
pub(super) struct Index {
    start: LogEnd,
    entries: VecDeque<IndexEntry>,
    /// (first index of the term, term), ascending.
    terms: VecDeque<(LogIndex, Term)>,
}

impl Index {
    pub fn new(start: LogEnd) -> Self {
        Self {
            start,
            entries: VecDeque::new(),
            terms: VecDeque::new(),
        }
    }

    /// The end of the log before the first retained frame.
    pub fn start(&self) -> LogEnd {
        self.start
    }

    pub fn first_index(&self) -> LogIndex {
        self.start.next_index()
    }

    pub fn next_index(&self) -> LogIndex {
        LogIndex(self.first_index().0 + self.entries.len() as u64)
    }

    pub fn end(&self) -> LogEnd {
        match (self.entries.back(), self.terms.back()) {
            (Some(entry), Some((_, term))) => {
                let index = LogIndex(self.next_index().0 - 1);
                LogEnd {
                    previous: Some(LogId { term: *term, index }),
                    chain: entry.chain,
                }
            }
            _ => self.start,
        }
    }

    fn slot(&self, index: LogIndex) -> Option<usize> {
        let distance = index.0.checked_sub(self.first_index().0)?;
        let slot = usize::try_from(distance).ok()?;
        (slot < self.entries.len()).then_some(slot)
    }

    pub fn get(&self, index: LogIndex) -> Option<IndexEntry> {
        self.slot(index).map(|slot| self.entries[slot])
    }

    /// The log id of a retained frame, or of the frame just before those.
    pub fn log_id(&self, index: LogIndex) -> Option<LogId> {
        if let Some(previous) = self.start.previous
            && previous.index == index
        {
            return Some(previous);
        }
        self.slot(index)?;
        let run = self.terms.partition_point(|(first, _)| *first <= index);
        Some(LogId {
            term: self.terms[run - 1].1,
            index,
        })
    }

    /// The end of the log just before `next`, which is a retained frame or the next to be appended.
    pub fn end_before(&self, next: LogIndex) -> Option<LogEnd> {
        if next == self.first_index() {
            return Some(self.start);
        }
        let last = LogIndex(next.0.checked_sub(1)?);
        Some(LogEnd {
            previous: self.log_id(last),
            chain: self.get(last)?.chain,
        })
    }

    pub fn chain(&self, index: LogIndex) -> Option<u64> {
        let next = LogIndex(index.0.checked_add(1)?);
        Some(self.end_before(next)?.chain)
    }

    /// Whether a frame that was looked up earlier has not been purged or truncated since.
    pub fn still_has(&self, (id, entry): (LogId, IndexEntry)) -> bool {
        self.log_id(id.index) == Some(id) && self.get(id.index) == Some(entry)
    }

    /// # Panics
    /// If the frame does not follow the last frame.
    pub fn push(&mut self, log_id: LogId, entry: IndexEntry) {
        let end = self.end();
        assert_eq!(
            log_id.index,
            self.next_index(),
            "frame {log_id} does not follow {:?}",
            end.previous
        );
        let last_term = end.previous.map(|previous| previous.term);
        assert!(
            last_term <= Some(log_id.term),
            "the term of frame {log_id} is below that of {:?}",
            end.previous
        );

        let newest_term = self.terms.back().map(|(_, term)| *term);
        if newest_term != Some(log_id.term) {
            self.terms.push_back((log_id.index, log_id.term));
        }
        self.entries.push_back(entry);
    }

    pub fn set_position(&mut self, index: LogIndex, position: JournalPosition) {
        let slot = self
            .slot(index)
            .expect("a frame being written is in the index");
        debug_assert_eq!(
            self.entries[slot].position,
            JournalPosition(0),
            "frame {index} is written once"
        );
        self.entries[slot].position = position;
    }

    pub fn truncate_after(&mut self, last: Option<LogId>) {
        let first_gone = index_after(last);
        let kept = first_gone.0 - self.first_index().0;
        self.entries
            .truncate(usize::try_from(kept).expect("within the index"));
        while let Some(&(first, _)) = self.terms.back()
            && first >= first_gone
        {
            self.terms.pop_back();
        }
    }

    /// Forgets the frames before `start`.
    pub fn purge(&mut self, start: LogEnd) {
        let gone = start.next_index().0 - self.first_index().0;
        self.entries
            .drain(..usize::try_from(gone).expect("within the index"));
        self.start = start;
        while self.terms.len() > 1 && self.terms[1].0 <= start.next_index() {
            self.terms.pop_front();
        }
        if self.entries.is_empty() {
            self.terms.clear();
        }
    }
}

#[cfg(test)]
#[path = "index_test.rs"]
mod index_test;
