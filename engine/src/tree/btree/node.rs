//! The layout of a tree page, and how one page is read and changed.
//!
//! Slots grow up from the header, and cells grow down from the end. A slot holds the offset of a
//! cell and the head of its key. Slots are in key order; cells are in any order.
//!
//! ```text
//! 0            16                          cells start                              8192
//! +------------+--------+--------+---------+--------+-------------+--------+--------+
//! | header     | slot 0 | slot 1 | gap     | cell   | dead bytes  | cell   | cell   |
//! | (page/mod) |        |        |         |        |             |        |        |
//! +------------+--------+--------+---------+--------+-------------+--------+--------+
//!
//! slot:         0          2                       6
//!               +----------+-----------------------+
//!               | offset   | head: the first bytes |   zeros after a shorter key
//!               | u16 LE   | of the key, 4 bytes   |
//!               +----------+-----------------------+
//!
//! leaf cell:    0          2            4          12     12+k
//!               +----------+------------+----------+------+-------------------------------------------+
//!               | key len  |payload len | version  | key  | payload: the value, or, if bit 15 of      |
//!               | u16 LE   | u16 LE     | u64 LE   |      | key len is set: first page u32, length u32|
//!               +----------+------------+----------+------+-------------------------------------------+
//!
//! branch cell:  0          2            6
//!               +----------+------------+------+
//!               | key len  | child      | key  |   everything in the child is >= key; slot 0 has an empty key
//!               | u16 LE   | u32 LE     |      |   and takes what is below the key of slot 1
//!               +----------+------------+------+
//! ```
//!
//! - Heads sort like their keys. A search scans the compact slot array and reads only the cells
//!   whose head matches, because in a large tree each cell access is a cache miss. ("Poor man's
//!   normalized keys": Graefe, *Modern B-Tree Techniques*, 2011, 3.6.)
//! - `dead bytes` counts the unused bytes after `cells start`. Neither they nor the gap are
//!   cleared, because every changed byte goes into the journal.
//! - A value moves to an overflow run if its cell would exceed a quarter of the body and the
//!   reference is shorter than the value. At least three cells therefore fit into any page.
//! - In a multi-value tree the payload is a [`super::multi::payload`], and bit 15 is never set.
//! - The height of the tree determines whether a page must be a leaf or a branch.
//! - Page content is untrusted. Every access checks the bytes it uses, and damage is an error, not
//!   a panic.
//!
//! A change touches as few bytes as possible. A new cell goes into the gap, or else into a hole
//! between cells. Compaction is the last resort, and does not move cells that are already in
//! position.

use std::ops::{Bound, Range};

use calamus_disk::ids::{PageNumber, TxnId};
use calamus_disk::le::{self, u32_at, u64_at};

use super::MAX_KEY_BYTES;
use super::key_order::compare;
use super::multi::payload::Values;
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page, PageKind};
use crate::tree::raw::prefetch;

/// The level of a leaf.
pub(super) const LEAF: u8 = 0;
/// The lowest level of a branch. Branches have the same layout at every level.
pub(super) const BRANCH: u8 = 1;

/// The space for slots and cells in a page.
pub(crate) const BODY_BYTES: usize = PAGE_BYTES - PAGE_HEADER_BYTES;
pub(crate) const SLOT_BYTES: usize = 2 + HEAD_BYTES;
/// The length of the key prefix in a slot.
pub(super) const HEAD_BYTES: usize = 4;
pub(crate) const LEAF_CELL_HEADER_BYTES: usize = 12;
pub(crate) const BRANCH_CELL_HEADER_BYTES: usize = 6;
/// The size of a reference to an overflow run, in bytes.
pub(crate) const REFERENCE_BYTES: usize = 8;
/// A leaf cell longer than this, in bytes, has its value in an overflow run.
pub(crate) const MAX_INLINE_CELL_BYTES: usize = BODY_BYTES / 4;
/// A page that uses fewer bytes is a candidate for merging.
pub(crate) const SPARSE_BYTES: usize = BODY_BYTES / 16 * 11;
/// A page that uses fewer bytes than this, and fits into no sibling, takes cells from one.
pub(crate) const UNDERFULL_BYTES: usize = BODY_BYTES / 4;
/// The size of a reference to a tree of values, in bytes: see [`super::multi::payload`].
pub(crate) const SUB_TREE_BYTES: usize = 24;
pub(crate) const MAX_CELL_BYTES: usize = LEAF_CELL_HEADER_BYTES + MAX_KEY_BYTES + SUB_TREE_BYTES;
pub(crate) const MAX_SLOTS: usize = BODY_BYTES / (SLOT_BYTES + BRANCH_CELL_HEADER_BYTES);

