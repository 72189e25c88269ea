//! Putting an entry.
//!
//! Putting keys in their order: at the right edge of a tree, without a search.
//!
//! Making two pages of one that has no room for a cell.
//!
//! The left page keeps its number, and its cells keep their places: only the slots of what moved go. The right page is
//! new, and packed. At the right edge of the tree the left page stays full, so that loading in key order fills pages;
//! elsewhere the bytes are divided as [`super::SplitPolicy`] says.

use calamus_disk::ids::{PageNumber, TxnId};

use super::node::{
    self, BODY_BYTES, Cell, Damage, MAX_INLINE_CELL_BYTES, Node, Payload, SLOT_BYTES, overflows, separator,
};
use super::overflow::{Holding, Owned, fill_run, reserve_run, reuse_run, run_pages, write_run};
use super::rebalance::{Reach, make_room, rebalance};
use super::remove::take_off;
use super::search::{Path, Step, checked_height, descend};
use super::{MAX_HEIGHT, PageStore, ReadError, TreeKind, TreeState, check_entry, damaged};
use crate::tree::page::Page;

/// A value to be put.
#[derive(Clone, Copy)]
enum NewValue<'v> {
    Bytes(&'v [u8]),
    /// So many zeros.
    Zeros(usize),
}

/// What stands in a leaf where a value is reserved.
static ZEROS: [u8; MAX_INLINE_CELL_BYTES] = [0; MAX_INLINE_CELL_BYTES];

impl<'v> NewValue<'v> {
    fn len(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Zeros(length) => length,
        }
    }

    /// Of a value that stands in a leaf.
    fn inline(self) -> &'v [u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Zeros(length) => &ZEROS[..length],
        }
    }
}

/// Puts an entry, and returns the version of the one that it replaces.
///
/// A value that is not longer than the one it replaces is written over it, and so is one in an overflow run that takes no
/// more pages.
///
/// # Panics
/// When key or value are not within their limits: see [`check_entry`]. When the tree is not a plain one.
pub fn insert<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    insert_minding(store, tree, &mut Edge::default(), key, value, version).map(|put| put.previous)
}

/// What putting an entry came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Put {
    /// The version of the entry that it replaced.
    pub previous: Option<TxnId>,
    /// Where it was put, unless that was the first entry of the tree. A split may have moved it from there.
    pub place: Option<Step>,
    /// Whether it is a new entry behind all others in its leaf, and its leaf the last of the tree.
    at_edge: bool,
}

/// As [`insert`], and says where; afterwards `edge` is that of the tree, if the entry was put there.
pub fn insert_minding<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    edge: &mut Edge,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Put, ReadError> {
    store.note_mutation();
    edge.forget();
    let put = put_entry(store, tree, key, NewValue::Bytes(value), version)?;
    if put.at_edge {
        edge.find(&*store, tree)?;
    }
    Ok(put)
}

/// As [`insert`], of a value into a tree of values: a part of another operation.
pub(super) fn insert_value<S: PageStore + ?Sized>(
    store: &mut S,
    values: &mut TreeState,
    value: &[u8],
    version: TxnId,
) -> Result<Option<TxnId>, ReadError> {
    put_entry(store, values, value, NewValue::Bytes(&[]), version).map(|put| put.previous)
}

/// As [`insert`], with a value of so many zeros. It is there to be filled: [`locate`](super::locate) says where.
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

fn put_entry<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: NewValue<'_>,
    version: TxnId,
) -> Result<Put, ReadError> {
    if let Err(error) = check_entry(key, value.len()) {
        panic!("{error}");
    }
    assert!(tree.kind == TreeKind::Plain, "a value is put into a plain tree");
    let path = tree.root.map(|root| descend(&*store, root, tree, key)).transpose()?;
    match path {
        Some((path, true)) => {
            // It changes in any case: from here on it is the batch's own, which is found at once.
            store.page_mut(path.leaf().page)?;
            let (old_version, payload) = replace_payload(store, tree, path.leaf(), key, value)?;
            replace_cell(store, tree, &path, &Cell::leaf(key, version, payload))?;
            Ok(Put { previous: Some(old_version), place: Some(path.leaf()), at_edge: false })
        }
        path => {
            let path = path.as_ref().map(|(path, _)| path);
            let at_edge = path.map_or(Ok(true), |path| is_at_edge(&*store, path))?;
            let payload = write_payload(store, tree, key, value)?;
            put_new_cell(store, tree, path, &Cell::leaf(key, version, payload))?;
            Ok(Put { previous: None, place: path.map(Path::leaf), at_edge })
        }
    }
}

