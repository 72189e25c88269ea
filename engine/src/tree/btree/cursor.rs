//! Traversing a tree in both directions.
//!
//! A cursor holds only its current leaf. It looks the branches up again at the end of each leaf,
//! about once per hundred entries. This keeps a cursor small, and an idle cursor retains a single
//! page.
//!
//! Leaves are scattered over the file, so a scan of a large tree would miss the CPU cache at every
//! leaf. While a cursor steps through one leaf, it therefore prefetches the next, a few cache lines
//! per entry. It only prefetches pages that are available without I/O.

use std::ops::{Bound, Range};

use calamus_disk::ids::{PageNumber, TxnId};

use super::get_many::get_many;
use super::node::{BRANCH, CellPayload, Node, PageDefect};
use super::search::{Step, checked_height};
use super::{
    Entry, MAX_HEIGHT, MAX_KEY_BYTES, PageRef, PageSource, ReadError, TreeKind, TreeState, Value,
    damaged, read_node,
};
use crate::tree::page::{PAGE_BYTES, Page};
use crate::tree::raw::{CACHE_LINE_BYTES, prefetch_line};

/// A position in a tree.
///
/// A new cursor is unpositioned: `next` moves to the first entry, and `previous` to the last. A
/// cursor that ran off one end returns to the entry at that end when it reverses. After an error it
/// is unpositioned.
pub struct Cursor<'a, S: PageSource + ?Sized> {
    source: &'a S,
    tree: TreeState,
    steps: [Step; MAX_HEIGHT],
    state: CursorState,
    leaf: Option<PageRef<'a>>,
    leaf_entries: usize,
    prefetch: Prefetch<'a>,
    entry: EntryOffsets,
    /// Whether the leaves that it reads from the file enter the page cache.
    pub(super) caches_leaves: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CursorState {
    Unpositioned,
    AtEntry,
    BeforeFirst,
    AfterLast,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Back,
}

/// The next slot in `direction`, in a page of `count` slots.
fn adjacent(slot: usize, count: usize, direction: Direction) -> Option<usize> {
    match direction {
        Direction::Forward => (slot + 1 < count).then_some(slot + 1),
        Direction::Back => slot.checked_sub(1),
    }
}

/// The current entry, as offsets in the leaf.
#[derive(Clone, Copy, Default)]
struct EntryOffsets {
    slot: usize,
    key_start: usize,
    payload_start: usize,
    payload_end: usize,
    run: Option<(PageNumber, u32)>,
    version: TxnId,
}
impl EntryOffsets {
    #[inline]
    fn key<'p>(&self, leaf: &'p Page) -> &'p [u8] {
        &leaf.bytes()[self.key_start..self.payload_start]
    }

    #[inline]
    fn value<'p, S: PageSource + ?Sized>(&self, source: &'p S, leaf: &'p Page) -> Value<'p> {
        match self.run {
            None => Value::borrowed(&leaf.bytes()[self.payload_start..self.payload_end]),
            Some((first, length)) => Value::in_run(source, first, length),
        }
    }
}

/// An entry that an iterator yields. It refers to its page; neither key nor value is copied.
#[derive(Clone)]
pub struct KeyValue<'a> {
    source: &'a dyn PageSource,
    leaf: PageRef<'a>,
    entry: EntryOffsets,
}

impl KeyValue<'_> {
    /// The key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.entry.key(&self.leaf)
    }

    /// The value.
    #[must_use]
    #[inline]
    pub fn value(&self) -> Value<'_> {
        self.entry.value(self.source, &self.leaf)
    }

    /// The transaction that wrote the entry.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.entry.version
    }
}

impl<'a, S: PageSource + ?Sized> Cursor<'a, S> {
    /// Creates an unpositioned cursor.
    #[doc(hidden)]
    #[must_use]
    pub fn new(source: &'a S, tree: TreeState) -> Self {
        Self {
            source,
            tree,
            steps: [Step::default(); MAX_HEIGHT],
            state: CursorState::Unpositioned,
            leaf: None,
            leaf_entries: 0,
            prefetch: Prefetch::default(),
            entry: EntryOffsets::default(),
            caches_leaves: true,
        }
    }

