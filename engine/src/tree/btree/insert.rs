//! Inserting an entry: descend to the leaf, write the cell, and split pages upwards as needed.
//!
//! Keys that arrive in ascending order skip the descent: [`append`] writes to the cached last leaf.
//!
//! In a split, the left page keeps its number and its cells do not move. The right page is new and
//! packed. At the right edge of the tree the left page stays full, so that ordered loading fills
//! pages. Elsewhere [`super::SplitPolicy`] divides the bytes.

use calamus_disk::ids::{PageNumber, TxnId};

use super::holding::{Owned, read_holding};
use super::node::{
    self, BODY_BYTES, BRANCH, Cell, CellPayload, LEAF, LEAF_CELL_HEADER_BYTES,
    MAX_INLINE_CELL_BYTES, Node, PageDefect, SLOT_BYTES, overflows, separator,
};
use super::overflow::{fill_run, reserve_run, reuse_run, run_pages};
use super::rebalance::{Reach, rebalance, spill_to_sibling};
use super::room::Room;
use super::search::{Path, Step, checked_height, descend, descend_branches};
use super::{
    MAX_HEIGHT, PageStore, ReadError, TreeKind, TreeState, change, check_entry, damaged, read_node,
    subtract,
};
use crate::tree::page::Page;

#[derive(Clone, Copy)]
enum NewValue<'v> {
    Bytes(&'v [u8]),
    /// This many zeros, for the caller to fill in later.
    Zeros(usize),
}

/// The source of reserved inline values.
static ZEROS: [u8; MAX_INLINE_CELL_BYTES] = [0; MAX_INLINE_CELL_BYTES];

impl<'v> NewValue<'v> {
    fn len(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Zeros(length) => length,
        }
    }

    /// The bytes of a value that fits into a leaf.
    fn inline(self) -> &'v [u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Zeros(length) => &ZEROS[..length],
        }
    }
}

/// Inserts or replaces an entry. Returns the version of the replaced entry.
///
/// The new value overwrites the old one in place if it is no longer, or if it needs no more
/// overflow pages.
///
/// # Panics
/// If the entry fails [`check_entry`], or the tree is not plain.
pub fn insert<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    insert_with_last_leaf(store, tree, &mut Edge::default(), key, value, version)
        .map(|put| put.previous)
}

/// The result of [`insert_with_last_leaf`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Put {
    /// The version of the replaced entry.
    pub previous: Option<TxnId>,
    /// The position of the entry before any split. `None` for the first entry of a tree.
    pub place: Option<Step>,
    /// The key is new, and the greatest in the tree.
    at_edge: bool,
}

/// Like [`insert`], but also returns the position. If the key is the new maximum, caches the last
/// leaf in `edge`.
pub fn insert_with_last_leaf<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    edge: &mut Edge,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Put, ReadError> {
    store.note_mutation();
    *edge = Edge::default();
    let put = put_entry(store, tree, key, NewValue::Bytes(value), version)?;
    if put.at_edge {
        *edge = Edge::find(store, tree)?;
    }
    Ok(put)
}

/// Inserts a value into a tree of values. Does not count as a separate mutation.
pub(super) fn insert_value<S: PageStore + ?Sized>(
    store: &mut S,
    values: &mut TreeState,
    value: &[u8],
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    put_entry(store, values, value, NewValue::Bytes(&[]), version).map(|put| put.previous)
}

/// Like [`insert`], with a value of zeros. The caller finds it with [`locate`](super::locate) and
/// fills it in.
pub fn reserve<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    length_bytes: usize,
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    store.note_mutation();
    put_entry(store, tree, key, NewValue::Zeros(length_bytes), version).map(|put| put.previous)
}

#[inline]
fn assert_insertable(tree: &TreeState, key: &[u8], value_bytes: usize) {
    if let Err(error) = check_entry(key, value_bytes) {
        panic!("{error}");
    }
    assert!(tree.kind == TreeKind::Plain, "insert needs a plain tree");
}

