//! The operations that change trees.
//!
//! Each operation validates its arguments, changes the B+tree, and logs itself for the record. Before an operation
//! replaces or deletes a value that this batch wrote, it saves that value: see `operations.rs`.
//!
//! Multi-value trees in a batch, and in a snapshot: see [`crate::tree::btree::multi`].
//!
//! Dropping a tree in more than one transaction.
//!
//! Every page that a batch frees becomes a version on every node when the record is applied, so a batch may free no more
//! than 32 GiB of them, and a larger tree cannot be dropped at once. Nor should one that is much smaller, where others
//! wait for their commits: to free a page it must be known, so the whole tree is walked. In parts, each transaction takes
//! so many pages off the front of the tree, and the last one drops what is left. In between the tree is there, and
//! shorter.

use std::ops::Bound;

use calamus_disk::ids::TxnId;

use super::batch::Batch;
use super::error::BatchError;
use super::in_place::{Reserved, WriteCursor};
use super::operations::{Pending, PendingValue};
use super::pages::BatchPages;
use super::trees::OpenTrees;
use crate::store::ops::OperationKind;
use crate::tree::btree::multi::{self, Keys};
use crate::tree::btree::{self, Appended, Edge, MAX_KEY_BYTES, MAX_VALUE_BYTES, TreeKind, TreeState};
use crate::tree::page::PAGE_BYTES;

impl Batch {
    /// Makes an empty tree; `false` if it was there.
    ///
    /// # Errors
    /// [`BatchError::ManyValues`] if there is a multi-value tree of this name.
    pub fn create_tree(&mut self, tree: &str) -> Result<bool, BatchError> {
        self.create(tree, TreeKind::Plain)
    }

    pub(super) fn create(&mut self, tree: &str, kind: TreeKind) -> Result<bool, BatchError> {
        let state = self.trees.open(&self.pages, tree)?;
        if let Some(state) = state {
            return if state.kind == kind { Ok(false) } else { Err(BatchError::other_kind(state.kind, tree)) };
        }
        *state = Some(TreeState::empty(kind));
        let operation = match kind {
            TreeKind::Plain => OperationKind::CreateTree,
            TreeKind::Multi => OperationKind::CreateMultiTree,
        };
        self.note(operation, tree, &[], PendingValue::None)?;
        Ok(true)
    }

    /// Drops a tree with all its entries; `false` if it was not there.
    pub fn drop_tree(&mut self, tree: &str) -> Result<bool, BatchError> {
        // Before it is walked: one that is too large would be walked for nothing.
        let pages = self.trees.look(&self.pages, tree)?.map_or(0, |state| state.pages);
        self.pages.may_free(pages)?;
        self.keep_values(tree, Bound::Unbounded, Bound::Unbounded)?;
        let Some(mut state) = self.trees.open(&self.pages, tree)?.take() else { return Ok(false) };
        btree::destroy(&mut self.pages, &mut state)?;
        self.note(OperationKind::DropTree, tree, &[], PendingValue::None)?;
        Ok(true)
    }

    /// Renames a tree; `false` if there is none of the old name.
    pub fn rename_tree(&mut self, tree: &str, new_name: &str) -> Result<bool, BatchError> {
        if self.trees.open(&self.pages, new_name)?.is_some() {
            return Err(BatchError::TreeExists(new_name.to_owned()));
        }
        self.keep_values(tree, Bound::Unbounded, Bound::Unbounded)?;
        let Some(state) = self.trees.open(&self.pages, tree)?.take() else { return Ok(false) };
        *self.trees.open(&self.pages, new_name)? = Some(state);
        self.note(OperationKind::RenameTree, tree, &[], PendingValue::Inline(new_name.as_bytes().to_vec()))?;
        Ok(true)
    }