    /// Moves to the first entry, and returns whether it exists.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.edge(Direction::Forward)
    }

    /// Moves to the last entry, and returns whether it exists.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.edge(Direction::Back)
    }

    /// Moves to the first entry whose key is `key` or above, and returns whether it exists.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        let Some(found) = self.descend_to(key)? else {
            return Ok(false);
        };
        match found {
            Ok(slot) => self.select(slot),
            Err(slot) if slot < self.leaf_entries => self.select(slot),
            Err(_) => self.turn_leaf(Direction::Forward),
        }
    }

    /// Moves to the last entry whose key is `key` or below, and returns whether it exists.
    pub fn seek_back(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        let Some(found) = self.descend_to(key)? else {
            return Ok(false);
        };
        match found {
            Ok(slot) => self.select(slot),
            Err(0) => self.turn_leaf(Direction::Back),
            Err(slot) => self.select(slot - 1),
        }
    }

    /// Moves to the next entry, and returns whether it exists.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    #[inline]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        match self.state {
            CursorState::Unpositioned | CursorState::BeforeFirst => self.first(),
            CursorState::AfterLast => Ok(false),
            CursorState::AtEntry if self.entry.slot + 1 < self.leaf_entries => {
                self.step_to(self.entry.slot + 1)
            }
            CursorState::AtEntry => self.turn_leaf(Direction::Forward),
        }
    }

    /// Moves to the previous entry, and returns whether it exists.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        match self.state {
            CursorState::Unpositioned | CursorState::AfterLast => self.last(),
            CursorState::BeforeFirst => Ok(false),
            CursorState::AtEntry if self.entry.slot > 0 => self.step_to(self.entry.slot - 1),
            CursorState::AtEntry => self.turn_leaf(Direction::Back),
        }
    }

    /// Whether the cursor is at an entry.
    #[must_use]
    pub fn is_at_entry(&self) -> bool {
        self.state == CursorState::AtEntry
    }

    /// The current key.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.entry.key(self.current_leaf())
    }

    /// The transaction that wrote the current entry.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    pub fn version(&self) -> TxnId {
        assert!(self.is_at_entry(), "the cursor is not at an entry");
        self.entry.version
    }

    /// The current value.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[must_use]
    #[inline]
    pub fn value(&self) -> Value<'_> {
        self.entry.value(self.source, self.current_leaf())
    }

    /// The current entry, in a form that stays valid when the cursor moves.
    ///
    /// # Panics
    /// If the cursor is not at an entry.
    #[doc(hidden)]
    #[must_use]
    pub fn key_value(&self) -> KeyValue<'a> {
        KeyValue {
            source: self.source.as_page_source(),
            leaf: self.current_leaf().clone(),
            entry: self.entry,
        }
    }

    /// The entry under each key, in the order of `keys`. The cursor does not move. The lookups
    /// overlap their cache misses, and each retains its leaf, so pass a few dozen keys at a time.
    ///
    /// # Errors
    /// If any of the lookups fails.
    #[doc(hidden)]
    pub fn get_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<Entry<'a>>>, ReadError> {
        get_many(self.source.as_page_source(), &self.tree, keys)
    }

    #[inline]
    fn current_leaf(&self) -> &PageRef<'a> {
        assert!(
            self.state == CursorState::AtEntry,
            "the cursor is not at an entry"
        );
        self.leaf.as_ref().expect("a positioned cursor has a leaf")
    }

    /// The leaf and the byte range of the current payload, for a multi-value tree to parse.
    pub(super) fn place_in_leaf(
        &self,
    ) -> Result<(PageNumber, PageRef<'a>, Range<usize>), ReadError> {
        let leaf = self.current_leaf().clone();
        let number = self.steps[self.branches()].page;
        if self.entry.run.is_some() {
            let defect = PageDefect("an overflow run in a multi-value tree");
            return Err(damaged(self.source, number, defect));
        }
        let payload = self.entry.payload_start..self.entry.payload_end;
        Ok((number, leaf, payload))
    }

    /// Returns an error unless the entry is a valid key without a payload, as in a tree of values.
    pub(super) fn expect_bare(&mut self) -> Result<(), ReadError> {
        let entry = &self.entry;
        let what = if entry.run.is_some() || entry.payload_start != entry.payload_end {
            "more than a value in a tree of values"
        } else if !(1..=MAX_KEY_BYTES).contains(&(entry.payload_start - entry.key_start)) {
            "a value of invalid length"
        } else {
            return Ok(());
        };
        Err(self.fail(self.steps[self.branches()].page, PageDefect(what)))
    }

    pub(super) fn source(&self) -> &'a S {
        self.source
    }

    /// A second cursor at the same entry.
    pub(super) fn fork(&self) -> Self {
        Self {
            leaf: self.leaf.clone(),
            prefetch: Prefetch::default(),
            ..*self
        }
    }

    /// The current value, whose own pages are read through `source`.
    #[inline]
    pub(super) fn value_through<'v>(&'v self, source: &'v impl PageSource) -> Value<'v> {
        self.entry.value(source, self.current_leaf())
    }

    pub(super) fn leaf_entries(&self) -> usize {
        self.leaf_entries
    }

    #[inline]
    pub(super) fn step(&mut self, direction: Direction) -> Result<bool, ReadError> {
        match direction {
            Direction::Forward => self.next(),
            Direction::Back => self.previous(),
        }
    }

    #[inline]
    pub(super) fn is_at_end_of_leaf(&self, direction: Direction) -> bool {
        self.is_at_entry() && adjacent(self.entry.slot, self.leaf_entries, direction).is_none()
    }

    /// Starts the reads of the next leaves that have the same parent, and may hold keys up to
    /// `end`. Returns their number, which is at most `most`.
    pub(super) fn read_leaves_ahead(
        &self,
        direction: Direction,
        end: Bound<&[u8]>,
        most: usize,
    ) -> Result<usize, ReadError> {
        let Some(parent) = self.branches().checked_sub(1) else {
            return Ok(0);
        };
        let Step { page, slot } = self.steps[parent];
        read_node(self.source, page, BRANCH, |node| {
            let own = usize::from(slot);
            let slots = if direction == Direction::Forward {
                let in_range = node.slots_in(Bound::Unbounded, end)?;
                own + 1..in_range.end.min(own + 1 + most)
            } else {
                let in_range = node.slots_in(end, Bound::Unbounded)?;
                in_range.start.max(own.saturating_sub(most))..own
            };
            for slot in slots.clone() {
                self.source.read_ahead(node.child(slot)?);
            }
            Ok(slots.len())
        })
    }

    /// The number of branch levels.
    fn branches(&self) -> usize {
        usize::from(self.tree.height) - 1
    }

    fn reset(&mut self) {
        self.state = CursorState::Unpositioned;
        self.leaf = None;
    }

    fn fail(&mut self, number: PageNumber, damage: PageDefect) -> ReadError {
        self.reset();
        damaged(self.source, number, damage)
    }

    /// Checks the tree's kind and height, and returns its root. The cursor is unpositioned until a
    /// descent succeeds.
    fn begin(&mut self) -> Result<Option<PageNumber>, ReadError> {
        self.reset();
        self.tree.kind.require(TreeKind::Plain)?;
        let Some(root) = self.tree.root else {
            return Ok(None);
        };
        checked_height(self.source, root, &self.tree)?;
        Ok(Some(root))
    }

    fn edge(&mut self, direction: Direction) -> Result<bool, ReadError> {
        match self.begin()? {
            Some(root) => self.descend_edge(root, 0, direction),
            None => Ok(false),
        }
    }

    /// Descends from page `number` at `depth` to a leaf, following the child that `choose` picks in
    /// each branch.
    #[inline]
    fn descend(
        &mut self,
        mut number: PageNumber,
        depth: usize,
        choose: impl Fn(Node<'_>) -> Result<usize, PageDefect>,
    ) -> Result<(), ReadError> {
        for index in depth..self.branches() {
            number = read_node(self.source, number, BRANCH, |node| {
                let slot = choose(node)?;
                self.steps[index] = Step {
                    page: number,
                    slot: slot as u16,
                };
                node.child(slot)
            })?;
        }
        let page = if self.caches_leaves {
            self.source.page(number)?
        } else {
            self.source.page_once(number)?
        };
        let count = match Node::leaf(&page) {
            Ok(node) => node.count(),
            Err(damage) => return Err(self.fail(number, damage)),
        };
        if count == 0 {
            return Err(self.fail(number, PageDefect("a leaf without entries")));
        }
        self.steps[self.branches()] = Step {
            page: number,
            slot: 0,
        };
        self.leaf = Some(page);
        self.leaf_entries = count;
        Ok(())
    }

    /// Moves to the first or last entry of the subtree at `depth`.
    fn descend_edge(
        &mut self,
        from: PageNumber,
        depth: usize,
        direction: Direction,
    ) -> Result<bool, ReadError> {
        let edge_slot = |count: usize| {
            if direction == Direction::Forward {
                0
            } else {
                count.saturating_sub(1)
            }
        };
        self.descend(from, depth, |node| Ok(edge_slot(node.count())))?;
        self.start_prefetch(direction);
        self.select(edge_slot(self.leaf_entries))
    }

    /// Descends to the leaf for `key`, and returns the result of the binary search in it. `None` in
    /// an empty tree.
    fn descend_to(&mut self, key: &[u8]) -> Result<Option<Result<usize, usize>>, ReadError> {
        let Some(root) = self.begin()? else {
            return Ok(None);
        };
        self.descend(root, 0, |node| node.child_slot(key))?;
        let leaf = self.leaf.as_ref().expect("a descent ends in a leaf");
        match Node::leaf(leaf).and_then(|node| node.find(key)) {
            Ok(found) => Ok(Some(found)),
            Err(damage) => Err(self.fail(self.steps[self.branches()].page, damage)),
        }
    }

    /// Starts to prefetch the next leaf, if it has the same parent.
    fn start_prefetch(&mut self, direction: Direction) {
        let Some(parent) = self.branches().checked_sub(1) else {
            return;
        };
        let Step { page, slot } = self.steps[parent];
        let child = |branch| {
            let node = Node::branch(branch).ok()?;
            let next_slot = adjacent(usize::from(slot), node.count(), direction)?;
            node.child(next_slot).ok()
        };
        let next = self.source.cached_page(page).and_then(child);
        let next = next.and_then(|number| self.source.cached_page(number));
        self.prefetch = Prefetch::new(next, self.leaf_entries);
    }

    #[inline]
    fn step_to(&mut self, slot: usize) -> Result<bool, ReadError> {
        self.prefetch.step();
        self.select(slot)
    }

    /// Positions the cursor at a slot of the current leaf.
    #[inline]
    fn select(&mut self, slot: usize) -> Result<bool, ReadError> {
        let leaf = self.leaf.as_ref().expect("the caller has entered a leaf");
        match Node::leaf(leaf).and_then(|node| node.leaf_cell(slot)) {
            Ok(cell) => {
                let (bytes, run) = match cell.payload {
                    CellPayload::Inline(value) => (value.len(), None),
                    CellPayload::Overflow(first, length) => (0, Some((first, length))),
                };
                self.entry = EntryOffsets {
                    slot,
                    key_start: cell.payload_offset - cell.key.len(),
                    payload_start: cell.payload_offset,
                    payload_end: cell.payload_offset + bytes,
                    run,
                    version: cell.version,
                };
                self.state = CursorState::AtEntry;
                Ok(true)
            }
            Err(damage) => Err(self.fail(self.steps[self.branches()].page, damage)),
        }
    }

    /// Moves to the nearest entry of the adjacent leaf.
    fn turn_leaf(&mut self, direction: Direction) -> Result<bool, ReadError> {
        // The cursor must be unpositioned if one of the following reads fails.
        self.reset();
        for index in (0..self.branches()).rev() {
            let Step { page: number, slot } = self.steps[index];
            let next = read_node(self.source, number, BRANCH, |node| {
                match adjacent(slot.into(), node.count(), direction) {
                    Some(slot) => Ok(Some((slot, node.child(slot)?))),
                    None => Ok(None),
                }
            })?;
            if let Some((slot, child)) = next {
                self.steps[index].slot = slot as u16;
                return self.descend_edge(child, index + 1, direction);
            }
        }
        self.state = if direction == Direction::Forward {
            CursorState::AfterLast
        } else {
            CursorState::BeforeFirst
        };
        Ok(false)
    }
}

const LINES: usize = PAGE_BYTES / CACHE_LINE_BYTES;

/// The progress of prefetching the next leaf.
#[derive(Default)]
struct Prefetch<'a> {
    page: Option<&'a Page>,
    line: usize,
    lines_per_step: usize,
}

impl<'a> Prefetch<'a> {
    /// Spreads the prefetch of a page over about `steps` steps.
    fn new(page: Option<&'a Page>, steps: usize) -> Self {
        Self {
            page,
            line: 0,
            lines_per_step: LINES.div_ceil(steps.max(1)),
        }
    }

    #[inline]
    fn step(&mut self) {
        let Some(page) = self.page else { return };
        let end = (self.line + self.lines_per_step).min(LINES);
        for line in self.line..end {
            prefetch_line(page, line);
        }
        self.line = end;
    }
}