pub(super) const SLOT_COUNT_OFFSET: usize = 10;
pub(super) const CELLS_START_OFFSET: usize = 12;
pub(super) const DEAD_BYTES_OFFSET: usize = 14;
pub(super) const OVERFLOW_BIT: u16 = 1 << 15;
pub(super) const VERSION_OFFSET: usize = 4;
pub(super) const CHILD_OFFSET: usize = 2;

const _: () = assert!(DEAD_BYTES_OFFSET + 2 == PAGE_HEADER_BYTES);
const _: () = assert!(
    VERSION_OFFSET + 8 == LEAF_CELL_HEADER_BYTES && CHILD_OFFSET + 4 == BRANCH_CELL_HEADER_BYTES
);
const _: () = assert!(REFERENCE_BYTES <= SUB_TREE_BYTES && MAX_INLINE_CELL_BYTES <= MAX_CELL_BYTES);
const _: () = assert!(
    3 * (MAX_CELL_BYTES + SLOT_BYTES) <= BODY_BYTES,
    "a split must always find a split point"
);
const _: () = assert!(MAX_KEY_BYTES < OVERFLOW_BIT as usize && PAGE_BYTES <= u16::MAX as usize);

/// A defect in a page. The caller adds the page number and converts it to a storage error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageDefect(pub(crate) &'static str);

#[inline]
fn u16_at(bytes: &[u8], offset: usize) -> usize {
    usize::from(le::u16_at(bytes, offset))
}

/// Whether a value goes into an overflow run.
#[must_use]
pub(crate) fn overflows(key_bytes: usize, value_bytes: usize) -> bool {
    LEAF_CELL_HEADER_BYTES + key_bytes + value_bytes > MAX_INLINE_CELL_BYTES
        && value_bytes > REFERENCE_BYTES
}

/// The shortest prefix of `right` that is greater than `left`. Requires `left < right`.
#[must_use]
pub(crate) fn separator<'k>(left: &[u8], right: &'k [u8]) -> &'k [u8] {
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    &right[..(common + 1).min(right.len())]
}

/// The zero-padded prefix of a key. Distinct heads, read as big-endian numbers, sort like their
/// keys.
#[must_use]
#[inline]
pub(super) fn head_of(key: &[u8]) -> [u8; HEAD_BYTES] {
    match key.first_chunk() {
        Some(head) => *head,
        None => {
            let mut head = [0; HEAD_BYTES];
            head[..key.len()].copy_from_slice(key);
            head
        }
    }
}

/// A tree page whose header was checked.
#[derive(Clone, Copy)]
pub(crate) struct Node<'p> {
    bytes: &'p [u8; PAGE_BYTES],
    slots: &'p [[u8; SLOT_BYTES]],
    cells_start: usize,
    cell_header_bytes: usize,
}

