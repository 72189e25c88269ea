//! Moving the pages of a tree from the end of the file to lower free pages, one leaf at a time.
//!
//! A page records neither its tree nor its parent, so the owner of the file's last page cannot be
//! looked up. A tree traversal, however, finds each page together with its only reference.

use calamus_disk::ids::PageNumber;

use super::holding::{Holding, Owned, read_holding};
use super::multi::payload::encode_tree;
use super::node::{self, BRANCH, Cell, CellPayload, LEAF};
use super::overflow::{run_page, run_pages};
use super::search::{Path, Step, descend};
use super::{PageSource, PageStore, ReadError, TreeKind, TreeState, change, read_node};
use crate::tree::page::Page;

/// The limits of one call of [`settle_leaf`].
#[derive(Clone, Copy, Debug)]
pub struct SettleLimits {
    /// Pages with this number or higher are moved.
    pub end: PageNumber,
    /// The maximum number of pages to move.
    pub pages: u32,
    /// Runs of more pages than this are not moved.
    pub longest_run: u32,
}

/// A position in the traversal of a tree. The default is the start.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SettlePosition {
    /// A key in the leaf. The empty key means the first leaf.
    pub key: Vec<u8>,
    /// Selects a leaf in the tree of values under `key`; the empty value means its first leaf.
    /// `None` selects the leaf of the main tree.
    pub value: Option<Vec<u8>>,
}

impl SettlePosition {
    /// A leaf of the main tree.
    fn leaf(key: Vec<u8>) -> Self {
        Self { key, value: None }
    }
}

/// The result of [`settle_leaf`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settled {
    /// How many pages were moved.
    pub moved: u32,
    /// Whether the leaf is finished. `false` if the page limit was reached first.
    pub done: bool,
    /// Where the traversal continues; `None` after the last leaf.
    pub next: Option<SettlePosition>,
}

/// Moves the leaf at `position`, its ancestors and its overflow runs, if they lie at or beyond
/// `limits.end` and lower pages are free. The traversal visits a tree of values after the leaf that
/// refers to it.
pub fn settle_leaf<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    position: &SettlePosition,
    limits: &SettleLimits,
) -> Result<Settled, ReadError> {
    let Some(root) = tree.root else {
        return Ok(Settled {
            moved: 0,
            done: true,
            next: None,
        });
    };
    let (path, found) = descend(store, root, tree, &position.key)?;
    if let Some(value) = &position.value {
        return settle_values(store, tree, &path, found, value, limits);
    }

    let mut steps = path.steps().to_vec();
    let next_leaf = next_key(store, &steps)?.map(SettlePosition::leaf);
    let mut moved = 0;
    for index in 0..steps.len() {
        if steps[index].page < limits.end {
            continue;
        }
        if moved == limits.pages {
            return Ok(Settled {
                moved,
                done: false,
                next: next_leaf,
            });
        }
        let Some(to) = move_run(store, steps[index].page, 1)? else {
            continue;
        };
        if index == 0 {
            tree.root = Some(to);
        } else {
            let above = steps[index - 1];
            change(store, above.page, |page| {
                node::set_child(page, usize::from(above.slot), to)
            })?;
        }
        steps[index].page = to;
        moved += 1;
    }

    let leaf = steps.last().expect("a tree with a root has a leaf").page;
    if tree.kind == TreeKind::Multi {
        let next = values_from(store, leaf, 0)?.or(next_leaf);
        return Ok(Settled {
            moved,
            done: true,
            next,
        });
    }
    let (runs_moved, done) = settle_runs(store, leaf, limits, limits.pages - moved)?;
    Ok(Settled {
        moved: moved + runs_moved,
        done,
        next: next_leaf,
    })
}

/// Settles a leaf in the tree of values at the end of `path`. If that tree no longer exists, only
/// advances.
fn settle_values<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &TreeState,
    path: &Path,
    found: bool,
    value: &[u8],
    limits: &SettleLimits,
) -> Result<Settled, ReadError> {
    let leaf = path.leaf();
    let mut slot = usize::from(path.leaf().slot);
    let mut settled = Settled {
        moved: 0,
        done: true,
        next: None,
    };
    if found {
        let (_, holding) = read_holding(store, tree.kind, leaf)?;
        if let Owned::Values(mut values) = holding.owned {
            let before = values.root;
            let position = SettlePosition::leaf(value.to_vec());
            settled = settle_leaf(store, &mut values, &position, limits)?;
            if values.root != before {
                let reference = encode_tree(&values);
                replace_reference(store, leaf.page, slot, CellPayload::Inline(&reference))?;
            }
        }
        slot += 1;
    }

    settled.next = match settled.next {
        Some(SettlePosition { key: value, .. }) => {
            let key = read_node(store, leaf.page, LEAF, |node| {
                Ok(node.key(slot - 1)?.to_vec())
            })?;
            Some(SettlePosition {
                key,
                value: Some(value),
            })
        }
        None => match values_from(store, leaf.page, slot)? {
            Some(next) => Some(next),
            None => next_key(store, path.steps())?.map(SettlePosition::leaf),
        },
    };
    Ok(settled)
}

