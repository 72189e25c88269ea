//! Finding a key.

use calamus_disk::ids::{PageNumber, TxnId};

use super::node::{BRANCH, CellPayload, LEAF, LeafCell, Node, PageDefect};
use super::{
    Entry, MAX_HEIGHT, PageRef, PageSource, ReadError, TreeKind, TreeState, Value, damaged,
    read_node,
};

/// The location of a value's bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueLocation {
    /// In a leaf.
    Inline {
        /// The leaf.
        page: PageNumber,
        /// In bytes from the start of the page.
        offset: u16,
        /// In bytes.
        length: u16,
    },
    /// In an overflow run: in the bodies of consecutive pages.
    Overflow {
        /// The first page of the run.
        first: PageNumber,
        /// In bytes.
        length: u32,
    },
}

/// A page and a slot in it: one step of a descent, or the position of an inserted entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Step {
    pub(crate) page: PageNumber,
    /// In a branch, the child that the descent followed. In a leaf, the entry or its insertion
    /// point.
    pub(super) slot: u16,
}

/// The pages from the root to a leaf.
pub(super) struct Path {
    steps: [Step; MAX_HEIGHT],
    height: usize,
    /// Whether the descent followed the last child of every branch.
    pub(super) rightmost: bool,
}

impl Path {
    pub(super) fn steps(&self) -> &[Step] {
        &self.steps[..self.height]
    }

    pub(super) fn leaf(&self) -> Step {
        self.steps[self.height - 1]
    }

    /// Moves the last step to `key` or its insertion point. Returns whether the key exists.
    pub(super) fn search_leaf<S: PageSource + ?Sized>(
        &mut self,
        source: &S,
        key: &[u8],
    ) -> Result<bool, ReadError> {
        let found = read_node(source, self.leaf().page, LEAF, |node| node.find(key))?;
        let (Ok(slot) | Err(slot)) = found;
        self.steps[self.height - 1].slot = slot as u16;
        Ok(found.is_ok())
    }
}

/// Returns the height of a non-empty tree, or an error if a damaged state has an impossible height.
pub(super) fn checked_height<S: PageSource + ?Sized>(
    source: &S,
    root: PageNumber,
    tree: &TreeState,
) -> Result<u8, ReadError> {
    if (1..=MAX_HEIGHT).contains(&usize::from(tree.height)) {
        return Ok(tree.height);
    }
    let defect = PageDefect("a tree of impossible height");
    Err(damaged(source, root, defect))
}

/// Returns the path to the leaf for `key`, and whether the key exists.
pub(super) fn descend<S: PageSource + ?Sized>(
    source: &S,
    root: PageNumber,
    tree: &TreeState,
    key: &[u8],
) -> Result<(Path, bool), ReadError> {
    let mut path = descend_branches(source, root, tree, key)?;
    let found = path.search_leaf(source, key)?;
    Ok((path, found))
}

/// Returns the path to slot 0 of the leaf for `key`, without reading that leaf.
#[inline]
pub(super) fn descend_branches<S: PageSource + ?Sized>(
    source: &S,
    root: PageNumber,
    tree: &TreeState,
    key: &[u8],
) -> Result<Path, ReadError> {
    let height = checked_height(source, root, tree)?;
    let mut path = Path {
        steps: [Step::default(); MAX_HEIGHT],
        height: usize::from(height),
        rightmost: true,
    };
    let mut number = root;
    for index in 0..path.height - 1 {
        let (slot, last, child) = read_node(source, number, BRANCH, |node| {
            let slot = node.child_slot(key)?;
            Ok((slot, slot + 1 == node.count(), node.child(slot)?))
        })?;
        path.steps[index] = Step {
            page: number,
            slot: slot as u16,
        };
        path.rightmost &= last;
        number = child;
    }
    path.steps[path.height - 1].page = number;
    Ok(path)
}

