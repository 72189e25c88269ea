//! Reading a key range: traversing it, counting its entries, and dividing it into parts.

use std::ops::{Bound, RangeBounds};

use calamus_disk::ids::{PageNumber, TxnId};

use super::cursor::{CursorState, KeyValue};
use super::holding::{Holding, Owned};
use super::node::{LEAF, Node, PageDefect};
use super::overflow::run_pages;
use super::scan::MAX_READS;
use super::search::checked_height;
use super::{Cursor, PageSource, ReadError, TreeKind, TreeState, Value, damaged, is_empty_range};

/// A cursor that stays between two bounds: `while range.next()? { range.key(); range.value(); }`.
///
/// It moves like a [`Cursor`]. For an iterator, see [`Entries`].
pub struct Range<'a, S: PageSource + ?Sized> {
    cursor: Cursor<'a, S>,
    start: Bound<Vec<u8>>,
    end: Bound<Vec<u8>>,
    state: CursorState,
}

/// The upper bound of the keys that start with `prefix`. The lower bound is the prefix itself.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bound<Vec<u8>> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return Bound::Unbounded;
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Bound::Excluded(end)
}

impl<'a, S: PageSource + ?Sized> Range<'a, S> {
    /// The entries between two bounds. The range is empty if the bounds are reversed.
    #[doc(hidden)]
    #[must_use]
    pub fn new(source: &'a S, tree: TreeState, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Self {
        let start = start.map(<[u8]>::to_vec);
        let end = end.map(<[u8]>::to_vec);
        Self {
            cursor: Cursor::new(source, tree),
            start,
            end,
            state: CursorState::Unpositioned,
        }
    }

    /// The entries of a tree whose keys begin with `prefix`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_prefix(source: &'a S, tree: TreeState, prefix: &[u8]) -> Self {
        let start = Bound::Included(prefix.to_vec());
        let end = prefix_end(prefix);
        Self {
            cursor: Cursor::new(source, tree),
            start,
            end,
            state: CursorState::Unpositioned,
        }
    }

    /// Moves to the first entry of the range, and returns whether it exists.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.state = CursorState::Unpositioned;
        let found = match &self.start {
            Bound::Unbounded => self.cursor.first()?,
            Bound::Included(key) => self.cursor.seek(key)?,
            Bound::Excluded(key) => {
                let found = self.cursor.seek(key)?;
                if found && self.cursor.key() == key {
                    self.cursor.next()?
                } else {
                    found
                }
            }
        };
        Ok(self.set_state(found && self.is_before_end(), CursorState::AfterLast))
    }

    /// Moves to the last entry of the range, and returns whether it exists.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.state = CursorState::Unpositioned;
        let found = match &self.end {
            Bound::Unbounded => self.cursor.last()?,
            Bound::Included(key) => self.cursor.seek_back(key)?,
            Bound::Excluded(key) => {
                let found = self.cursor.seek_back(key)?;
                if found && self.cursor.key() == key {
                    self.cursor.previous()?
                } else {
                    found
                }
            }
        };
        Ok(self.set_state(found && self.is_after_start(), CursorState::BeforeFirst))
    }

    /// Moves to the next entry, and returns whether it exists.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        match self.state {
            CursorState::Unpositioned | CursorState::BeforeFirst => self.first(),
            CursorState::AfterLast => Ok(false),
            CursorState::AtEntry => {
                self.state = CursorState::Unpositioned;
                let found = self.cursor.next()?;
                Ok(self.set_state(found && self.is_before_end(), CursorState::AfterLast))
            }
        }
    }

    /// Moves to the previous entry, and returns whether it exists.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        match self.state {
            CursorState::Unpositioned | CursorState::AfterLast => self.last(),
            CursorState::BeforeFirst => Ok(false),
            CursorState::AtEntry => {
                self.state = CursorState::Unpositioned;
                let found = self.cursor.previous()?;
                Ok(self.set_state(found && self.is_after_start(), CursorState::BeforeFirst))
            }
        }
    }

    fn set_state(&mut self, inside: bool, otherwise: CursorState) -> bool {
        self.state = if inside {
            CursorState::AtEntry
        } else {
            otherwise
        };
        inside
    }

    fn is_before_end(&self) -> bool {
        match &self.end {
            Bound::Unbounded => true,
            Bound::Included(key) => self.cursor.key() <= key.as_slice(),
            Bound::Excluded(key) => self.cursor.key() < key.as_slice(),
        }
    }

    fn is_after_start(&self) -> bool {
        match &self.start {
            Bound::Unbounded => true,
            Bound::Included(key) => self.cursor.key() >= key.as_slice(),
            Bound::Excluded(key) => self.cursor.key() > key.as_slice(),
        }
    }

    fn current(&self) -> &Cursor<'a, S> {
        assert!(
            self.state == CursorState::AtEntry,
            "the range is not at an entry"
        );
        &self.cursor
    }

    /// The current key.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.current().key()
    }

    /// The current value.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    pub fn value(&self) -> Value<'_> {
        self.current().value()
    }

    /// The transaction that wrote the current entry.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.current().version()
    }
}

