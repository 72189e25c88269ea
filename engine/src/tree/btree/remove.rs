//! Removing an entry, a range or a whole tree.
//!
//! Removing a range changes only the paths to its two ends, and rebalances them once. Subtrees
//! inside the range are read to find the pages that they own, and are freed without being written.

use std::ops::{Bound, Range};

use calamus_disk::ids::{PageNumber, TxnId};

use super::holding::{Holding, Owned, read_holding};
use super::node::{self, LEAF, PageDefect};
use super::rebalance::{Reach, lower_root, rebalance};
use super::search::{Path, checked_height, descend};
use super::{PageStore, ReadError, TreeState, change, damaged, read_node, subtract};

/// Removes an entry, frees the pages that it owns, and returns its version.
pub fn remove<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
) -> Result<Option<TxnId>, ReadError> {
    store.note_mutation();
    remove_entry(store, tree, key)
}

/// Like [`remove`], but does not count as a separate mutation.
pub(super) fn remove_entry<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
) -> Result<Option<TxnId>, ReadError> {
    let Some(root) = tree.root else {
        return Ok(None);
    };
    let (path, true) = descend(store, root, tree, key)? else {
        return Ok(None);
    };
    let leaf = path.leaf();
    let (version, holding) = read_holding(store, tree.kind, leaf)?;
    holding.release(store, tree, leaf.page)?;
    remove_cell(store, tree, &path)?;
    Ok(Some(version))
}

/// Removes the cell at the end of `path`. The caller has freed the pages that it owned.
pub(super) fn remove_cell<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
) -> Result<(), ReadError> {
    let leaf = path.leaf();
    let slot = usize::from(leaf.slot);
    change(store, leaf.page, |page| node::remove(page, slot..slot + 1))?;
    subtract(store, leaf.page, &mut tree.entries, 1)?;
    rebalance(store, tree, path.steps(), Reach::WhileUnderfull)
}

/// Removes all entries between two bounds and returns their number.
pub fn remove_range<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<u64, ReadError> {
    store.note_mutation();
    remove_entries(store, tree, start, end)
}

/// Like [`remove_range`], but does not count as a separate mutation.
pub(super) fn remove_entries<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<u64, ReadError> {
    let Some(root) = tree.root else { return Ok(0) };
    if is_empty_range(start, end) {
        return Ok(0);
    }
    let before = tree.entries;
    let level = checked_height(store, root, tree)? - 1;
    let root_is_freed = prune(store, tree, root, level, start, end)?;
    if root_is_freed {
        tree.root = None;
        tree.height = 0;
        return Ok(before);
    }
    if before > tree.entries {
        // An unbounded side has no entries left to rebalance.
        for bound in [start, end] {
            let (Bound::Included(key) | Bound::Excluded(key)) = bound else {
                continue;
            };
            let Some(root) = tree.root else { break };
            let (path, _) = descend(store, root, tree, key)?;
            rebalance(store, tree, path.steps(), Reach::Root)?;
        }
        lower_root(store, tree)?;
    }
    Ok(before - tree.entries)
}

/// Frees all pages of a tree. The empty tree keeps its kind.
pub fn destroy<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
) -> Result<(), ReadError> {
    store.note_mutation();
    free_tree(store, tree)
}

/// Like [`destroy`], but does not count as a separate mutation.
pub(super) fn free_tree<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
) -> Result<(), ReadError> {
    let Some(root) = tree.root else {
        return Ok(());
    };
    let level = checked_height(store, root, tree)? - 1;
    prune(store, tree, root, level, Bound::Unbounded, Bound::Unbounded)?;
    if (tree.entries, tree.pages, tree.values) != (0, 0, 0) {
        let defect = PageDefect("the tree's counts are too high");
        return Err(damaged(store, root, defect));
    }
    *tree = TreeState::empty(tree.kind);
    Ok(())
}

/// Whether the order of the bounds alone makes a range empty.
pub(crate) fn is_empty_range(start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    match (start, end) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (
            Bound::Included(start) | Bound::Excluded(start),
            Bound::Included(end) | Bound::Excluded(end),
        ) => start >= end,
    }
}

/// Removes a range from a subtree. Returns `true` if the whole subtree was freed.
fn prune<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    number: PageNumber,
    level: u8,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<bool, ReadError> {
    let (mut slots, count) = read_node(store, number, level, |node| {
        Ok((node.slots_in(start, end)?, node.count()))
    })?;
    if level == LEAF {
        free_held(store, tree, number, slots.clone())?;
    } else if slots.is_empty() {
        return Err(damaged(store, number, PageDefect("keys out of order")));
    } else {
        // Only the first and the last child can survive. `slots` shrinks to the children that are
        // freed.
        let first = slots.start;
        let last = slots.end - 1;
        for slot in first..=last {
            let child = read_node(store, number, level, |node| node.child(slot))?;
            let start = if slot == first {
                start
            } else {
                Bound::Unbounded
            };
            let end = if slot == last { end } else { Bound::Unbounded };
            let is_freed = prune(store, tree, child, level - 1, start, end)?;
            if is_freed {
                continue;
            }
            if slot == first {
                slots.start += 1;
            } else {
                slots.end -= 1;
            }
        }
    }

    if slots.len() == count {
        store.free(number, 1)?;
        subtract(store, number, &mut tree.pages, 1)?;
        return Ok(true);
    }
    if !slots.is_empty() {
        change(store, number, |page| {
            if level == 0 {
                node::remove(page, slots)
            } else {
                node::remove_children(page, slots)
            }
        })?;
    }
    Ok(false)
}

/// Frees the pages that some entries of a leaf own, and subtracts the entries from the tree's
/// counts.
fn free_held<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    number: PageNumber,
    slots: Range<usize>,
) -> Result<(), ReadError> {
    let mut slot = slots.start;
    while slot < slots.end {
        // Read up to the next entry that owns pages. Freeing them needs the store mutably.
        let holding = read_node(store, number, LEAF, |node| {
            let mut values = 0;
            while slot < slots.end {
                slot += 1;
                let holding = Holding::of(tree.kind, &node.leaf_cell(slot - 1)?)?;
                values += holding.values;
                if holding.owned != Owned::Nothing {
                    return Ok(Holding { values, ..holding });
                }
            }
            Ok(Holding {
                owned: Owned::Nothing,
                values,
            })
        })?;
        holding.release(store, tree, number)?;
    }
    subtract(store, number, &mut tree.entries, slots.len() as u64)
}