/// Whether a path ends behind all entries of the tree.
fn is_at_edge<S: PageStore + ?Sized>(store: &S, path: &Path) -> Result<bool, ReadError> {
    if !path.rightmost {
        return Ok(false);
    }
    let Step { page: number, slot } = path.leaf();
    let page = store.page(number)?;
    let count = Node::leaf(&page).map(|node| node.count()).map_err(|damage| damaged(store, number, damage))?;
    Ok(usize::from(slot) == count)
}

/// Puts the cell of a key that is not there, at the end of the path to where it would be; `None` in an empty tree.
pub(super) fn put_new_cell<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: Option<&Path>,
    cell: &Cell<'_>,
) -> Result<(), ReadError> {
    tree.entries += 1;
    if let Some(path) = path {
        return put_in_leaf(store, tree, path.steps(), path.leaf().slot, cell, path.rightmost);
    }
    let root = new_page(store, tree, 0)?;
    change(store, root, |page| node::append(page, cell))?;
    (tree.root, tree.height) = (Some(root), 1);
    Ok(())
}

/// Puts a cell in place of the one at the end of `path`, which has the same key.
pub(super) fn replace_cell<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
    cell: &Cell<'_>,
) -> Result<(), ReadError> {
    let leaf = path.leaf();
    let slot = usize::from(leaf.slot);
    let used_before = used_bytes(&*store, leaf.page)?;
    if !change(store, leaf.page, |page| node::replace(page, slot, cell))? {
        change(store, leaf.page, |page| node::remove(page, slot..slot + 1))?;
        return put_in_leaf(store, tree, path.steps(), leaf.slot, cell, false);
    }
    if used_bytes(&*store, leaf.page)? < used_before {
        rebalance(store, tree, path.steps(), Reach::WhileUnderfull)?;
    }
    Ok(())
}

fn used_bytes<S: PageStore + ?Sized>(store: &S, leaf: PageNumber) -> Result<usize, ReadError> {
    let page = store.page(leaf)?;
    Node::leaf(&page).map(|node| node.used_bytes()).map_err(|damage| damaged(store, leaf, damage))
}

/// Puts an entry before `slot` of the leaf at the end of `path`. Where there is no room, siblings are asked before the
/// leaf is split; but not at the right edge of the tree, where loading in key order fills pages by itself.
fn put_in_leaf<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &[Step],
    slot: u16,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<(), ReadError> {
    let leaf = path.last().expect("a tree with a root has a path").page;
    if change(store, leaf, |page| node::insert(page, usize::from(slot), cell))? {
        return Ok(());
    }
    if rightmost || !make_room(store, path)? {
        return put(store, tree, path, slot, cell, rightmost);
    }
    let root = tree.root.expect("the tree has a leaf");
    let (path, _) = descend(&*store, root, tree, cell.key())?;
    put(store, tree, path.steps(), path.leaf().slot, cell, false)
}

/// Changes a page; damage met there becomes an error that names it.
pub(super) fn change<S: PageStore + ?Sized, T>(
    store: &mut S,
    number: PageNumber,
    apply: impl FnOnce(&mut crate::tree::page::Page) -> Result<T, super::node::Damage>,
) -> Result<T, ReadError> {
    let result = apply(store.page_mut(number)?);
    result.map_err(|damage| damaged(&*store, number, damage))
}

/// A new, empty page of the tree.
pub(super) fn new_page<S: PageStore + ?Sized>(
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
) -> Result<Payload<'v>, ReadError> {
    if !overflows(key.len(), value.len()) {
        return Ok(Payload::Inline(value.inline()));
    }
    let first = match value {
        NewValue::Bytes(bytes) => write_run(store, bytes)?,
        NewValue::Zeros(length) => reserve_run(store, length)?,
    };
    tree.pages += u64::from(run_pages(value.len()));
    Ok(Payload::Overflow(first, u32::try_from(value.len()).expect("a value is at most 8 MiB")))
}

/// Frees or reuses the run of the entry at `leaf`, writes the new value's run, and returns the old version.
fn replace_payload<'v, S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    leaf: Step,
    key: &[u8],
    value: NewValue<'v>,
) -> Result<(TxnId, Payload<'v>), ReadError> {
    let (old_version, old) = read_holding(&*store, tree.kind, leaf)?;
    if let Owned::Run(first, length) = old.owned
        && overflows(key.len(), value.len())
        && run_pages(value.len()) <= run_pages(length as usize)
    {
        let pages = run_pages(length as usize);
        reuse_run(store, first, pages, value.len())?;
        if let NewValue::Bytes(bytes) = value {
            fill_run(store, first, bytes)?;
        }
        take_off(store, leaf.page, &mut tree.pages, u64::from(pages - run_pages(value.len())))?;
        let length = u32::try_from(value.len()).expect("a value is at most 8 MiB");
        return Ok((old_version, Payload::Overflow(first, length)));
    }
    old.release(store, tree, leaf.page)?;
    Ok((old_version, write_payload(store, tree, key, value)?))
}