/// A double-ended iterator over the entries of a range, in key order. It ends after the first
/// error.
#[must_use = "iterators are lazy"]
pub struct Entries<'a, S: PageSource + ?Sized> {
    front: Range<'a, S>,
    back: Range<'a, S>,
    finished: bool,
}

impl<'a, S: PageSource + ?Sized> Entries<'a, S> {
    pub(crate) fn new(
        source: &'a S,
        tree: TreeState,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Self {
        let range = || Range::new(source, tree, start, end);
        Self {
            front: range(),
            back: range(),
            finished: false,
        }
    }

    fn step(&mut self, forward: bool) -> Option<Result<KeyValue<'a>, ReadError>> {
        if self.finished {
            return None;
        }
        let moved = if forward {
            self.front.next()
        } else {
            self.back.previous()
        };
        let (this, other) = if forward {
            (&self.front, &self.back)
        } else {
            (&self.back, &self.front)
        };
        let found = match moved {
            Ok(found) => found,
            Err(error) => {
                self.finished = true;
                return Some(Err(error));
            }
        };

        // Each end rests on the entry that it yielded last, so the iteration ends when the two
        // meet.
        let ends_meet = found && other.state == CursorState::AtEntry && other.key() == this.key();
        if !found || ends_meet {
            self.finished = true;
            return None;
        }
        Some(Ok(this.cursor.key_value()))
    }
}

impl<'a, S: PageSource + ?Sized> Iterator for Entries<'a, S> {
    type Item = Result<KeyValue<'a>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(true)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<S: PageSource + ?Sized> DoubleEndedIterator for Entries<'_, S> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(false)
    }
}

/// Counts the entries between two bounds. Only the two boundary leaves are searched; the leaves
/// between them contribute their slot counts. The reads of many leaves start together.
pub fn count_range<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<u64, ReadError> {
    let Some(root) = tree.root else { return Ok(0) };
    let level = checked_height(source, root, tree)? - 1;
    match (start, end) {
        (Bound::Unbounded, Bound::Unbounded) => Ok(tree.entries),
        _ if is_empty_range(start, end) => Ok(0),
        _ => count_subtree(source, root, level, start, end),
    }
}