/// An entry of a leaf.
#[derive(Clone, Copy)]
pub(crate) struct LeafCell<'p> {
    pub(crate) key: &'p [u8],
    pub(crate) version: TxnId,
    /// Where the payload begins, in bytes from the start of the page.
    pub(crate) payload_offset: usize,
    pub(crate) payload: CellPayload<'p>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CellPayload<'p> {
    /// The value itself.
    Inline(&'p [u8]),
    /// The first page of a run, and the value's length in bytes.
    Overflow(PageNumber, u32),
}

impl<'p> LeafCell<'p> {
    /// Parses the cell at `offset`, whose header must lie within `bytes`.
    #[inline(always)]
    pub(super) fn parse(bytes: &'p [u8], offset: usize) -> Result<Self, PageDefect> {
        let key_word = u16_at(bytes, offset);
        let key_bytes = key_word & !usize::from(OVERFLOW_BIT);
        let payload_bytes = u16_at(bytes, offset + 2);
        let key_start = offset + LEAF_CELL_HEADER_BYTES;
        let payload_offset = key_start + key_bytes;
        let Some(payload) = bytes.get(payload_offset..payload_offset + payload_bytes) else {
            return Err(PageDefect("a cell reaches beyond the page"));
        };
        let payload = if key_word & usize::from(OVERFLOW_BIT) == 0 {
            CellPayload::Inline(payload)
        } else {
            if payload.len() != REFERENCE_BYTES {
                return Err(PageDefect("an overflow reference of a wrong length"));
            }
            let first = u32_at(payload, 0);
            let length = u32_at(payload, 4);
            if length as usize > super::MAX_VALUE_BYTES || length as usize <= REFERENCE_BYTES {
                return Err(PageDefect(
                    "an overflow reference with an impossible length",
                ));
            }
            CellPayload::Overflow(PageNumber(first), length)
        };
        let version = TxnId(u64_at(bytes, offset + VERSION_OFFSET));
        Ok(LeafCell {
            key: &bytes[key_start..payload_offset],
            version,
            payload_offset,
            payload,
        })
    }

    /// The values, in a multi-value tree.
    pub(crate) fn multi_values(&self) -> Result<Values<'p>, PageDefect> {
        match self.payload {
            CellPayload::Inline(bytes) => Values::parse(bytes),
            CellPayload::Overflow(..) => Err(PageDefect("an overflow run in a multi-value tree")),
        }
    }
}

impl<'p> Node<'p> {
    /// Parses a page as a leaf at level 0, and as a branch at any other level.
    #[inline]
    pub(crate) fn at_level(page: &'p Page, level: u8) -> Result<Self, PageDefect> {
        if level == 0 {
            Self::leaf(page)
        } else {
            Self::branch(page)
        }
    }

    #[inline]
    pub(crate) fn leaf(page: &'p Page) -> Result<Self, PageDefect> {
        if page.bytes()[8] != PageKind::Leaf as u8 {
            return Err(PageDefect("expected a leaf"));
        }
        Self::checked(page, LEAF_CELL_HEADER_BYTES)
    }

    #[inline]
    pub(crate) fn branch(page: &'p Page) -> Result<Self, PageDefect> {
        if page.bytes()[8] != PageKind::Branch as u8 {
            return Err(PageDefect("expected a branch"));
        }
        Self::checked(page, BRANCH_CELL_HEADER_BYTES)
    }

    #[inline]
    fn checked(page: &'p Page, cell_header_bytes: usize) -> Result<Self, PageDefect> {
        let bytes = page.bytes();
        let count = u16_at(bytes, SLOT_COUNT_OFFSET);
        let cells_start = u16_at(bytes, CELLS_START_OFFSET);
        let slots = PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + count * SLOT_BYTES;
        if slots.end > cells_start || cells_start > PAGE_BYTES {
            return Err(PageDefect("slots and cells overlap"));
        }
        let (slots, _) = bytes[slots].as_chunks();
        Ok(Self {
            bytes,
            slots,
            cells_start,
            cell_header_bytes,
        })
    }