fn put_entry<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: NewValue<'_>,
    version: TxnId,
) -> Result<Put, ReadError> {
    assert_insertable(tree, key, value.len());
    let mut path = match tree.root {
        Some(root) => Some(descend_branches(store, root, tree, key)?),
        None => None,
    };
    if let Some(path) = &mut path {
        store.prepare_write(path.leaf().page)?;
        if path.search_leaf(store, key)? {
            let (old_version, payload) = replace_payload(store, tree, path.leaf(), key, value)?;
            replace_cell(store, tree, path, &Cell::leaf(key, version, payload))?;
            return Ok(Put {
                previous: Some(old_version),
                place: Some(path.leaf()),
                at_edge: false,
            });
        }
    }

    let path = path.as_ref();
    let at_edge = match path {
        Some(path) => is_at_edge(store, path)?,
        None => true,
    };
    let payload = write_payload(store, tree, key, value)?;
    put_new_cell(store, tree, path, &Cell::leaf(key, version, payload))?;
    Ok(Put {
        previous: None,
        place: path.map(Path::leaf),
        at_edge,
    })
}

/// Whether a path ends after the last entry of the tree.
fn is_at_edge<S: PageStore + ?Sized>(store: &S, path: &Path) -> Result<bool, ReadError> {
    let Step { page, slot } = path.leaf();
    if !path.rightmost {
        return Ok(false);
    }
    read_node(store, page, LEAF, |node| {
        Ok(node.count() == usize::from(slot))
    })
}

/// Inserts the cell of a new key at the end of `path`, which is `None` in an empty tree.
pub(super) fn put_new_cell<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: Option<&Path>,
    cell: &Cell<'_>,
) -> Result<(), ReadError> {
    tree.entries += 1;
    if let Some(path) = path {
        return put_in_leaf(store, tree, path, cell, path.rightmost);
    }
    let root = new_page(store, tree, 0)?;
    change(store, root, |page| node::append(page, cell))?;
    tree.root = Some(root);
    tree.height = 1;
    Ok(())
}

/// Replaces the cell at the end of `path` with a cell of the same key.
pub(super) fn replace_cell<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
    cell: &Cell<'_>,
) -> Result<(), ReadError> {
    let leaf = path.leaf();
    let slot = usize::from(leaf.slot);
    let (offset, old_bytes) = read_node(store, leaf.page, LEAF, |node| {
        Ok((node.offset(slot)?, node.cell_bytes(slot)?))
    })?;
    if cell.len() == old_bytes {
        cell.write(store.part_mut(leaf.page, offset..offset + old_bytes)?);
        return Ok(());
    }

    let replaced = change(store, leaf.page, |page| node::replace(page, slot, cell))?;
    if !replaced {
        change(store, leaf.page, |page| node::remove(page, slot..slot + 1))?;
        return put_in_leaf(store, tree, path, cell, false);
    }
    if cell.len() < old_bytes {
        rebalance(store, tree, path.steps(), Reach::WhileUnderfull)?;
    }
    Ok(())
}

/// Inserts a cell at the end of `path`. A full leaf tries to move cells to a sibling before it
/// splits. The last leaf splits at once, because ordered loading fills its pages anyway.
fn put_in_leaf<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<(), ReadError> {
    let Step { page: leaf, slot } = path.leaf();
    let path = path.steps();
    let room = read_node(store, leaf, LEAF, |node| {
        Ok(Room::for_cell(&node, cell.len()))
    })?;
    let inserted = fill_room(store, leaf, room, usize::from(slot), cell)?;
    if inserted {
        return Ok(());
    }
    if rightmost {
        let halves = split(store, tree, leaf, LEAF, usize::from(slot), cell, true)?;
        return add_to_parent(store, tree, path, &halves, true);
    }
    let spilled = spill_to_sibling(store, path)?;
    if !spilled {
        return put(store, tree, path, slot, cell, false);
    }

    let root = tree.root.expect("the tree has a leaf");
    let (path, _) = descend(store, root, tree, cell.key())?;
    put(store, tree, path.steps(), path.leaf().slot, cell, false)
}