    pub(super) fn tree_mut<'a>(
        trees: &'a mut OpenTrees,
        pages: &BatchPages,
        tree: &str,
    ) -> Result<&'a mut TreeState, BatchError> {
        trees.open(pages, tree)?.as_mut().ok_or_else(|| BatchError::NoSuchTree(tree.to_owned()))
    }

    /// A plain tree, to put into.
    fn plain_at_edge<'a>(
        trees: &'a mut OpenTrees,
        pages: &BatchPages,
        tree: &str,
    ) -> Result<(&'a mut TreeState, &'a mut Edge), BatchError> {
        let (state, edge) = trees.open_at_edge(pages, tree)?;
        let state = state.as_mut().ok_or_else(|| BatchError::NoSuchTree(tree.to_owned()))?;
        if state.kind == TreeKind::Plain { Ok((state, edge)) } else { Err(BatchError::other_kind(state.kind, tree)) }
    }

    /// A plain tree, to change.
    pub(super) fn plain_mut<'a>(
        trees: &'a mut OpenTrees,
        pages: &BatchPages,
        tree: &str,
    ) -> Result<&'a mut TreeState, BatchError> {
        let state = Self::tree_mut(trees, pages, tree)?;
        if state.kind == TreeKind::Plain { Ok(state) } else { Err(BatchError::other_kind(state.kind, tree)) }
    }

    /// Writes a key; the version of what it replaces.
    pub fn put(&mut self, tree: &str, key: &[u8], value: &[u8]) -> Result<Option<TxnId>, BatchError> {
        check_key(key)?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(BatchError::ValueLength(value.len()));
        }
        let version = self.last_txn.next();
        let appended = self.append(tree, key, value, version)?;
        // No operation of the batch has its value in the tree under a key that is above all others.
        if appended == Appended::NotAtEdge {
            self.keep_value(tree, key)?;
        }
        let (previous, place) = if let Appended::Done(place) = appended {
            (None, Some(place))
        } else {
            let (state, edge) = Self::plain_at_edge(&mut self.trees, &self.pages, tree)?;
            let put = btree::insert_minding(&mut self.pages, state, edge, key, value, version)?;
            (put.previous, put.place)
        };
        self.note(OperationKind::Put, tree, key, PendingValue::InTree(place))?;
        Ok(previous)
    }

    /// Writes a key that is above all others of its tree, if it is known to be one.
    fn append(&mut self, tree: &str, key: &[u8], value: &[u8], version: TxnId) -> Result<Appended, BatchError> {
        let (state, edge) = Self::plain_at_edge(&mut self.trees, &self.pages, tree)?;
        Ok(btree::append(&mut self.pages, state, edge, key, value, version)?)
    }

    /// Writes a key with a value of `length` bytes, all of them zero, and returns where to fill them in: a serialiser can
    /// write into the pages themselves. The value counts as put, filled or not.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use std::io::Write;
    ///
    /// database.write(|txn| {
    ///     txn.create_tree("birds")?;
    ///     let mut value = txn.put_reserved("birds", b"heron", 12)?;
    ///     write!(value, "grey").expect("there is room");
    ///     Ok(())
    /// })?;
    /// let snapshot = database.read();
    /// let heron = snapshot.get("birds", b"heron")?.expect("it was put").value.to_vec()?;
    /// assert_eq!(heron, b"grey\0\0\0\0\0\0\0\0");
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_reserved(&mut self, tree: &str, key: &[u8], length: usize) -> Result<Reserved<'_>, BatchError> {
        check_key(key)?;
        if length > MAX_VALUE_BYTES {
            return Err(BatchError::ValueLength(length));
        }
        self.keep_value(tree, key)?;
        let version = self.last_txn.next();
        let state = Self::plain_mut(&mut self.trees, &self.pages, tree)?;
        let previous = btree::reserve(&mut self.pages, state, key, length, version)?;
        let (_, place) = btree::locate(&self.pages, state, key)?.expect("it was put just now");
        self.note(OperationKind::Put, tree, key, PendingValue::InTree(None))?;
        Ok(Reserved { pages: &mut self.pages, place, previous, filled: 0, length })
    }

    /// A cursor that changes the tree while it walks; standing nowhere.
    ///
    /// # Errors
    /// If there is no tree of this name.
    pub fn cursor_mut(&mut self, tree: &str) -> Result<WriteCursor<'_>, BatchError> {
        if !self.tree_exists(tree)? {
            return Err(BatchError::NoSuchTree(tree.to_owned()));
        }
        Ok(WriteCursor::new(self, tree))
    }

    /// Deletes a key, in a multi-value tree with all its values; the version of what it deletes, `None` if it was not
    /// there.
    pub fn delete(&mut self, tree: &str, key: &[u8]) -> Result<Option<TxnId>, BatchError> {
        check_key(key)?;
        self.keep_value(tree, key)?;
        let state = Self::tree_mut(&mut self.trees, &self.pages, tree)?;
        let previous = btree::remove(&mut self.pages, state, key)?;
        if previous.is_some() {
            self.note(OperationKind::Delete, tree, key, PendingValue::None)?;
        }
        Ok(previous)
    }

    /// Deletes the keys of a range; how many there were. A bound may be empty, but no longer than a key.
    pub fn delete_range(&mut self, tree: &str, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<u64, BatchError> {
        check_bounds(start, end)?;
        self.keep_values(tree, start, end)?;
        let state = Self::tree_mut(&mut self.trees, &self.pages, tree)?;
        let deleted = btree::remove_range(&mut self.pages, state, start, end)?;
        if deleted > 0 {
            self.note_deleted_range(tree, start, end)?;
        }
        Ok(deleted)
    }

    /// Deletes the first part of a range: at most `keys` keys, and about as many as own `pages` pages of 8 KiB; at least one.
    /// Returns how many there were, and the key at which the rest of the range begins, if there is a rest.
    ///
    /// A range of any size is deleted by a transaction for each part, so that no other one waits for long:
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use std::ops::Bound;
    ///
    /// # database.write(|txn| txn.create_tree("birds"))?;
    /// let mut rest = Some(Vec::new());
    /// while let Some(start) = rest.take() {
    ///     database.write(|txn| {
    ///         (_, rest) = txn.delete_range_part("birds", Bound::Included(&start), Bound::Unbounded, 100_000, 4096)?;
    ///         Ok(())
    ///     })?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_range_part(
        &mut self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
        keys: u64,
        pages: u64,
    ) -> Result<(u64, Option<Vec<u8>>), BatchError> {
        check_bounds(start, end)?;
        let state = self.trees.look(&self.pages, tree)?.ok_or_else(|| BatchError::NoSuchTree(tree.to_owned()))?;
        let rest = btree::first_part(&self.pages, &state, start, end, keys, pages)?.next;
        let deleted = self.delete_range(tree, start, rest.as_deref().map_or(end, Bound::Excluded))?;
        Ok((deleted, rest))
    }

    /// Makes an empty multi-value tree; `false` if it was there.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// database.write(|txn| {
    ///     txn.create_multi_tree("seen at")?;
    ///     txn.add("seen at", b"heron", b"lake")?;
    ///     txn.add("seen at", b"heron", b"brook")?;
    ///     txn.add("seen at", b"swift", b"tower")?;
    ///     assert!(!txn.add("seen at", b"swift", b"tower")?, "it is there already");
    ///     txn.remove_value("seen at", b"swift", b"tower").map(drop)
    /// })?;
    /// let snapshot = database.read();
    /// assert_eq!(snapshot.count_values("seen at", b"heron")?, 2);
    /// assert!(snapshot.contains("seen at", b"heron", b"brook")?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`BatchError::OneValue`] if there is a plain tree of this name.
    pub fn create_multi_tree(&mut self, tree: &str) -> Result<bool, BatchError> {
        self.create(tree, TreeKind::Multi)
    }

    /// Adds a value under a key; `false` if it was there.
    ///
    /// # Errors
    /// [`BatchError::OneValue`] if the tree is a plain one. [`BatchError::SortedValueLength`]: values are sorted as keys
    /// are, and are no longer than those.
    pub fn add(&mut self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, BatchError> {
        check_key(key)?;
        check_value(value)?;
        let version = self.last_txn.next();
        let state = multi_mut(&mut self.trees, &self.pages, tree)?;
        let added = multi::add(&mut self.pages, state, key, value, version)?;
        if added {
            self.note(OperationKind::AddValue, tree, key, PendingValue::Inline(value.to_vec()))?;
        }
        Ok(added)
    }

    /// Removes a value, and with the last one its key; `false` if it was not there. All values of a key go with
    /// [`Self::delete`].
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn remove_value(&mut self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, BatchError> {
        check_key(key)?;
        check_value(value)?;
        let version = self.last_txn.next();
        let state = multi_mut(&mut self.trees, &self.pages, tree)?;
        let removed = multi::remove_value(&mut self.pages, state, key, value, version)?;
        if removed {
            self.note(OperationKind::RemoveValue, tree, key, PendingValue::Inline(value.to_vec()))?;
        }
        Ok(removed)
    }

    /// Removes the values of a key between two bounds; how many there were. A bound may be empty, but no longer than a value.
    /// So a key with more values than a transaction may remove is emptied in parts.
    ///
    /// # Errors
    /// [`BatchError::OneValue`] if the tree is a plain one.
    pub fn remove_values(
        &mut self,
        tree: &str,
        key: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, BatchError> {
        check_key(key)?;
        check_bounds(start, end)?;
        let removed = self.take_values(tree, key, start, end)?;
        if removed > 0 {
            self.note_removed_values(tree, key, start, end)?;
        }
        Ok(removed)
    }

    /// Removes values, and leaves it to the caller to say so.
    pub(super) fn take_values(
        &mut self,
        tree: &str,
        key: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, BatchError> {
        let version = self.last_txn.next();
        let state = multi_mut(&mut self.trees, &self.pages, tree)?;
        Ok(multi::remove_values(&mut self.pages, state, key, start, end, version)?)
    }

    pub(super) fn note_removed_values(
        &mut self,
        tree: &str,
        key: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<(), BatchError> {
        let (start, bounds) = encode_range(start, end);
        let start_bytes = u16::try_from(start.len()).expect("no longer than a key").to_le_bytes();
        let range = [&bounds[..1], &start_bytes, &start, &bounds[1..]].concat();
        self.note(OperationKind::RemoveValues, tree, key, PendingValue::Inline(range))
    }

    /// Takes entries off the front of a tree until at least `pages` pages are free, and drops the tree when none is left.
    /// It frees no more than `pages` and what the entries of one leaf hold (in a multi-value tree, little more than `pages`),
    /// unless the tree has no more than `pages`.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// use calamus_engine::DropProgress;
    ///
    /// # database.write(|txn| txn.create_tree("birds"))?;
    /// let mut progress = DropProgress::More;
    /// while progress == DropProgress::More {
    ///     database.write(|txn| {
    ///         progress = txn.drop_tree_part("birds", 10_000)?;
    ///         Ok(())
    ///     })?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn drop_tree_part(&mut self, tree: &str, pages: u64) -> Result<DropProgress, BatchError> {
        let Some(state) = self.trees.look(&self.pages, tree)? else { return Ok(DropProgress::NoSuchTree) };
        let goal = state.pages.saturating_sub(pages.max(1));
        let left = match state.kind {
            _ if goal == 0 => 0,
            TreeKind::Plain => self.shorten(tree, &state, goal)?,
            TreeKind::Multi => self.shorten_multi(tree, &state, goal)?,
        };
        if goal > 0 && left <= goal {
            return Ok(DropProgress::More);
        }
        self.drop_tree(tree)?;
        Ok(DropProgress::Dropped)
    }

    /// Takes leaves off the front of a tree until no more than `goal` pages are left, or one leaf; how many are left.
    fn shorten(&mut self, tree: &str, state: &TreeState, goal: u64) -> Result<u64, BatchError> {
        let (mut left, mut gone) = (state.pages, None);
        while left > goal {
            let state = self.trees.look(&self.pages, tree)?.expect("looked at just now");
            let Some(end) = btree::key_behind_leaf(&self.pages, &state, &[])? else { break };
            self.keep_values(tree, Bound::Unbounded, Bound::Excluded(&end))?;
            let state = Self::tree_mut(&mut self.trees, &self.pages, tree)?;
            btree::remove_range(&mut self.pages, state, Bound::Unbounded, Bound::Excluded(&end))?;
            left = state.pages;
            gone = Some(end);
        }
        if let Some(end) = &gone {
            self.note_deleted_range(tree, Bound::Unbounded, Bound::Excluded(end))?;
        }
        Ok(left)
    }

    /// As [`Self::shorten`], key by key, since one key may own any number of pages: of a tree of values with more pages than
    /// are to go, leaves are taken off the front.
    fn shorten_multi(&mut self, tree: &str, state: &TreeState, goal: u64) -> Result<u64, BatchError> {
        let (mut left, mut gone, mut part) = (state.pages, None, None);
        while left > goal {
            let state = self.trees.look(&self.pages, tree)?.expect("looked at just now");
            let key = {
                let mut keys = Keys::new(&self.pages, state);
                if !keys.first()? {
                    break;
                }
                keys.key().to_vec()
            };
            match multi::first_leaf_of_values(&self.pages, &state, &key)? {
                Some((pages, end)) if pages > left - goal => {
                    self.take_values(tree, &key, Bound::Unbounded, Bound::Excluded(&end))?;
                    part = Some((key, end));
                }
                _ => {
                    let state = Self::tree_mut(&mut self.trees, &self.pages, tree)?;
                    btree::remove(&mut self.pages, state, &key)?;
                    (gone, part) = (Some(key), None);
                }
            }
            left = self.trees.look(&self.pages, tree)?.expect("looked at just now").pages;
        }
        if let Some(key) = &gone {
            self.note_deleted_range(tree, Bound::Unbounded, Bound::Included(key))?;
        }
        if let Some((key, end)) = &part {
            self.note_removed_values(tree, key, Bound::Unbounded, Bound::Excluded(end))?;
        }
        Ok(left)
    }

    pub(super) fn note(
        &mut self,
        kind: OperationKind,
        tree: &str,
        key: &[u8],
        value: PendingValue,
    ) -> Result<(), BatchError> {
        let named = self.names.place_of(tree).ok_or(BatchError::TooManyTrees)?;
        let open = self.open.as_mut().expect("operations run in a transaction");
        open.changed = true;
        let inline = if let PendingValue::Inline(bytes) = &value { bytes.len() } else { 0 };
        self.operation_bytes += 24 + tree.len() + key.len() + inline + in_tree_of_trees(kind);
        let txn = u32::try_from(self.txns()).expect("a batch is bounded in bytes");
        self.operations.push(Pending { txn, kind, tree: named, key: key.to_vec(), value });
        Ok(())
    }

    pub(super) fn note_deleted_range(
        &mut self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<(), BatchError> {
        let (first, bounds) = encode_range(start, end);
        self.note(OperationKind::DeleteRange, tree, &first, PendingValue::Inline(bounds))
    }

    /// Before a key changes again: an earlier operation of this batch on it keeps its value itself.
    pub(super) fn keep_value(&mut self, tree: &str, key: &[u8]) -> Result<(), BatchError> {
        let Some(tree) = self.names.find(tree) else { return Ok(()) };
        let Some(place) = self.in_tree.take(&self.operations, tree, key) else { return Ok(()) };
        self.kept.push(place);
        self.materialise(place)
    }

    /// As [`Self::keep_value`], for every operation in a range.
    pub(super) fn keep_values(&mut self, tree: &str, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<(), BatchError> {
        let Some(tree) = self.names.find(tree) else { return Ok(()) };
        let places = self.in_tree.take_range(&self.operations, tree, start, end);
        // Noted before one of them fails: going back puts them all back.
        self.kept.extend(&places);
        places.into_iter().try_for_each(|place| self.materialise(place))
    }

    fn materialise(&mut self, place: usize) -> Result<(), BatchError> {
        let pending = &self.operations[place];
        assert!(matches!(pending.value, PendingValue::InTree(_)), "an operation whose value was taken already");
        let tree = self.names.get(pending.tree);
        let entry = self.get(tree, &pending.key)?.expect("what the batch wrote is there until it changes it");
        let bytes = entry.value.to_vec()?;
        self.operation_bytes += bytes.len();
        self.operations[place].value = PendingValue::Inline(bytes);
        Ok(())
    }
}

/// A bound may be empty, but no longer than a key.
pub(super) fn check_bounds(start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<(), BatchError> {
    for bound in [start, end] {
        if let Bound::Included(key) | Bound::Excluded(key) = bound
            && key.len() > MAX_KEY_BYTES
        {
            return Err(BatchError::KeyLength(key.len()));
        }
    }
    Ok(())
}

pub(super) fn check_key(key: &[u8]) -> Result<(), BatchError> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(BatchError::KeyLength(key.len()));
    }
    Ok(())
}

/// What an operation makes the tree of trees need at the end, in bytes: a name that comes or goes changes a leaf and at
/// most one beside it.
fn in_tree_of_trees(kind: OperationKind) -> usize {
    match kind {
        OperationKind::Put
        | OperationKind::Delete
        | OperationKind::DeleteRange
        | OperationKind::AddValue
        | OperationKind::RemoveValue
        | OperationKind::RemoveValues => 0,
        OperationKind::CreateTree | OperationKind::CreateMultiTree | OperationKind::DropTree => 2 * PAGE_BYTES,
        OperationKind::RenameTree => 4 * PAGE_BYTES,
    }
}

/// A range as an operation carries it: the start as its key; in the value, one byte of bounds (1: start excluded,
/// 2: end excluded, 4: end included, neither: no end) and the end.
pub(super) fn encode_range(start: Bound<&[u8]>, end: Bound<&[u8]>) -> (Vec<u8>, Vec<u8>) {
    let (start, start_bits) = match start {
        Bound::Included(key) => (key, 0),
        Bound::Excluded(key) => (key, 1),
        Bound::Unbounded => (&[][..], 0),
    };
    let (end, end_bits) = match end {
        Bound::Excluded(key) => (key, 2),
        Bound::Included(key) => (key, 4),
        Bound::Unbounded => (&[][..], 0),
    };
    let mut bounds = vec![start_bits | end_bits];
    bounds.extend_from_slice(end);
    (start.to_vec(), bounds)
}

pub(super) fn check_value(value: &[u8]) -> Result<(), BatchError> {
    multi::check_value(value).map_err(|_| BatchError::SortedValueLength(value.len()))
}

/// A multi-value tree, to change.
fn multi_mut<'a>(trees: &'a mut OpenTrees, pages: &BatchPages, tree: &str) -> Result<&'a mut TreeState, BatchError> {
    let state = Batch::tree_mut(trees, pages, tree)?;
    if state.kind == TreeKind::Multi { Ok(state) } else { Err(BatchError::other_kind(state.kind, tree)) }
}

/// What [`Batch::drop_tree_part`] did. Exhaustive: there is no fourth way for it to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropProgress {
    /// There is no such tree.
    NoSuchTree,
    /// There are entries left: to be called again, in another transaction.
    More,
    /// The tree is gone.
    Dropped,
}