    /// The number of cells.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn is_leaf(&self) -> bool {
        self.cell_header_bytes == LEAF_CELL_HEADER_BYTES
    }

    /// The page offset where the cell area starts.
    pub(crate) fn cells_start(&self) -> usize {
        self.cells_start
    }

    /// Bytes between slots and cells.
    pub(crate) fn gap_bytes(&self) -> usize {
        self.cells_start - PAGE_HEADER_BYTES - self.count() * SLOT_BYTES
    }

    /// Unused bytes within the cell area.
    pub(crate) fn dead_bytes(&self) -> usize {
        u16_at(self.bytes, DEAD_BYTES_OFFSET)
    }

    /// Bytes available after compaction.
    pub(crate) fn free_bytes(&self) -> usize {
        self.gap_bytes() + self.dead_bytes()
    }

    /// Bytes used by slots and cells.
    pub(crate) fn used_bytes(&self) -> usize {
        BODY_BYTES.saturating_sub(self.free_bytes())
    }

    /// The page offset of a cell.
    #[inline]
    pub(crate) fn offset(&self, slot: usize) -> Result<usize, PageDefect> {
        let Some([low, high, ..]) = self.slots.get(slot) else {
            return Err(PageDefect("a slot number out of range"));
        };
        let offset = usize::from(u16::from_le_bytes([*low, *high]));
        if offset < self.cells_start || offset + self.cell_header_bytes > PAGE_BYTES {
            return Err(PageDefect("a slot points outside the cells"));
        }
        Ok(offset)
    }

    /// The key of a cell; empty in slot 0 of a branch.
    #[inline]
    pub(crate) fn key(&self, slot: usize) -> Result<&'p [u8], PageDefect> {
        let offset = self.offset(slot)?;
        let length = u16_at(self.bytes, offset) & !usize::from(OVERFLOW_BIT);
        let start = offset + self.cell_header_bytes;
        self.bytes
            .get(start..start + length)
            .ok_or(PageDefect("a key reaches beyond the page"))
    }

    /// Prefetches the header of the cell in an existing slot, and the end of its key if that has
    /// `key_bytes`.
    #[inline]
    pub(super) fn prefetch_key(&self, slot: usize, key_bytes: usize) {
        let start = u16_at(&self.slots[slot], 0);
        let last = start + self.cell_header_bytes + key_bytes - 1;
        prefetch(&self.bytes[start % PAGE_BYTES]);
        prefetch(&self.bytes[last % PAGE_BYTES]);
    }

    /// The size of a cell in bytes, without its slot.
    pub(crate) fn cell_bytes(&self, slot: usize) -> Result<usize, PageDefect> {
        Ok(self.cell(slot)?.len())
    }

    pub(crate) fn cell(&self, slot: usize) -> Result<&'p [u8], PageDefect> {
        let offset = self.offset(slot)?;
        let key_bytes = u16_at(self.bytes, offset) & !usize::from(OVERFLOW_BIT);
        let payload_bytes = if self.is_leaf() {
            u16_at(self.bytes, offset + 2)
        } else {
            0
        };
        let end = offset + self.cell_header_bytes + key_bytes + payload_bytes;
        self.bytes
            .get(offset..end)
            .ok_or(PageDefect("a cell reaches beyond the page"))
    }

    /// An entry. The node must be a leaf.
    #[inline]
    pub(crate) fn leaf_cell(&self, slot: usize) -> Result<LeafCell<'p>, PageDefect> {
        debug_assert!(self.is_leaf());
        let offset = self.offset(slot)?;
        LeafCell::parse(self.bytes, offset)
    }

    /// The child in a slot. The node must be a branch.
    #[inline]
    pub(crate) fn child(&self, slot: usize) -> Result<PageNumber, PageDefect> {
        debug_assert!(!self.is_leaf());
        let offset = self.offset(slot)?;
        Ok(PageNumber(u32_at(self.bytes, offset + CHILD_OFFSET)))
    }

    /// The head in an existing slot.
    #[inline]
    pub(super) fn head(&self, slot: usize) -> [u8; HEAD_BYTES] {
        let [_, _, head @ ..] = self.slots[slot];
        head
    }

    /// The slot in a branch whose child may hold `key`.
    #[inline]
    pub(crate) fn child_slot(&self, key: &[u8]) -> Result<usize, PageDefect> {
        // Slot 0 has no key, so the search skips it.
        let (mut low, mut high) = self.same_head(key);
        low = low.max(1);
        while low < high {
            let middle = low.midpoint(high);
            if compare(self.key(middle)?, key).is_le() {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low - 1)
    }

    /// Binary search in a leaf: the slot that holds `key`, or its insertion point.
    #[inline]
    pub(crate) fn find(&self, key: &[u8]) -> Result<Result<usize, usize>, PageDefect> {
        let (mut low, mut high) = self.same_head(key);
        while low < high {
            let middle = low.midpoint(high);
            match compare(self.key(middle)?, key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(Ok(middle)),
            }
        }
        Ok(Err(low))
    }

    /// The slots that a key range covers: the entries of a leaf, or the children of a branch that
    /// may overlap it.
    pub(super) fn slots_in(
        &self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<Range<usize>, PageDefect> {
        if !self.is_leaf() && self.count() == 0 {
            return Err(PageDefect("a branch without children"));
        }
        let first = match start {
            Bound::Unbounded => 0,
            Bound::Included(key) | Bound::Excluded(key) if !self.is_leaf() => {
                self.child_slot(key)?
            }
            Bound::Included(key) => self.first_slot_from(key)?,
            Bound::Excluded(key) => self.first_slot_after(key)?,
        };
        let end = match end {
            Bound::Unbounded => self.count(),
            Bound::Included(key) | Bound::Excluded(key) if !self.is_leaf() => {
                self.child_slot(key)? + 1
            }
            Bound::Included(key) => self.first_slot_after(key)?,
            Bound::Excluded(key) => self.first_slot_from(key)?,
        };
        Ok(first..end.max(first))
    }

    /// The first slot of a leaf whose key is `key` or above.
    #[inline]
    fn first_slot_from(&self, key: &[u8]) -> Result<usize, PageDefect> {
        let (Ok(slot) | Err(slot)) = self.find(key)?;
        Ok(slot)
    }

    /// The first slot of a leaf whose key is above `key`.
    #[inline]
    fn first_slot_after(&self, key: &[u8]) -> Result<usize, PageDefect> {
        match self.find(key)? {
            Ok(slot) => Ok(slot + 1),
            Err(slot) => Ok(slot),
        }
    }

    /// The half-open range of slots whose head equals the head of `key`.
    #[inline]
    fn same_head(&self, key: &[u8]) -> (usize, usize) {
        let head = u32::from_be_bytes(head_of(key));
        let head_in = |[_, _, head @ ..]: &[u8; SLOT_BYTES]| u32::from_be_bytes(*head);
        let first = self.slots.partition_point(|slot| head_in(slot) < head);
        // Usually at most one key has this head, or all of them.
        let same = match &self.slots[first..] {
            [one, two, ..] if head_in(two) != head => usize::from(head_in(one) == head),
            rest @ [.., last] if head_in(last) == head => rest.len(),
            rest => rest.partition_point(|slot| head_in(slot) == head),
        };
        (first, first + same)
    }
}

/// The parts of a cell that is about to be written.
#[derive(Clone, Copy)]
pub(crate) struct Cell<'c> {
    head: [u8; LEAF_CELL_HEADER_BYTES],
    head_bytes: usize,
    key: &'c [u8],
    tail: CellTail<'c>,
}