/// Inserts a cell into a leaf that has this room for it. Returns `false` if it does not fit.
#[inline]
fn fill_room<S: PageStore + ?Sized>(
    store: &mut S,
    leaf: PageNumber,
    room: Room,
    slot: usize,
    cell: &Cell<'_>,
) -> Result<bool, ReadError> {
    match room {
        Room::Gap(gap) => {
            gap.fill(store.parts_mut(leaf, gap.parts())?, slot, cell);
            Ok(true)
        }
        Room::Scattered => change(store, leaf, |page| node::insert(page, slot, cell)),
        Room::None => Ok(false),
    }
}

/// Allocates and formats an empty page.
fn new_page<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    level: u8,
) -> Result<PageNumber, ReadError> {
    let number = store.allocate(1)?;
    tree.pages += 1;
    node::format(store.page_mut(number)?, level);
    Ok(number)
}

fn write_payload<'v, S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: NewValue<'v>,
) -> Result<CellPayload<'v>, ReadError> {
    if !overflows(key.len(), value.len()) {
        return Ok(CellPayload::Inline(value.inline()));
    }
    let first = reserve_run(store, value.len())?;
    if let NewValue::Bytes(bytes) = value {
        fill_run(store, first, bytes)?;
    }
    tree.pages += u64::from(run_pages(value.len()));
    let length = u32::try_from(value.len()).expect("a value is at most 8 MiB");
    Ok(CellPayload::Overflow(first, length))
}

/// Frees or reuses the run of the entry at `leaf`, writes the new value's run, and returns the old
/// version.
fn replace_payload<'v, S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    leaf: Step,
    key: &[u8],
    value: NewValue<'v>,
) -> Result<(TxnId, CellPayload<'v>), ReadError> {
    let (old_version, old) = read_holding(store, tree.kind, leaf)?;
    if let Owned::Run(first, length) = old.owned
        && overflows(key.len(), value.len())
        && run_pages(value.len()) <= run_pages(length as usize)
    {
        let pages = run_pages(length as usize);
        reuse_run(store, first, pages, value.len())?;
        if let NewValue::Bytes(bytes) = value {
            fill_run(store, first, bytes)?;
        }
        let freed = u64::from(pages - run_pages(value.len()));
        subtract(store, leaf.page, &mut tree.pages, freed)?;
        let length = u32::try_from(value.len()).expect("a value is at most 8 MiB");
        return Ok((old_version, CellPayload::Overflow(first, length)));
    }
    old.release(store, tree, leaf.page)?;
    Ok((old_version, write_payload(store, tree, key, value)?))
}

/// Inserts a cell at `slot` of the last page of `path`, splitting pages upwards as needed.
fn put<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &[Step],
    slot: u16,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<(), ReadError> {
    let number = path.last().expect("a tree with a root has a path").page;
    let slot = usize::from(slot);
    let level = tree.height - u8::try_from(path.len()).expect("at most 32 levels");
    let inserted = change(store, number, |page| node::insert(page, slot, cell))?;
    if inserted {
        return Ok(());
    }

    let halves = split(store, tree, number, level, slot, cell, rightmost)?;
    add_to_parent(store, tree, path, &halves, rightmost)
}

/// Links the new page into the tree, after the last page of `path` has split.
fn add_to_parent<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &[Step],
    halves: &Split,
    rightmost: bool,
) -> Result<(), ReadError> {
    let (last, above) = path.split_last().expect("a tree with a root has a path");
    let right_cell = Cell::branch(&halves.separator, halves.right);
    match above.last() {
        Some(parent) => put(store, tree, above, parent.slot + 1, &right_cell, rightmost),
        None => raise_root(store, tree, last.page, &right_cell),
    }
}

/// Adds a level above the two halves of the root, which has split.
fn raise_root<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    left: PageNumber,
    right_cell: &Cell<'_>,
) -> Result<(), ReadError> {
    assert!(
        usize::from(tree.height) < MAX_HEIGHT,
        "a tree of {MAX_HEIGHT} levels cannot grow"
    );
    let root = new_page(store, tree, tree.height)?;
    change(store, root, |page| {
        node::append(page, &Cell::branch(&[], left))?;
        node::append(page, right_cell)
    })?;
    tree.root = Some(root);
    tree.height += 1;
    Ok(())
}

/// The rightmost leaf, cached for ordered appends. Any other change clears it.
#[derive(Clone, Copy, Default)]
pub struct Edge(Option<PageNumber>);