/// The version of an entry, and what it holds.
pub(super) fn read_holding<S: PageStore + ?Sized>(
    store: &S,
    kind: TreeKind,
    leaf: Step,
) -> Result<(TxnId, Holding), ReadError> {
    let page = store.page(leaf.page)?;
    let read = |node: Node<'_>| {
        let cell = node.leaf_cell(usize::from(leaf.slot))?;
        Ok((cell.version, Holding::of(kind, &cell)?))
    };
    Node::leaf(&page).and_then(read).map_err(|damage| damaged(store, leaf.page, damage))
}

/// Puts a cell before `slot` of the page at the end of `path`, splitting pages upwards as needed.
fn put<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &[Step],
    slot: u16,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<(), ReadError> {
    let (last, above) = path.split_last().expect("a tree with a root has a path");
    let (number, slot) = (last.page, usize::from(slot));
    let level = tree.height - u8::try_from(path.len()).expect("at most 32 levels");
    if change(store, number, |page| node::insert(page, slot, cell))? {
        return Ok(());
    }
    let Split { separator, right } = split(store, tree, number, level, slot, cell, rightmost)?;
    match above.last() {
        Some(parent) => put(store, tree, above, parent.slot + 1, &Cell::branch(&separator, right), rightmost),
        None => {
            assert!(usize::from(tree.height) < MAX_HEIGHT, "a tree of {MAX_HEIGHT} levels cannot grow");
            let root = new_page(store, tree, tree.height)?;
            change(store, root, |page| {
                node::append(page, &Cell::branch(&[], number))?;
                node::append(page, &Cell::branch(&separator, right))
            })?;
            tree.root = Some(root);
            tree.height += 1;
            Ok(())
        }
    }
}

/// The last leaf of a tree, if it is known. It is known until the tree is changed by whoever does not mind it.
#[derive(Clone, Copy, Default)]
pub struct Edge(Option<PageNumber>);

impl Edge {
    /// Forgets it.
    pub(super) fn forget(&mut self) {
        self.0 = None;
    }

    /// Finds it.
    pub(super) fn find<S: PageStore + ?Sized>(&mut self, store: &S, tree: &TreeState) -> Result<(), ReadError> {
        let Some(mut number) = tree.root else { return Ok(()) };
        for _ in 1..checked_height(store, number, tree)? {
            let page = store.page(number)?;
            let last = |node: Node<'_>| node.child(node.count().checked_sub(1).ok_or(Damage("a page without cells"))?);
            number = Node::branch(&page).and_then(last).map_err(|damage| damaged(store, number, damage))?;
        }
        self.0 = Some(number);
        Ok(())
    }
}

/// What [`append`] came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// The entry is there, at this place.
    Done(Step),
    /// It is not, but its key is above all others of the tree.
    NoRoom,
    /// Nothing is known of it.
    NotAtEdge,
}

/// Puts an entry whose key is above all others of the tree, if that is known of it, its value goes into a leaf, and the
/// last one has room. Otherwise nothing changes, and the entry is [`insert`](super::insert)'s.
///
/// # Panics
/// When key or value are not within their limits: see [`check_entry`]. When the tree is not a plain one.
pub fn append<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    edge: &Edge,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<Appended, ReadError> {
    if let Err(error) = check_entry(key, value.len()) {
        panic!("{error}");
    }
    assert!(tree.kind == TreeKind::Plain, "a value is put into a plain tree");
    let Some(leaf) = edge.0 else { return Ok(Appended::NotAtEdge) };
    let page = store.page(leaf)?;
    let place = |node: Node<'_>| {
        let count = node.count();
        let above = count > 0 && node.key(count - 1)? < key;
        Ok(above.then_some(count))
    };
    let place = Node::leaf(&page).and_then(place).map_err(|damage| damaged(&*store, leaf, damage))?;
    drop(page);
    let Some(slot) = place else { return Ok(Appended::NotAtEdge) };
    if overflows(key.len(), value.len()) {
        return Ok(Appended::NoRoom);
    }
    let cell = Cell::leaf(key, version, Payload::Inline(value));
    if !change(store, leaf, |page| node::insert(page, slot, &cell))? {
        return Ok(Appended::NoRoom);
    }
    store.note_mutation();
    tree.entries += 1;
    Ok(Appended::Done(Step { page: leaf, slot: slot as u16 }))
}