#[derive(Clone, Copy)]
enum CellTail<'c> {
    Bytes(&'c [u8]),
    Reference([u8; REFERENCE_BYTES]),
}

impl<'c> Cell<'c> {
    /// An entry of a leaf.
    pub(crate) fn leaf(key: &'c [u8], version: TxnId, payload: CellPayload<'c>) -> Self {
        let (tail, bit) = match payload {
            CellPayload::Inline(value) => (CellTail::Bytes(value), 0),
            CellPayload::Overflow(first, length) => {
                let mut reference = [0; REFERENCE_BYTES];
                reference[..4].copy_from_slice(&first.0.to_le_bytes());
                reference[4..].copy_from_slice(&length.to_le_bytes());
                (CellTail::Reference(reference), OVERFLOW_BIT)
            }
        };
        let mut cell = Self {
            head: [0; LEAF_CELL_HEADER_BYTES],
            head_bytes: LEAF_CELL_HEADER_BYTES,
            key,
            tail,
        };
        let payload_bytes =
            u16::try_from(cell.tail().len()).expect("a long value is in an overflow run");
        cell.head[0..2].copy_from_slice(&(short(key.len()) | bit).to_le_bytes());
        cell.head[2..4].copy_from_slice(&payload_bytes.to_le_bytes());
        cell.head[4..12].copy_from_slice(&version.0.to_le_bytes());
        cell
    }

