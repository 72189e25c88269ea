//! Merging sparse pages, from a leaf upwards.
//!
//! An empty page is freed. For a page that is less than about two thirds full, the first possible
//! step is taken:
//! 1. Merge it with a sibling. The cells of the smaller page move, because moved cells go into the
//!    journal.
//! 2. Divide a leaf between both siblings, so that three adjacent leaves become two.
//! 3. Below a quarter, take cells from the fuller sibling, unless the parent has no space for the
//!    new separator.
//!
//! A full leaf also tries to move cells to a sibling before it splits: see [`spill_to_sibling`].
//! Under random puts, deletes and length changes, this and step 2 raise the fill factor of leaves
//! from 43–57 % to 70–80 %.

use calamus_disk::ids::PageNumber;

use super::node::{
    self, BODY_BYTES, BRANCH, Cell, LEAF, Node, PageDefect, SLOT_BYTES, SPARSE_BYTES,
    UNDERFULL_BYTES, separator,
};
use super::search::Step;
use super::{PageStore, ReadError, TreeState, change, damaged, read_node, subtract};
use crate::tree::page::Page;

/// How far up a path to rebalance.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Up to the first page that is full enough. Used after one entry was removed.
    WhileUnderfull,
    /// Up to the root. Used after whole subtrees were removed.
    Root,
}

/// Merges pages along `path`, and removes levels that are no longer needed.
pub(super) fn rebalance<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &[Step],
    reach: Reach,
) -> Result<(), ReadError> {
    for index in (1..path.len()).rev() {
        let number = path[index].page;
        let parent = path[index - 1];
        let level = tree.height - 1 - u8::try_from(index).expect("at most 32 levels");
        let (count, used) = read_node(store, number, level, |node| {
            Ok((node.count(), node.used_bytes()))
        })?;
        let slot = usize::from(parent.slot);
        if count == 0 {
            store.free(number, 1)?;
            subtract(store, number, &mut tree.pages, 1)?;
            change(store, parent.page, |page| {
                node::remove_children(page, slot..slot + 1)
            })?;
        } else if used < SPARSE_BYTES {
            join(store, tree, parent.page, slot, level)?;
        } else if reach == Reach::WhileUnderfull {
            break;
        }
    }
    lower_root(store, tree)
}

/// Removes the root while it is empty or has only one child.
pub(super) fn lower_root<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
) -> Result<(), ReadError> {
    while let Some(root) = tree.root {
        let child = match read_node(store, root, tree.height - 1, |node| Ok(node.count()))? {
            0 => None,
            1 if tree.height > 1 => Some(read_node(store, root, BRANCH, |node| node.child(0))?),
            _ => return Ok(()),
        };
        store.free(root, 1)?;
        subtract(store, root, &mut tree.pages, 1)?;
        tree.root = child;
        tree.height = if child.is_some() { tree.height - 1 } else { 0 };
    }
    Ok(())
}

/// Copies of two adjacent children of a branch.
struct Siblings {
    parent: PageNumber,
    left: (PageNumber, Box<Page>),
    right: (PageNumber, Box<Page>),
    /// The slot of the right page in the parent.
    right_slot: usize,
    /// The key of the right page in the parent.
    separator: Vec<u8>,
}

impl Siblings {
    fn read<S: PageStore + ?Sized>(
        store: &S,
        parent: PageNumber,
        right_slot: usize,
    ) -> Result<Self, ReadError> {
        let (left, right, separator) = read_node(store, parent, BRANCH, |node| {
            let left = node.child(right_slot - 1)?;
            let right = node.child(right_slot)?;
            let separator = node.key(right_slot)?.to_vec();
            Ok((left, right, separator))
        })?;
        let copy = |number: PageNumber| -> Result<_, ReadError> {
            Ok((number, Box::new((*store.page(number)?).clone())))
        };
        Ok(Self {
            parent,
            left: copy(left)?,
            right: copy(right)?,
            right_slot,
            separator,
        })
    }

    /// Replaces the separator in the parent. Returns `false` and changes nothing if the key does
    /// not fit.
    fn set_separator<S: PageStore + ?Sized>(
        &self,
        store: &mut S,
        key: &[u8],
    ) -> Result<bool, ReadError> {
        change(store, self.parent, |page| {
            node::replace(page, self.right_slot, &Cell::branch(key, self.right.0))
        })
    }