/// What a split gives to the branch above.
pub(super) struct Split {
    /// Everything in the right page is at or above it, and everything in the left page below it.
    pub(super) separator: Vec<u8>,
    /// The new page.
    pub(super) right: PageNumber,
}

/// Where the cells go, the new one counted among them.
struct Plan {
    /// How many cells the left page has in the end.
    left: usize,
    separator: Vec<u8>,
}

/// Splits a page and puts `cell` before `slot` of it, into whichever half that is.
pub(super) fn split<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    number: PageNumber,
    level: u8,
    slot: usize,
    cell: &Cell<'_>,
    rightmost: bool,
) -> Result<Split, ReadError> {
    if level == 0 && rightmost {
        let leaf = store.page(number)?;
        let separator = beyond_all(&leaf, slot, cell).map_err(|damage| damaged(&*store, number, damage))?;
        drop(leaf);
        if let Some(separator) = separator {
            let right = new_page(store, tree, level)?;
            change(store, right, |page| node::append(page, cell))?;
            return Ok(Split { separator, right });
        }
    }
    let old: Page = (*store.page(number)?).clone();
    let percent = usize::from(store.split_policy().percent);
    let node = Node::at_level(&old, level).map_err(|damage| damaged(store, number, damage))?;
    let plan = plan(&node, slot, cell, rightmost, percent).map_err(|damage| damaged(store, number, damage))?;

    let right = new_page(store, tree, level)?;
    change(store, right, |page| {
        for index in plan.left..=node.count() {
            let moved = if index == slot { *cell } else { Cell::copied(node.cell(old_slot(index, slot))?) };
            if level > 0 && index == plan.left {
                let child = if index == slot { cell.child() } else { node.child(old_slot(index, slot))? };
                node::append(page, &Cell::branch(&[], child))?;
            } else {
                node::append(page, &moved)?;
            }
        }
        Ok(())
    })?;
    change(store, number, |page| {
        let stays = plan.left - usize::from(slot < plan.left);
        node::remove(page, stays..node.count())?;
        if slot < plan.left { node::insert_fitting(page, slot, cell) } else { Ok(()) }
    })?;
    Ok(Split { separator: plan.separator, right })
}

/// What separates the leaf from a cell that comes behind all of it; `None` if the cell does not.
fn beyond_all(leaf: &Page, slot: usize, cell: &Cell<'_>) -> Result<Option<Vec<u8>>, Damage> {
    let node = Node::leaf(leaf)?;
    let Some(last) = slot.checked_sub(1).filter(|_| slot == node.count()) else { return Ok(None) };
    Ok(Some(separator(node.key(last)?, cell.key()).to_vec()))
}

/// Where a cell stands in the old page, by its place among all cells, the new one at `new` among them.
fn old_slot(index: usize, new: usize) -> usize {
    if index < new { index } else { index - 1 }
}

fn plan(node: &Node<'_>, slot: usize, cell: &Cell<'_>, rightmost: bool, percent: usize) -> Result<Plan, Damage> {
    let total_cells = node.count() + 1;
    let least = if node.is_leaf() { 1 } else { 2 };
    if total_cells < 2 * least {
        return Err(Damage("too few cells to split, yet no room"));
    }
    let size = |index: usize| -> Result<usize, Damage> {
        let bytes = if index == slot { cell.len() } else { node.cell_bytes(old_slot(index, slot))? };
        Ok(bytes + SLOT_BYTES)
    };
    let left = if rightmost && slot == node.count() {
        total_cells - least
    } else {
        let mut total_bytes = 0;
        for index in 0..total_cells {
            total_bytes += size(index)?;
        }
        let target = total_bytes * percent / 100;
        let (mut best, mut best_distance, mut bytes) = (None, usize::MAX, 0);
        for index in 0..total_cells - least {
            bytes += size(index)?;
            let fits = bytes <= BODY_BYTES && total_bytes - bytes <= BODY_BYTES;
            if fits && index + 1 >= least && bytes.abs_diff(target) < best_distance {
                (best, best_distance) = (Some(index + 1), bytes.abs_diff(target));
            }
        }
        best.ok_or(Damage("cells longer than cells can be"))?
    };
    let key = |index: usize| if index == slot { Ok(cell.key()) } else { node.key(old_slot(index, slot)) };
    let separator = if node.is_leaf() { separator(key(left - 1)?, key(left)?) } else { key(left)? };
    Ok(Plan { left, separator: separator.to_vec() })
}