    /// A child of a branch.
    pub(crate) fn branch(key: &'c [u8], child: PageNumber) -> Self {
        let mut head = [0; LEAF_CELL_HEADER_BYTES];
        head[0..2].copy_from_slice(&short(key.len()).to_le_bytes());
        head[2..6].copy_from_slice(&child.0.to_le_bytes());
        Self {
            head,
            head_bytes: BRANCH_CELL_HEADER_BYTES,
            key,
            tail: CellTail::Bytes(&[]),
        }
    }

    /// An encoded cell from another page.
    pub(crate) fn copied(bytes: &'c [u8]) -> Self {
        Self {
            head: [0; LEAF_CELL_HEADER_BYTES],
            head_bytes: 0,
            key: bytes,
            tail: CellTail::Bytes(&[]),
        }
    }

    fn tail(&self) -> &[u8] {
        match &self.tail {
            CellTail::Bytes(bytes) => bytes,
            CellTail::Reference(bytes) => bytes,
        }
    }

    /// The cell's size in bytes, without its slot.
    pub(crate) fn len(&self) -> usize {
        self.head_bytes + self.key.len() + self.tail().len()
    }

    /// The key of a cell that was not copied.
    pub(crate) fn key(&self) -> &'c [u8] {
        assert!(self.head_bytes > 0, "a copied cell is opaque");
        self.key
    }

    /// The child of a branch's cell that was not copied.
    pub(crate) fn child(&self) -> PageNumber {
        assert!(
            self.head_bytes == BRANCH_CELL_HEADER_BYTES,
            "only a branch's cell has a child"
        );
        PageNumber(u32_at(&self.head, CHILD_OFFSET))
    }

    pub(super) fn write(&self, to: &mut [u8]) {
        let (head, rest) = to.split_at_mut(self.head_bytes);
        let (key, tail) = rest.split_at_mut(self.key.len());
        head.copy_from_slice(&self.head[..self.head_bytes]);
        key.copy_from_slice(self.key);
        tail.copy_from_slice(self.tail());
    }
}

#[inline]
pub(super) fn short(value: usize) -> u16 {
    u16::try_from(value).expect("bounded by the page")
}

#[inline]
fn set_u16(page: &mut Page, offset: usize, value: usize) {
    page.bytes_mut()[offset..offset + 2].copy_from_slice(&short(value).to_le_bytes());
}

#[inline]
fn node(page: &Page) -> Result<Node<'_>, PageDefect> {
    Node::at_level(page, u8::from(page.kind() == Some(PageKind::Branch)))
}

#[inline]
pub(super) fn slot_start(slot: usize) -> usize {
    PAGE_HEADER_BYTES + slot * SLOT_BYTES
}

/// Sets the head in a slot from the key of its cell.
fn set_head(page: &mut Page, slot: usize) -> Result<(), PageDefect> {
    let head = head_of(node(page)?.key(slot)?);
    page.bytes_mut()[slot_start(slot) + 2..slot_start(slot + 1)].copy_from_slice(&head);
    Ok(())
}

/// Formats a zeroed page as an empty node.
pub(crate) fn format(page: &mut Page, level: u8) {
    let kind = if level == 0 {
        PageKind::Leaf
    } else {
        PageKind::Branch
    };
    page.set_kind(kind);
    set_u16(page, CELLS_START_OFFSET, PAGE_BYTES);
}

/// The cells of a page as (offset, size, slot), by descending offset. They do not overlap.
struct Layout([(u16, u16, u16); MAX_SLOTS], usize);