    /// Copies the cells from slot `start` of the left page to the front of the right page.
    fn copy_to_right<S: PageStore + ?Sized>(
        &self,
        store: &mut S,
        level: u8,
        start: usize,
    ) -> Result<(), ReadError> {
        change(store, self.right.0, |page| {
            if level > LEAF {
                // The first child is about to lose slot 0, so it needs a key.
                let first_child = Node::branch(&self.right.1)?.child(0)?;
                let first = Cell::branch(&self.separator, first_child);
                let replaced = node::replace(page, 0, &first)?;
                if !replaced {
                    return Err(PageDefect("cells larger than the header says"));
                }
            }
            let from = Node::at_level(&self.left.1, level)?;
            for slot in start..from.count() {
                let cell = moved(&from, slot, start, &[])?;
                node::insert_fitting(page, slot - start, &cell)?;
            }
            Ok(())
        })
    }

    /// Copies up to `count` cells from the front of the right page to the end of the left page.
    fn copy_to_left<S: PageStore + ?Sized>(
        &self,
        store: &mut S,
        level: u8,
        count: usize,
    ) -> Result<(), ReadError> {
        change(store, self.left.0, |page| {
            let from = Node::at_level(&self.right.1, level)?;
            for slot in 0..from.count().min(count) {
                let cell = moved(&from, slot, 0, &self.separator)?;
                node::append(page, &cell)?;
            }
            Ok(())
        })
    }
}

/// The bytes used by a page and by its siblings.
struct Neighbours {
    own: usize,
    left: Option<usize>,
    right: Option<usize>,
    /// The lengths of the separators on both sides of the page. A merge of branches moves the
    /// separator down.
    lifted: (usize, usize),
}

impl Neighbours {
    fn read<S: PageStore + ?Sized>(
        store: &S,
        parent: PageNumber,
        slot: usize,
        level: u8,
    ) -> Result<Self, ReadError> {
        let page = store.page(parent)?;
        let branch = Node::branch(&page).map_err(|damage| damaged(store, parent, damage))?;
        let used = |slot: usize| -> Result<usize, ReadError> {
            let number = branch
                .child(slot)
                .map_err(|damage| damaged(store, parent, damage))?;
            read_node(store, number, level, |node| Ok(node.used_bytes()))
        };
        let lifted = |slot: usize| match level {
            0 => Ok(0),
            _ => branch
                .key(slot)
                .map(<[u8]>::len)
                .map_err(|damage| damaged(store, parent, damage)),
        };
        let has_right = slot + 1 < branch.count();

        let own = used(slot)?;
        let left = if slot > 0 {
            Some(used(slot - 1)?)
        } else {
            None
        };
        let right = if has_right {
            Some(used(slot + 1)?)
        } else {
            None
        };
        let lifted_left = lifted(slot)?;
        let lifted_right = if has_right { lifted(slot + 1)? } else { 0 };
        Ok(Self {
            own,
            left,
            right,
            lifted: (lifted_left, lifted_right),
        })
    }
}

/// Applies the three steps of the module documentation to the sparse child at `slot` of `parent`.
fn join<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    parent: PageNumber,
    slot: usize,
    level: u8,
) -> Result<(), ReadError> {
    let around = Neighbours::read(store, parent, slot, level)?;
    let (lifted_left, lifted_right) = around.lifted;
    if let Some(left) = around.left
        && left + around.own + lifted_left <= BODY_BYTES
    {
        let pair = Siblings::read(store, parent, slot)?;
        return merge(store, tree, &pair, level, left >= around.own);
    }
    if let Some(right) = around.right
        && right + around.own + lifted_right <= BODY_BYTES
    {
        let pair = Siblings::read(store, parent, slot + 1)?;
        return merge(store, tree, &pair, level, around.own >= right);
    }

    if level == LEAF
        && let Some(left) = around.left
        && let Some(right) = around.right
        && left + around.own + right <= 2 * FULL_ENOUGH_BYTES
    {
        let divided = divide(store, tree, parent, slot, left, right)?;
        if divided {
            return Ok(());
        }
    }

    if around.own >= UNDERFULL_BYTES {
        return Ok(());
    }
    match (around.left, around.right) {
        (Some(left), right) if right.is_none_or(|right| left >= right) => {
            let pair = Siblings::read(store, parent, slot)?;
            take_from_left(store, &pair, level)?;
        }
        (_, Some(_)) => {
            let pair = Siblings::read(store, parent, slot + 1)?;
            take_from_right(store, &pair, level, None)?;
        }
        _ => {}
    }
    Ok(())
}

