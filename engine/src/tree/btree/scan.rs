//! A scan that starts the reads of many pages together.
//!
//! Leaves and long values are scattered over the file, so the kernel cannot read ahead for a scan.
//! The scan does that itself:
//! - Before it leaves a leaf, it starts the reads of the next leaves that are not in memory.
//! - It first tries to read a page of a value without waiting. Only if that fails, it starts the
//!   reads of the next values, or of their last pages if the caller reads only
//!   [tails](Value::tail). So a scan of values that the kernel has cached makes no further calls.
//!
//! Both stop at the end of the range, and at the number of entries that the caller expects. Both are
//! hints, so they ignore errors: the scan meets those again.
//!
//! A tail in a page that is in memory costs two misses of the CPU cache. A scan of such tails copies
//! a group of them at once, so that their misses overlap.

use std::cell::{Cell, RefCell};
use std::ops::Bound;
use std::path::Path;

use calamus_disk::ids::{PageNumber, TxnId};

use super::cursor::Direction;
use super::{Cursor, PageRef, PageSource, ReadError, Tail, Value, WantedTail};
use crate::misses::{from_memory, may_wait};

/// The most reads that a scan or a count starts together, besides the rest of one value.
pub(super) const MAX_READS: usize = 128;
/// The most leaves in which a scan looks for the next long values.
const MAX_LEAVES_AHEAD: usize = 16;
/// The most entries whose tails are copied together.
const COPIED_TAILS: usize = 32;
/// A scan caches only so many pages of values. The cache would drop more before the next scan.
const CACHED_VALUE_PAGES: usize = 1024;

/// A cursor that moves in one direction up to a bound, and reads ahead. See [`Cursor::into_scan`].
pub struct Scan<'a, S: PageSource + ?Sized> {
    cursor: Cursor<'a, S>,
    direction: Direction,
    end: Bound<&'a [u8]>,
    /// How many entries the scan has left behind. The next four fields count from the same start.
    passed: usize,
    /// Where the caller will probably stop.
    expected: usize,
    /// The first entry for whose value no read was started.
    values_started: Cell<usize>,
    /// The same for the tail.
    tails_started: Cell<usize>,
    /// The first entry whose tail the scan has not tried to copy.
    tails_tried: Cell<usize>,
    /// The tails of the entries before that one, from the last to the first.
    copied_tails: RefCell<Vec<WantedTail>>,
    /// How many of the next leaves are in memory, or on their way.
    leaves_ready: usize,
    value_pages_read: Cell<usize>,
}

impl<'a, S: PageSource + ?Sized> Cursor<'a, S> {
    /// Turns the cursor into a scan from its position up to `end`. The scan reads ahead for
    /// `expected_entries` entries, and doubles that number whenever the caller passes it.
    #[doc(hidden)]
    #[must_use]
    pub fn into_scan(self, end: Bound<&'a [u8]>, expected_entries: usize) -> Scan<'a, S> {
        Scan {
            cursor: self,
            direction: Direction::Forward,
            end,
            passed: 0,
            expected: expected_entries.max(1),
            values_started: Cell::new(0),
            tails_started: Cell::new(0),
            tails_tried: Cell::new(0),
            copied_tails: RefCell::default(),
            leaves_ready: 0,
            value_pages_read: Cell::new(0),
        }
    }
}

impl<S: PageSource + ?Sized> Scan<'_, S> {
    /// Makes the scan move towards lower keys. Its end is then a lower bound.
    pub fn reverse(&mut self) {
        self.direction = Direction::Back;
    }

    /// Keeps the leaves and values that it reads from now on out of the page cache. For a part of
    /// a scan that may be longer than the cache.
    pub fn bypass_cache(&mut self) {
        self.cursor.caches_leaves = false;
        self.value_pages_read.set(CACHED_VALUE_PAGES);
    }