impl Layout {
    fn of(page: &Page) -> Result<Self, PageDefect> {
        let view = node(page)?;
        let mut layout = Self([(0, 0, 0); MAX_SLOTS], view.count());
        let Some(cells) = layout.0.get_mut(..view.count()) else {
            return Err(PageDefect("more slots than fit"));
        };
        for (slot, entry) in cells.iter_mut().enumerate() {
            let offset = short(view.offset(slot)?);
            let size = short(view.cell_bytes(slot)?);
            *entry = (offset, size, short(slot));
        }
        cells.sort_unstable_by(|a, b| b.cmp(a));
        let mut end = PAGE_BYTES;
        for (offset, size, _) in layout.cells() {
            if offset + size > end {
                return Err(PageDefect("cells overlap"));
            }
            end = offset;
        }
        Ok(layout)
    }

    fn cells(&self) -> impl Iterator<Item = (usize, usize, usize)> + '_ {
        self.0[..self.1].iter().map(|(offset, size, slot)| {
            (usize::from(*offset), usize::from(*size), usize::from(*slot))
        })
    }

    /// The offset of the smallest hole of at least `bytes`.
    fn hole(&self, cells_start: usize, bytes: usize) -> Option<usize> {
        let mut end = PAGE_BYTES;
        let mut best: Option<(usize, usize)> = None;
        for (offset, size, _) in self.cells().chain([(cells_start, 0, 0)]) {
            let hole = end.saturating_sub(offset + size);
            if hole >= bytes && best.is_none_or(|(smallest, _)| hole < smallest) {
                best = Some((hole, offset + size));
            }
            end = offset;
        }
        best.map(|(_, start)| start)
    }
}

/// Moves cells together, so that all free bytes are in the gap.
fn compact(page: &mut Page, layout: &Layout) {
    let mut end = PAGE_BYTES;
    for (offset, size, slot) in layout.cells() {
        end -= size;
        if offset != end {
            page.bytes_mut().copy_within(offset..offset + size, end);
            set_u16(page, slot_start(slot), end);
        }
    }
    set_u16(page, CELLS_START_OFFSET, end);
    set_u16(page, DEAD_BYTES_OFFSET, 0);
}

/// Allocates `bytes` for a cell, and leaves `slot_bytes` in the gap. The caller has checked the
/// free space.
fn allocate_cell(page: &mut Page, bytes: usize, slot_bytes: usize) -> Result<usize, PageDefect> {
    let view = node(page)?;
    if view.gap_bytes() < bytes + slot_bytes {
        let layout = Layout::of(page)?;
        let cells_start = view.cells_start();
        let dead = view.dead_bytes();
        if view.gap_bytes() >= slot_bytes
            && dead >= bytes
            && let Some(offset) = layout.hole(cells_start, bytes)
        {
            set_u16(page, DEAD_BYTES_OFFSET, dead - bytes);
            return Ok(offset);
        }
        compact(page, &layout);
    }
    let view = node(page)?;
    if view.gap_bytes() < bytes + slot_bytes {
        return Err(PageDefect("fewer free bytes than the header says"));
    }
    let offset = view.cells_start() - bytes;
    set_u16(page, CELLS_START_OFFSET, offset);
    Ok(offset)
}

fn free_cell(page: &mut Page, offset: usize, size: usize) -> Result<(), PageDefect> {
    let view = node(page)?;
    if offset == view.cells_start() {
        set_u16(page, CELLS_START_OFFSET, offset + size);
        return Ok(());
    }
    add_dead(page, size)
}

fn add_dead(page: &mut Page, bytes: usize) -> Result<(), PageDefect> {
    let dead = node(page)?.dead_bytes() + bytes;
    if dead > BODY_BYTES {
        return Err(PageDefect("more dead bytes than a page has"));
    }
    set_u16(page, DEAD_BYTES_OFFSET, dead);
    Ok(())
}