/// The fill limit when a leaf is divided between its siblings. It leaves space for the next few
/// entries.
const FULL_ENOUGH_BYTES: usize = BODY_BYTES / 32 * 31;

/// Divides the leaf at `slot` of `parent` between its siblings, which use `left` and `right` bytes.
/// Returns `false` and changes nothing if that is impossible.
fn divide<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    parent: PageNumber,
    slot: usize,
    left: usize,
    right: usize,
) -> Result<bool, ReadError> {
    let pair = Siblings::read(store, parent, slot)?;
    let (number, page) = &pair.right;
    let sizes = Node::leaf(page)
        .and_then(|node| sizes(&node))
        .map_err(|damage| damaged(store, *number, damage))?;
    let total: usize = sizes.iter().sum();
    let mut best: Option<(usize, usize)> = None;
    let mut bytes = 0;
    for (index, size) in sizes.iter().enumerate().take(sizes.len() - 1) {
        bytes += size;
        let to_left = left + bytes;
        let to_right = right + total - bytes;
        let distance = to_left.abs_diff(to_right);
        let fits = to_left <= BODY_BYTES && to_right <= BODY_BYTES;
        if fits && best.is_none_or(|(_, least)| distance < least) {
            best = Some((index + 1, distance));
        }
    }
    let Some((count, _)) = best else {
        return Ok(false);
    };

    let has_moved = take_from_right(store, &pair, 0, Some(count))?;
    if !has_moved {
        return Ok(false);
    }
    let rest = Siblings::read(store, parent, slot + 1)?;
    merge(store, tree, &rest, 0, false)?;
    Ok(true)
}

/// Evens out a full leaf with its emptier sibling, if that sibling is at most three quarters full.
/// This writes fewer bytes than the new page of a split. Returns `false` if no cell moved.
pub(super) fn spill_to_sibling<S: PageStore + ?Sized>(
    store: &mut S,
    path: &[Step],
) -> Result<bool, ReadError> {
    const MAX_SIBLING_BYTES: usize = BODY_BYTES / 4 * 3;
    let [.., parent, _] = path else {
        return Ok(false);
    };
    let slot = usize::from(parent.slot);
    let around = Neighbours::read(store, parent.page, slot, 0)?;
    let left = around.left.filter(|used| *used <= MAX_SIBLING_BYTES);
    let right = around.right.filter(|used| *used <= MAX_SIBLING_BYTES);
    match (left, right) {
        (Some(left), right) if right.is_none_or(|right| left <= right) => {
            let pair = Siblings::read(store, parent.page, slot)?;
            take_from_right(store, &pair, 0, None)
        }
        (_, Some(_)) => {
            let pair = Siblings::read(store, parent.page, slot + 1)?;
            take_from_left(store, &pair, 0)
        }
        _ => Ok(false),
    }
}

/// A cell to be moved to a sibling. In a branch, the first moved cell gets `first_key` as its key.
fn moved<'p>(
    node: &Node<'p>,
    slot: usize,
    first: usize,
    first_key: &'p [u8],
) -> Result<Cell<'p>, PageDefect> {
    if slot == first && !node.is_leaf() {
        return Ok(Cell::branch(first_key, node.child(slot)?));
    }
    Ok(Cell::copied(node.cell(slot)?))
}

fn merge<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    pair: &Siblings,
    level: u8,
    into_left: bool,
) -> Result<(), ReadError> {
    if into_left {
        pair.copy_to_left(store, level, usize::MAX)?;
    } else {
        pair.copy_to_right(store, level, 0)?;
    }
    let (kept, freed) = if into_left {
        (pair.left.0, pair.right.0)
    } else {
        (pair.right.0, pair.left.0)
    };
    change(store, pair.parent, |page| {
        node::set_child(page, pair.right_slot - 1, kept)?;
        node::remove_children(page, pair.right_slot..pair.right_slot + 1)
    })?;
    store.free(freed, 1)?;
    subtract(store, pair.parent, &mut tree.pages, 1)
}