    /// Moves to the first entry whose key is `key` or above, and returns whether the range has one.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.values_started.set(0);
        self.tails_started.set(0);
        self.tails_tried.set(0);
        self.leaves_ready = 0;
        Ok(self.cursor.seek(key)? && self.is_before_end(self.cursor.key()))
    }

    /// Moves to the next entry, and returns whether the range has one.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    #[inline]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        self.passed += 1;
        if self.passed == self.expected {
            self.expected *= 2;
        }
        if self.cursor.is_at_end_of_leaf(self.direction) {
            self.start_leaves();
        }
        Ok(self.cursor.step(self.direction)? && self.is_before_end(self.cursor.key()))
    }

    /// The current key.
    ///
    /// # Panics
    /// If the scan is not at an entry.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    /// The transaction that wrote the current entry.
    ///
    /// # Panics
    /// If the scan is not at an entry.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.cursor.version()
    }

    /// The current value. Reading it reads ahead.
    ///
    /// # Panics
    /// If the scan is not at an entry.
    #[must_use]
    #[inline]
    pub fn value(&self) -> Value<'_> {
        self.cursor.value_through(self)
    }

    #[inline]
    fn is_before_end(&self, key: &[u8]) -> bool {
        match (self.end, self.direction) {
            (Bound::Unbounded, _) => true,
            (Bound::Included(end), Direction::Forward) => key <= end,
            (Bound::Excluded(end), Direction::Forward) => key < end,
            (Bound::Included(end), Direction::Back) => key >= end,
            (Bound::Excluded(end), Direction::Back) => key > end,
        }
    }

    /// Precedes the step to the next leaf.
    fn start_leaves(&mut self) {
        if self.leaves_ready == 0 && may_wait() {
            let entries = self.expected - self.passed;
            let leaves = entries.div_ceil(self.cursor.leaf_entries()).min(MAX_READS);
            let started = self
                .cursor
                .read_leaves_ahead(self.direction, self.end, leaves);
            self.leaves_ready = started.unwrap_or(0);
        }
        self.leaves_ready = self.leaves_ready.saturating_sub(1);
    }

    /// Tries to copy the tail of the current entry, and of the next ones in its leaf.
    fn copy_next_tails(&self) {
        let mut ahead = self.cursor.fork();
        let mut tails = self.copied_tails.borrow_mut();
        tails.clear();
        let most = (self.expected - self.passed).min(COPIED_TAILS);
        let mut count = 0;
        loop {
            tails.extend(ahead.value().wanted_tail());
            count += 1;
            let has_enough = count == most || ahead.is_at_end_of_leaf(self.direction);
            if has_enough || !ahead.step(self.direction).unwrap_or(false) {
                break;
            }
        }
        self.cursor.source().copy_tails(&mut tails);
        tails.reverse();
        self.tails_tried.set(self.passed + count);
    }

    /// Returns a copied tail, and drops those that the scan has passed.
    #[inline]
    fn copied_tail(&self, number: PageNumber, end: usize) -> Option<Tail> {
        let mut tails = self.copied_tails.borrow_mut();
        let is_it = |wanted: &WantedTail| wanted.number == number && wanted.end == end;
        let place = tails.iter().rposition(is_it)?;
        tails.truncate(place + 1);
        tails[place].tail
    }

    /// Runs `read` for the current entry. If it has to wait, first calls `start` for this value and
    /// the next ones. `start` returns the number of its pages.
    fn read_with_next<'p>(
        &self,
        started: &Cell<usize>,
        start: impl Fn(&Value<'_>) -> usize,
        read: impl Fn() -> Result<PageRef<'p>, ReadError>,
    ) -> Result<PageRef<'p>, ReadError> {
        if self.passed < started.get() || !may_wait() {
            return read();
        }
        if let Some(page) = from_memory(&read) {
            return page;
        }

        let mut ahead = self.cursor.fork();
        let mut next_entry = self.passed;
        let mut pages = 0;
        let mut leaves = 0;
        loop {
            pages += start(&ahead.value());
            next_entry += 1;
            leaves += usize::from(ahead.is_at_end_of_leaf(self.direction));
            let has_enough =
                next_entry >= self.expected || pages >= MAX_READS || leaves >= MAX_LEAVES_AHEAD;
            if has_enough {
                break;
            }
            let is_at_entry = ahead.step(self.direction).unwrap_or(false);
            if !is_at_entry || !self.is_before_end(ahead.key()) {
                break;
            }
        }
        started.set(next_entry);
        read()
    }
}

/// The source of the values that the scan returns.
impl<S: PageSource + ?Sized> PageSource for Scan<'_, S> {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let source = self.cursor.source();
        let pages_read = self.value_pages_read.get();
        self.value_pages_read.set(pages_read + 1);
        let read = || {
            if pages_read < CACHED_VALUE_PAGES {
                source.page(number)
            } else {
                source.page_once(number)
            }
        };
        self.read_with_next(&self.values_started, |value| value.read_ahead(), read)
    }

    /// Only the read of a tail calls this.
    fn page_once(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let read = || self.cursor.source().page_once(number);
        self.read_with_next(&self.tails_started, |value| value.read_tail_ahead(), read)
    }

    fn cached_tail(&self, number: PageNumber, end: usize) -> Option<Tail> {
        let has_tried = self.passed < self.tails_tried.get();
        if has_tried && let Some(tail) = self.copied_tail(number, end) {
            return Some(tail);
        }
        let cached = self.cursor.source().cached_tail(number, end);
        if cached.is_some() || has_tried {
            return cached;
        }
        self.copy_next_tails();
        self.copied_tail(number, end)
    }

    fn cache_tail(&self, number: PageNumber, checksum: u64, end: usize, tail: &Tail) {
        self.cursor.source().cache_tail(number, checksum, end, tail);
    }

    fn file(&self) -> &Path {
        self.cursor.source().file()
    }
}
