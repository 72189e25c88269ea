//! Adding and removing values.

use std::ops::{Bound, RangeBounds};

use calamus_disk::ids::TxnId;

use super::payload::{
    List, Values, encode_list, encode_tree, list_bytes, list_fits, list_fits_well,
};
use super::read::place_of;
use crate::tree::btree::insert::{insert_value, put_new_cell, replace_cell};
use crate::tree::btree::node::{Cell, CellPayload, LEAF};
use crate::tree::btree::remove::{free_tree, remove_cell, remove_entries, remove_entry};
use crate::tree::btree::search::{Path, Step, descend, find};
use crate::tree::btree::{
    KeyError, MAX_KEY_BYTES, PageSource, PageStore, ReadError, TreeKind, TreeState, check_entry,
    key_after_leaf, read_node, subtract,
};

/// Checks the length of a value for a multi-value tree. The limits are those of a key.
pub fn check_value(value: &[u8]) -> Result<(), KeyError> {
    check_entry(value, 0)
}

fn assert_may_change(tree: &TreeState, key: &[u8], value: &[u8]) {
    assert!(
        tree.kind == TreeKind::Multi,
        "the operation needs a multi-value tree"
    );
    if let Err(error) = check_value(key).and(check_value(value)) {
        panic!("{error}");
    }
}

/// Adds a value to a key. Returns `false` and changes nothing if the value exists.
///
/// # Panics
/// If the key or the value is empty or longer than [`MAX_KEY_BYTES`], or the tree is plain.
pub fn add<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<bool, ReadError> {
    assert_may_change(tree, key, value);
    store.note_mutation();
    let path = match tree.root {
        Some(root) => Some(descend(store, root, tree, key)?),
        None => None,
    };
    let Some((path, true)) = path else {
        let list = encode_list([value].into_iter());
        let payload = store_list(store, tree, key, list, version)?;
        let cell = Cell::leaf(key, version, CellPayload::Inline(&payload));
        put_new_cell(store, tree, path.as_ref().map(|(path, _)| path), &cell)?;
        tree.values += 1;
        return Ok(true);
    };

    let longer = |list: List<'_>| match list.find(value) {
        Ok(_) => None,
        Err(slot) => Some(list.with(slot, value)),
    };
    let payload = match values_at(store, path.leaf(), longer)? {
        ListOrTree::List(None) => return Ok(false),
        ListOrTree::List(Some(list)) => store_list(store, tree, key, list, version)?,
        ListOrTree::Tree(mut values) => {
            if find(store, &values, value, |_, _, _| ())?.is_some() {
                return Ok(false);
            }
            let before = values.pages;
            insert_value(store, &mut values, value, version)?;
            recount(store, tree, path.leaf(), before, values.pages)?;
            encode_tree(&values).to_vec()
        }
    };
    let cell = Cell::leaf(key, version, CellPayload::Inline(&payload));
    replace_cell(store, tree, &path, &cell)?;
    tree.values += 1;
    Ok(true)
}

/// Removes a value, and the key with its last value. Returns `false` if the value does not exist.
///
/// # Panics
/// As [`add`].
pub fn remove_value<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    value: &[u8],
    version: TxnId,
) -> Result<bool, ReadError> {
    assert_may_change(tree, key, value);
    store.note_mutation();
    let Some(root) = tree.root else {
        return Ok(false);
    };
    let (path, true) = descend(store, root, tree, key)? else {
        return Ok(false);
    };

    let shorter = |list: List<'_>| {
        let slot = list.find(value).ok()?;
        let rest = (list.count() > 1).then(|| list.without(slot));
        Some(rest)
    };
    let rest = match values_at(store, path.leaf(), shorter)? {
        ListOrTree::List(None) => return Ok(false),
        ListOrTree::List(Some(rest)) => rest,
        ListOrTree::Tree(mut values) => {
            let before = values.pages;
            if remove_entry(store, &mut values, value)?.is_none() {
                return Ok(false);
            }
            recount(store, tree, path.leaf(), before, values.pages)?;
            shrink(store, tree, &path, key, values)?
        }
    };
    subtract(store, path.leaf().page, &mut tree.values, 1)?;
    keep_rest(store, tree, &path, key, rest, version)?;
    Ok(true)
}

/// Stores the payload that remains after a removal, or removes the key if no value remains.
fn keep_rest<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
    key: &[u8],
    rest: Option<Vec<u8>>,
    version: TxnId,
) -> Result<(), ReadError> {
    let Some(payload) = rest else {
        return remove_cell(store, tree, path);
    };
    let cell = Cell::leaf(key, version, CellPayload::Inline(&payload));
    replace_cell(store, tree, path, &cell)
}

/// The result of [`values_at`].
enum ListOrTree<T> {
    List(T),
    Tree(TreeState),
}