/// The number of cells to move so that both pages become about equally full. `sizes` starts with
/// the cell nearest to the receiving page. At least `keep` cells stay.
fn count_to_take(from_bytes: usize, to_bytes: usize, keep: usize, sizes: &[usize]) -> usize {
    let mut taken_bytes = 0;
    let mut taken = 0;
    for size in sizes.iter().take(sizes.len().saturating_sub(keep)) {
        let next = taken_bytes + size;
        let enough = taken > 0 && to_bytes + next > from_bytes.saturating_sub(next);
        if enough || to_bytes + next > BODY_BYTES {
            break;
        }
        taken_bytes = next;
        taken += 1;
    }
    taken
}

/// The sizes of all cells with their slots, in bytes.
fn sizes(node: &Node<'_>) -> Result<Vec<usize>, PageDefect> {
    (0..node.count())
        .map(|slot| Ok(node.cell_bytes(slot)? + SLOT_BYTES))
        .collect()
}

/// Moves cells from the left page to the right until both are about equally full. Returns `false`
/// if no cell moved.
fn take_from_left<S: PageStore + ?Sized>(
    store: &mut S,
    pair: &Siblings,
    level: u8,
) -> Result<bool, ReadError> {
    let (left, left_page) = &pair.left;
    let (_, right_page) = &pair.right;
    let lifted = if level == 0 { 0 } else { pair.separator.len() };
    let plan = || {
        let from = Node::at_level(left_page, level)?;
        let to = Node::at_level(right_page, level)?;
        let mut sizes = sizes(&from)?;
        sizes.reverse();
        let keep = if level == 0 { 1 } else { 2 };
        let taken = count_to_take(from.used_bytes(), to.used_bytes() + lifted, keep, &sizes);
        let start = from.count() - taken;
        let key = match level {
            _ if taken == 0 => &[],
            0 => separator(from.key(start - 1)?, from.key(start)?),
            _ => from.key(start)?,
        };
        Ok((from, start, key))
    };
    let (from, start, key) = plan().map_err(|damage| damaged(store, *left, damage))?;
    if start == from.count() {
        return Ok(false);
    }

    let separator_fits = pair.set_separator(store, key)?;
    if !separator_fits {
        return Ok(false);
    }
    pair.copy_to_right(store, level, start)?;
    change(store, *left, |page| node::remove(page, start..from.count()))?;
    Ok(true)
}

/// Moves `count` cells from the right page to the left, or by default enough to even them out.
/// Returns `false` if no cell moved.
fn take_from_right<S: PageStore + ?Sized>(
    store: &mut S,
    pair: &Siblings,
    level: u8,
    count: Option<usize>,
) -> Result<bool, ReadError> {
    let (_, left_page) = &pair.left;
    let (right, right_page) = &pair.right;
    let lifted = if level == 0 { 0 } else { pair.separator.len() };
    let plan = || {
        let to = Node::at_level(left_page, level)?;
        let from = Node::at_level(right_page, level)?;
        let keep = if level == 0 { 1 } else { 2 };
        let taken = match count {
            Some(count) => count,
            None => count_to_take(
                from.used_bytes(),
                to.used_bytes() + lifted,
                keep,
                &sizes(&from)?,
            ),
        };
        let key = match level {
            _ if taken == 0 => &[],
            0 => separator(from.key(taken - 1)?, from.key(taken)?),
            _ => from.key(taken)?,
        };
        Ok((taken, key))
    };
    let (taken, key) = plan().map_err(|damage| damaged(store, *right, damage))?;
    if taken == 0 {
        return Ok(false);
    }

    let separator_fits = pair.set_separator(store, key)?;
    if !separator_fits {
        return Ok(false);
    }
    pair.copy_to_left(store, level, taken)?;
    change(store, *right, |page| {
        if level == 0 {
            node::remove(page, 0..taken)
        } else {
            node::remove_children(page, 0..taken)
        }
    })?;
    Ok(true)
}