/// Finds the first tree of values in a leaf, starting at slot `from`.
fn values_from<S: PageSource + ?Sized>(
    store: &S,
    leaf: PageNumber,
    from: usize,
) -> Result<Option<SettlePosition>, ReadError> {
    read_node(store, leaf, LEAF, |node| {
        for slot in from..node.count() {
            let cell = node.leaf_cell(slot)?;
            if let Owned::Values(_) = Holding::of(TreeKind::Multi, &cell)?.owned {
                return Ok(Some(SettlePosition {
                    key: cell.key.to_vec(),
                    value: Some(Vec::new()),
                }));
            }
        }
        Ok(None)
    })
}

/// Points an entry to the new location of its overflow run or tree of values.
fn replace_reference<S: PageStore + ?Sized>(
    store: &mut S,
    leaf: PageNumber,
    slot: usize,
    payload: CellPayload<'_>,
) -> Result<(), ReadError> {
    let (key, version) = read_node(store, leaf, LEAF, |node| {
        node.leaf_cell(slot)
            .map(|cell| (cell.key.to_vec(), cell.version))
    })?;
    let fits = change(store, leaf, |page| {
        node::replace(page, slot, &Cell::leaf(&key, version, payload))
    })?;
    assert!(fits, "references have a fixed size");
    Ok(())
}

/// Moves the overflow runs of a leaf. Returns the number of pages moved, and whether the leaf is
/// finished.
fn settle_runs<S: PageStore + ?Sized>(
    store: &mut S,
    leaf: PageNumber,
    limits: &SettleLimits,
    allowed: u32,
) -> Result<(u32, bool), ReadError> {
    let mut slot = 0;
    let mut moved = 0;
    loop {
        let found = read_node(store, leaf, LEAF, |node| {
            while slot < node.count() {
                let cell = node.leaf_cell(slot)?;
                slot += 1;
                if let CellPayload::Overflow(first, length) = cell.payload
                    && first >= limits.end
                {
                    return Ok(Some((first, length)));
                }
            }
            Ok(None)
        })?;
        let Some((first, length)) = found else {
            return Ok((moved, true));
        };
        let count = run_pages(length as usize);
        if count > limits.longest_run {
            continue;
        }
        if moved + count > allowed {
            return Ok((moved, false));
        }
        if let Some(to) = move_run(store, first, count)? {
            replace_reference(store, leaf, slot - 1, CellPayload::Overflow(to, length))?;
            moved += count;
        }
    }
}

/// Copies a run to lower free pages and frees the original. Returns `None` if no lower run is free.
fn move_run<S: PageStore + ?Sized>(
    store: &mut S,
    first: PageNumber,
    count: u32,
) -> Result<Option<PageNumber>, ReadError> {
    let to = store.allocate(count)?;
    if to > first {
        store.free(to, count)?;
        return Ok(None);
    }
    for index in 0..count {
        let page: Page = match count {
            1 => (*store.page(first)?).clone(),
            _ => (*run_page(store, first, index)?).clone(),
        };
        *store.page_mut(PageNumber(to.0 + index))? = page;
    }
    store.free(first, count)?;
    Ok(Some(to))
}

/// The lower bound of the leaf after the one for `key`; `None` if there is no such leaf.
pub fn key_after_leaf<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<Vec<u8>>, ReadError> {
    let Some(root) = tree.root else {
        return Ok(None);
    };
    let (path, _) = descend(source, root, tree, key)?;
    next_key(source, path.steps())
}

/// The lower bound of the leaf after the one at the end of `path`.
fn next_key<S: PageSource + ?Sized>(
    store: &S,
    path: &[Step],
) -> Result<Option<Vec<u8>>, ReadError> {
    for step in path.iter().rev().skip(1) {
        let slot = usize::from(step.slot) + 1;
        let key = read_node(store, step.page, BRANCH, |node| {
            if slot >= node.count() {
                return Ok(None);
            }
            Ok(Some(node.key(slot)?.to_vec()))
        })?;
        if key.is_some() {
            return Ok(key);
        }
    }
    Ok(None)
}