/// Applies `of_list` to the list of an entry, or returns its tree of values.
fn values_at<S: PageStore + ?Sized, T>(
    store: &S,
    leaf: Step,
    of_list: impl FnOnce(List<'_>) -> T,
) -> Result<ListOrTree<T>, ReadError> {
    read_node(store, leaf.page, LEAF, |node| {
        match node.leaf_cell(usize::from(leaf.slot))?.multi_values()? {
            Values::List(list) => Ok(ListOrTree::List(of_list(list))),
            Values::Tree(values) => Ok(ListOrTree::Tree(values)),
        }
    })
}

/// Returns the payload for a list. A list that is too long for a cell is converted to a tree of
/// values.
fn store_list<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    list: Vec<u8>,
    version: TxnId,
) -> Result<Vec<u8>, ReadError> {
    if list_fits(key.len(), list.len()) {
        return Ok(list);
    }
    let mut values = TreeState::default();
    for value in List::of_checked(&list).expect("just encoded").iter() {
        insert_value(store, &mut values, value, version)?;
    }
    tree.pages += values.pages;
    Ok(encode_tree(&values).to_vec())
}

/// Returns the payload for a tree of values after a removal: `None` if it is empty, and a list if
/// it is small.
fn shrink<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    path: &Path,
    key: &[u8],
    mut values: TreeState,
) -> Result<Option<Vec<u8>>, ReadError> {
    let Some(root) = values.root else {
        return Ok(None);
    };
    if values.height != 1 {
        return Ok(Some(encode_tree(&values).to_vec()));
    }

    let list = read_node(store, root, LEAF, |node| {
        let bytes = (0..node.count())
            .map(|slot| node.key(slot).map(<[u8]>::len))
            .sum::<Result<usize, _>>()?;
        if !list_fits_well(key.len(), list_bytes(node.count(), bytes)) {
            return Ok(None);
        }
        let values = (0..node.count())
            .map(|slot| node.key(slot))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Some(encode_list(values.into_iter())))
    })?;
    let Some(list) = list else {
        return Ok(Some(encode_tree(&values).to_vec()));
    };
    let before = values.pages;
    free_tree(store, &mut values)?;
    recount(store, tree, path.leaf(), before, values.pages)?;
    Ok(Some(list))
}

/// Updates the page count of `tree` after a nested tree went from `before` to `after` pages.
fn recount<S: PageStore + ?Sized>(
    store: &S,
    tree: &mut TreeState,
    leaf: Step,
    before: u64,
    after: u64,
) -> Result<(), ReadError> {
    tree.pages += after;
    subtract(store, leaf.page, &mut tree.pages, before)
}

/// Removes the values of a key between two bounds and returns their number. The key is removed with
/// its last value. Only the pages at the two ends are written.
///
/// # Panics
/// If the key is invalid or the tree is plain.
pub fn remove_values<S: PageStore + ?Sized>(
    store: &mut S,
    tree: &mut TreeState,
    key: &[u8],
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
    version: TxnId,
) -> Result<u64, ReadError> {
    assert!(
        tree.kind == TreeKind::Multi,
        "values are removed from a multi-value tree"
    );
    assert!(
        (1..=MAX_KEY_BYTES).contains(&key.len()),
        "a key of {} bytes",
        key.len()
    );
    store.note_mutation();
    let Some(root) = tree.root else { return Ok(0) };
    let (path, true) = descend(store, root, tree, key)? else {
        return Ok(0);
    };
    let outside = |list: List<'_>| {
        let rest: Vec<&[u8]> = list
            .iter()
            .filter(|value| !RangeBounds::<[u8]>::contains(&(start, end), *value))
            .collect();
        let removed = (list.count() - rest.len()) as u64;
        if rest.is_empty() {
            return (removed, None);
        }
        (removed, Some(encode_list(rest.into_iter())))
    };
    let (removed, rest) = match values_at(store, path.leaf(), outside)? {
        ListOrTree::List(list) => list,
        ListOrTree::Tree(mut values) => {
            let before = values.pages;
            let removed = remove_entries(store, &mut values, start, end)?;
            recount(store, tree, path.leaf(), before, values.pages)?;
            if removed == 0 {
                return Ok(0);
            }
            let rest = shrink(store, tree, &path, key, values)?;
            (removed, rest)
        }
    };
    if removed == 0 {
        return Ok(0);
    }
    subtract(store, path.leaf().page, &mut tree.values, removed)?;
    keep_rest(store, tree, &path, key, rest, version)?;
    Ok(removed)
}

/// Returns the page count of a key's tree of values, and the lower bound of its second leaf.
/// Returns `None` if there is no second leaf.
pub fn first_leaf_of_values<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<(u64, Vec<u8>)>, ReadError> {
    let Some(place) = place_of(source, tree, key)? else {
        return Ok(None);
    };
    let Values::Tree(values) = place.values(source)? else {
        return Ok(None);
    };
    Ok(key_after_leaf(source, &values, &[])?.map(|end| (values.pages, end)))
}