/// Looks up `key` and calls `take` with its position, its leaf and its cell.
#[inline]
pub(super) fn find<'a, S: PageSource + ?Sized, T>(
    source: &'a S,
    tree: &TreeState,
    key: &[u8],
    take: impl FnOnce(Step, &PageRef<'a>, &LeafCell<'_>) -> T,
) -> Result<Option<T>, ReadError> {
    let Some(mut number) = tree.root else {
        return Ok(None);
    };
    for _ in 1..checked_height(source, number, tree)? {
        number = read_node(source, number, BRANCH, |node| {
            node.child(node.child_slot(key)?)
        })?;
    }
    let page = source.page(number)?;
    let cell = Node::leaf(&page).and_then(|node| match node.find(key)? {
        Ok(slot) => node.leaf_cell(slot).map(|cell| Some((cell, slot))),
        Err(_) => Ok(None),
    });
    let cell = cell.map_err(|damage| damaged(source, number, damage))?;
    let Some((cell, slot)) = cell else {
        return Ok(None);
    };
    let place = Step {
        page: number,
        slot: slot as u16,
    };
    Ok(Some(take(place, &page, &cell)))
}

/// The entry under `key`.
pub fn get<'a, S: PageSource + ?Sized>(
    source: &'a S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<Entry<'a>>, ReadError> {
    tree.kind.require(TreeKind::Plain)?;
    find(source, tree, key, |_, page, cell| {
        entry_of(source, page, cell)
    })
}

#[inline]
pub(super) fn entry_of<'a, S: PageSource + ?Sized>(
    source: &'a S,
    leaf: &PageRef<'a>,
    cell: &LeafCell<'_>,
) -> Entry<'a> {
    let value = match cell.payload {
        CellPayload::Inline(bytes) => {
            Value::in_page(leaf.clone(), cell.payload_offset, bytes.len())
        }
        CellPayload::Overflow(first, length) => Value::in_run(source, first, length),
    };
    Entry {
        version: cell.version,
        value,
    }
}

/// Returns the version of an entry and the location of its value. Reads no overflow page.
pub fn locate<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<(TxnId, ValueLocation)>, ReadError> {
    tree.kind.require(TreeKind::Plain)?;
    find(source, tree, key, |place, _, cell| {
        (cell.version, location_of(place.page, cell))
    })
}

fn location_of(page: PageNumber, cell: &LeafCell<'_>) -> ValueLocation {
    match cell.payload {
        CellPayload::Inline(bytes) => ValueLocation::Inline {
            page,
            offset: cell.payload_offset as u16,
            length: bytes.len() as u16,
        },
        CellPayload::Overflow(first, length) => ValueLocation::Overflow { first, length },
    }
}

/// Like [`locate`], for the whole cell that belongs at `offset` of a leaf. Returns `None` if the
/// cell has another key.
pub(crate) fn locate_in_cell(
    leaf: PageNumber,
    offset: usize,
    cell: &[u8],
    key: &[u8],
) -> Option<(TxnId, ValueLocation)> {
    let mut cell = LeafCell::parse(cell, 0).ok()?;
    cell.payload_offset += offset;
    (cell.key == key).then(|| (cell.version, location_of(leaf, &cell)))
}

/// Like [`locate`], but first tries the position where the entry was inserted. The page must still
/// belong to this tree, which holds if no page was freed since.
pub fn locate_at<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
    put: Step,
) -> Result<Option<(TxnId, ValueLocation)>, ReadError> {
    tree.kind.require(TreeKind::Plain)?;
    let found = read_node(source, put.page, LEAF, |node| {
        let slot = usize::from(put.slot);
        // Later inserts may have shifted the entry, and a split may have moved it to another page.
        let found = if slot < node.count() && node.key(slot)? == key {
            Ok(slot)
        } else {
            node.find(key)?
        };
        let Ok(slot) = found else {
            return Ok(None);
        };
        let cell = node.leaf_cell(slot)?;
        Ok(Some((cell.version, location_of(put.page, &cell))))
    })?;
    if found.is_some() {
        Ok(found)
    } else {
        locate(source, tree, key)
    }
}