impl Edge {
    fn find<S: PageStore + ?Sized>(store: &S, tree: &TreeState) -> Result<Self, ReadError> {
        let Some(mut number) = tree.root else {
            return Ok(Self(None));
        };
        for _ in 1..checked_height(store, number, tree)? {
            number = read_node(store, number, BRANCH, |node| {
                let Some(last) = node.count().checked_sub(1) else {
                    return Err(PageDefect("a page without cells"));
                };
                node.child(last)
            })?;
        }
        Ok(Self(Some(number)))
    }
}

/// The result of [`append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// The entry was written at this position.
    Done(Step),
    /// The key is the new maximum, but the entry does not fit into the last leaf.
    NoRoom,
    /// The key is not known to be the new maximum.
    NotAtEdge,
}

/// Appends an entry to the cached last leaf, if its key is the new maximum and the entry fits.
/// Otherwise nothing changes, and the caller falls back to [`insert`].
///
/// # Panics
/// As [`insert`].
pub fn append<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    edge: &Edge,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Appended, ReadError> {
    assert_insertable(tree, key, value.len());
    let Some(leaf) = edge.0 else {
        return Ok(Appended::NotAtEdge);
    };
    let cell_bytes = LEAF_CELL_HEADER_BYTES + key.len() + value.len();
    let place = read_node(store, leaf, LEAF, |node| {
        let count = node.count();
        let is_new_maximum = count > 0 && node.key(count - 1)? < key;
        Ok(is_new_maximum.then(|| (count, Room::for_cell(&node, cell_bytes))))
    })?;
    let Some((slot, room)) = place else {
        return Ok(Appended::NotAtEdge);
    };
    if overflows(key.len(), value.len()) {
        return Ok(Appended::NoRoom);
    }
    let cell = Cell::leaf(key, version, CellPayload::Inline(value));
    let inserted = fill_room(store, leaf, room, slot, &cell)?;
    if !inserted {
        return Ok(Appended::NoRoom);
    }
    store.note_mutation();
    tree.entries += 1;
    Ok(Appended::Done(Step {
        page: leaf,
        slot: slot as u16,
    }))
}

/// If less than a tenth of the cached last leaf is free, moves its last entry to a new leaf.
pub(crate) fn split_last_leaf_early<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    edge: &mut Edge,
) -> Result<(), ReadError> {
    const FREE_BYTES: usize = BODY_BYTES / 10;
    let (Some(root), Some(leaf)) = (tree.root, edge.0) else {
        return Ok(());
    };
    if read_node(store, leaf, LEAF, |node| Ok(node.free_bytes()))? >= FREE_BYTES {
        return Ok(());
    }
    let (slot, key, bytes) = read_node(store, leaf, LEAF, |node| {
        let slot = node.count().saturating_sub(1);
        Ok((slot, node.key(slot)?.to_vec(), node.cell(slot)?.to_vec()))
    })?;

    *edge = Edge::default();
    let (path, _) = descend(store, root, tree, &key)?;
    change(store, leaf, |page| node::remove(page, slot..slot + 1))?;
    let separator = read_node(store, leaf, LEAF, |node| {
        let last_key = node.key(slot.saturating_sub(1))?;
        Ok(separator(last_key, &key).to_vec())
    })?;
    let right = new_page(store, tree, LEAF)?;
    change(store, right, |page| {
        node::append(page, &Cell::copied(&bytes))
    })?;
    add_to_parent(store, tree, path.steps(), &Split { separator, right }, true)
}

/// The entry that a split adds to the parent.
struct Split {
    /// Greater than all keys of the left page, and not greater than any key of the right page.
    separator: Vec<u8>,
    /// The new page.
    right: PageNumber,
}

struct SplitPlan {
    /// The number of cells that end up in the left page, possibly including the new cell.
    left: usize,
    separator: Vec<u8>,
}