fn count_subtree<S: PageSource + ?Sized>(
    source: &S,
    number: PageNumber,
    level: u8,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<u64, ReadError> {
    let page = source.page(number)?;
    let fail = |damage| damaged(source, number, damage);
    let node = Node::at_level(&page, level).map_err(fail)?;
    let slots = node.slots_in(start, end).map_err(fail)?;
    if level == LEAF {
        return Ok(slots.len() as u64);
    }
    let mut entries = 0;
    for slot in slots.clone() {
        if (slot - slots.start).is_multiple_of(MAX_READS) {
            for ahead in slot..slots.end.min(slot + MAX_READS) {
                source.read_ahead(node.child(ahead).map_err(fail)?);
            }
        }
        let start = if slot == slots.start {
            start
        } else {
            Bound::Unbounded
        };
        let end = if slot + 1 == slots.end {
            end
        } else {
            Bound::Unbounded
        };
        let child = node.child(slot).map_err(fail)?;
        entries += count_subtree(source, child, level - 1, start, end)?;
    }
    Ok(entries)
}

/// The first part of a range that is deleted in several transactions.
#[derive(Debug, Default)]
pub struct RangePart {
    /// The number of its leaves, plus the pages that its entries own.
    pub pages: u64,
    /// Its overflow runs, as first page and page count.
    pub runs: Vec<(PageNumber, u32)>,
    /// The first key after the part. `None` if the part is the whole range.
    pub next: Option<Vec<u8>>,
}

/// Finds the first part of a range: at most `keys` keys, and at most `pages` pages plus those of
/// its last key. Both limits are needed, because one key may own a thousand pages. The part of a
/// non-empty range has at least one key.
///
/// Only the leaves of the part are read, so the cost does not depend on the length of the range.
pub fn first_part<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
    keys: u64,
    pages: u64,
) -> Result<RangePart, ReadError> {
    let Some(root) = tree.root else {
        return Ok(RangePart::default());
    };
    let level = checked_height(source, root, tree)? - 1;
    let mut walk = PartWalk {
        source,
        kind: tree.kind,
        end,
        max_keys: keys,
        max_pages: pages,
        keys: 0,
        part: RangePart::default(),
    };
    walk.subtree(root, level, start)?;
    Ok(walk.part)
}

struct PartWalk<'a, S: ?Sized> {
    source: &'a S,
    kind: TreeKind,
    end: Bound<&'a [u8]>,
    max_keys: u64,
    max_pages: u64,
    keys: u64,
    part: RangePart,
}

impl<S: PageSource + ?Sized> PartWalk<'_, S> {
    /// Adds the entries of a subtree to the part. Returns whether the part is complete.
    fn subtree(
        &mut self,
        number: PageNumber,
        level: u8,
        mut start: Bound<&[u8]>,
    ) -> Result<bool, ReadError> {
        let source = self.source;
        let page = source.page(number)?;
        let fail = |damage| damaged(source, number, damage);
        let node = Node::at_level(&page, level).map_err(fail)?;
        for slot in node.slots_in(start, Bound::Unbounded).map_err(fail)? {
            let complete = match level {
                LEAF => self.entry(node, slot).map_err(fail)?,
                _ => self.subtree(node.child(slot).map_err(fail)?, level - 1, start)?,
            };
            if complete {
                return Ok(true);
            }
            start = Bound::Unbounded;
        }
        self.part.pages += u64::from(level == LEAF);
        Ok(false)
    }

    /// Adds an entry to the part, or returns `true` if the part is complete without it.
    fn entry(&mut self, node: Node<'_>, slot: usize) -> Result<bool, PageDefect> {
        let cell = node.leaf_cell(slot)?;
        if !RangeBounds::<[u8]>::contains(&(Bound::Unbounded, self.end), cell.key) {
            return Ok(true);
        }
        let is_at_limit = self.keys >= self.max_keys || self.part.pages >= self.max_pages;
        if self.keys > 0 && is_at_limit {
            self.part.next = Some(cell.key.to_vec());
            return Ok(true);
        }
        self.keys += 1;
        let owned = Holding::of(self.kind, &cell)?.owned;
        self.part.pages += owned.pages();
        if let Owned::Run(first, length) = owned {
            self.part.runs.push((first, run_pages(length as usize)));
        }
        Ok(false)
    }
}