/// Inserts a cell at `slot`. Returns `false` and changes nothing if it does not fit.
pub(crate) fn insert(page: &mut Page, slot: usize, cell: &Cell<'_>) -> Result<bool, PageDefect> {
    let view = node(page)?;
    let count = view.count();
    let needed = cell.len() + SLOT_BYTES;
    assert!(slot <= count, "slot {slot} of {count}");
    if needed > view.free_bytes() {
        return Ok(false);
    }
    let offset = allocate_cell(page, cell.len(), SLOT_BYTES)?;
    cell.write(&mut page.bytes_mut()[offset..offset + cell.len()]);
    page.bytes_mut()
        .copy_within(slot_start(slot)..slot_start(count), slot_start(slot + 1));
    set_u16(page, slot_start(slot), offset);
    set_u16(page, SLOT_COUNT_OFFSET, count + 1);
    set_head(page, slot)?;
    Ok(true)
}

/// Inserts a cell that is known to fit. A lack of space therefore means damage.
pub(crate) fn insert_fitting(
    page: &mut Page,
    slot: usize,
    cell: &Cell<'_>,
) -> Result<(), PageDefect> {
    if insert(page, slot, cell)? {
        Ok(())
    } else {
        Err(PageDefect("cells larger than the header says"))
    }
}

/// Inserts a cell after the last slot.
pub(crate) fn append(page: &mut Page, cell: &Cell<'_>) -> Result<(), PageDefect> {
    let count = node(page)?.count();
    insert_fitting(page, count, cell)
}

/// Removes cells. The caller frees the pages that they refer to.
pub(crate) fn remove(page: &mut Page, slots: Range<usize>) -> Result<(), PageDefect> {
    let count = node(page)?.count();
    assert!(
        slots.end <= count && slots.start <= slots.end,
        "slots {slots:?} of {count}"
    );
    if slots.len() == count {
        // The page becomes empty, so resetting the header is enough.
        set_u16(page, SLOT_COUNT_OFFSET, 0);
        set_u16(page, CELLS_START_OFFSET, PAGE_BYTES);
        set_u16(page, DEAD_BYTES_OFFSET, 0);
        return Ok(());
    }
    for slot in slots.clone() {
        let view = node(page)?;
        let offset = view.offset(slot)?;
        let size = view.cell_bytes(slot)?;
        free_cell(page, offset, size)?;
    }
    page.bytes_mut().copy_within(
        slot_start(slots.end)..slot_start(count),
        slot_start(slots.start),
    );
    set_u16(page, SLOT_COUNT_OFFSET, count - slots.len());
    Ok(())
}

/// Replaces the cell in `slot`, in place if the new cell is no longer. Returns `false` and changes
/// nothing if it does not fit.
pub(crate) fn replace(page: &mut Page, slot: usize, cell: &Cell<'_>) -> Result<bool, PageDefect> {
    let view = node(page)?;
    let offset = view.offset(slot)?;
    let size = view.cell_bytes(slot)?;
    if cell.len() <= size {
        cell.write(&mut page.bytes_mut()[offset..offset + cell.len()]);
        if cell.len() < size {
            add_dead(page, size - cell.len())?;
        }
        set_head(page, slot)?;
        return Ok(true);
    }
    if view.free_bytes() + size < cell.len() {
        return Ok(false);
    }
    // The following slots shift and shift back, so only this slot differs in the end.
    remove(page, slot..slot + 1)?;
    insert_fitting(page, slot, cell)?;
    Ok(true)
}

/// Points a slot of a branch to another child.
pub(crate) fn set_child(page: &mut Page, slot: usize, child: PageNumber) -> Result<(), PageDefect> {
    let start = node(page)?.offset(slot)? + CHILD_OFFSET;
    page.bytes_mut()[start..start + 4].copy_from_slice(&child.0.to_le_bytes());
    Ok(())
}

/// Removes children from a branch. The new first child loses its key, because slot 0 has no lower
/// bound.
pub(crate) fn remove_children(page: &mut Page, slots: Range<usize>) -> Result<(), PageDefect> {
    remove(page, slots)?;
    let view = node(page)?;
    if view.count() == 0 || view.key(0)?.is_empty() {
        return Ok(());
    }
    let offset = view.offset(0)?;
    let key_bytes = view.key(0)?.len();
    set_u16(page, offset, 0);
    set_head(page, 0)?;
    add_dead(page, key_bytes)
}