/// Splits a page and inserts `cell` at `slot`, in whichever half contains that slot.
fn split<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    number: PageNumber,
    level: u8,
    slot: usize,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<Split, ReadError> {
    if level == LEAF
        && rightmost
        && let Some(separator) = read_node(store, number, LEAF, |node| {
            separator_at_end(node, slot, cell)
        })?
    {
        let right = new_page(store, tree, level)?;
        change(store, right, |page| node::append(page, cell))?;
        return Ok(Split { separator, right });
    }

    let old: Page = (*store.page(number)?).clone();
    let percent = usize::from(store.split_policy().percent);
    let node = Node::at_level(&old, level).map_err(|damage| damaged(store, number, damage))?;
    let plan = plan(&node, slot, cell, rightmost, percent)
        .map_err(|damage| damaged(store, number, damage))?;

    let right = new_page(store, tree, level)?;
    change(store, right, |page| {
        fill_right_half(page, &node, plan.left, slot, cell)
    })?;
    change(store, number, |page| {
        let stays = plan.left - usize::from(slot < plan.left);
        node::remove(page, stays..node.count())?;
        if slot < plan.left {
            node::insert_fitting(page, slot, cell)
        } else {
            Ok(())
        }
    })?;
    Ok(Split {
        separator: plan.separator,
        right,
    })
}

/// Appends the cells of `old` from index `first` on to the new right page. Indexes count the new
/// `cell`, which is at `slot`.
fn fill_right_half(
    page: &mut Page,
    old: &Node<'_>,
    first: usize,
    slot: usize,
    cell: &Cell<'_>,
) -> Result<(), PageDefect> {
    for index in first..=old.count() {
        let moved = if index == slot {
            *cell
        } else {
            Cell::copied(old.cell(old_slot(index, slot))?)
        };
        if !old.is_leaf() && index == first {
            // Slot 0 of a branch has no key.
            let child = if index == slot {
                cell.child()
            } else {
                old.child(old_slot(index, slot))?
            };
            node::append(page, &Cell::branch(&[], child))?;
        } else {
            node::append(page, &moved)?;
        }
    }
    Ok(())
}

/// The separator between a leaf and a new cell, if the cell sorts after all its entries.
fn separator_at_end(
    node: Node<'_>,
    slot: usize,
    cell: &Cell<'_>,
) -> Result<Option<Vec<u8>>, PageDefect> {
    if slot == 0 || slot != node.count() {
        return Ok(None);
    }
    let last_key = node.key(slot - 1)?;
    Ok(Some(separator(last_key, cell.key()).to_vec()))
}

/// Maps an index that counts the new cell (at `new`) to a slot of the old page.
fn old_slot(index: usize, new: usize) -> usize {
    if index < new { index } else { index - 1 }
}

fn plan(
    node: &Node<'_>,
    slot: usize,
    cell: &Cell<'_>,
    rightmost: bool,
    percent: usize,
) -> Result<SplitPlan, PageDefect> {
    let total_cells = node.count() + 1;
    let least = if node.is_leaf() { 1 } else { 2 };
    if total_cells < 2 * least {
        return Err(PageDefect("too few cells to split, yet no free space"));
    }
    let size = |index: usize| -> Result<usize, PageDefect> {
        let bytes = if index == slot {
            cell.len()
        } else {
            node.cell_bytes(old_slot(index, slot))?
        };
        Ok(bytes + SLOT_BYTES)
    };

    let left = if rightmost && slot == node.count() {
        total_cells - least
    } else {
        let total_bytes = (0..total_cells).map(size).sum::<Result<usize, _>>()?;
        let target = total_bytes * percent / 100;
        let mut best = None;
        let mut best_distance = usize::MAX;
        let mut bytes = 0;
        for index in 0..total_cells - least {
            bytes += size(index)?;
            let fits = bytes <= BODY_BYTES && total_bytes - bytes <= BODY_BYTES;
            let distance = bytes.abs_diff(target);
            if fits && index + 1 >= least && distance < best_distance {
                best = Some(index + 1);
                best_distance = distance;
            }
        }
        best.ok_or(PageDefect("oversized cells"))?
    };

    let key = |index: usize| {
        if index == slot {
            Ok(cell.key())
        } else {
            node.key(old_slot(index, slot))
        }
    };
    let separator = if node.is_leaf() {
        separator(key(left - 1)?, key(left)?)
    } else {
        key(left)?
    };
    Ok(SplitPlan {
        left,
        separator: separator.to_vec(),
    })
}
