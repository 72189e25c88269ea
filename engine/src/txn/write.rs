//! The operations that change trees.
//!
//! Each operation validates its arguments, changes the B+tree, and logs itself for the record.
//! Before an operation replaces or deletes a value that this batch wrote, it saves that value: see
//! `operations.rs`.

use std::ops::Bound;

use calamus_disk::ids::TxnId;
use smallvec::SmallVec;

use super::batch::Batch;
use super::error::BatchError;
use super::in_place::{Reserved, WriteCursor};
use super::operations::{Pending, PendingValue};
use crate::store::record::OperationKind;
use crate::tree::btree::multi::{self, Keys};
use crate::tree::btree::{
    self, Appended, MAX_KEY_BYTES, MAX_VALUE_BYTES, PageStore, TreeKind, TreeState, ValueLocation,
};
use crate::tree::page::PAGE_BYTES;

impl Batch {
    /// Creates an empty plain tree. Returns `false` if it already exists.
    ///
    /// # Errors
    /// [`BatchError::ManyValues`] if there is a multi-value tree of this name.
    pub fn create_tree(&mut self, tree: &str) -> Result<bool, BatchError> {
        self.create(tree, TreeKind::Plain)
    }

    fn create(&mut self, tree: &str, kind: TreeKind) -> Result<bool, BatchError> {
        // A server calls this before every put, so the cached last leaf must survive. A missing
        // tree has none.
        let (state, _) = self.trees.open_at_edge(&self.pages, tree)?;
        if let Some(state) = state {
            return if state.kind == kind {
                Ok(false)
            } else {
                Err(BatchError::other_kind(state.kind, tree))
            };
        }
        *state = Some(TreeState::empty(kind));
        let operation = match kind {
            TreeKind::Plain => OperationKind::CreateTree,
            TreeKind::Multi => OperationKind::CreateMultiTree,
        };
        self.log(operation, tree, &[], PendingValue::None)?;
        Ok(true)
    }

    /// Drops a tree with all its entries. Returns `false` if it does not exist.
    pub fn drop_tree(&mut self, tree: &str) -> Result<bool, BatchError> {
        // Check the limit first, to avoid traversing a tree that is too large.
        let pages = self
            .trees
            .get(&self.pages, tree)?
            .map_or(0, |state| state.pages);
        self.pages.may_free(pages)?;
        self.keep_values(tree, Bound::Unbounded, Bound::Unbounded)?;
        let Some(mut state) = self.trees.open(&self.pages, tree)?.take() else {
            return Ok(false);
        };
        btree::destroy(&mut self.pages, &mut state)?;
        self.log(OperationKind::DropTree, tree, &[], PendingValue::None)?;
        Ok(true)
    }

    /// Renames a tree. Returns `false` if it does not exist.
    pub fn rename_tree(&mut self, tree: &str, new_name: &str) -> Result<bool, BatchError> {
        if self.trees.open(&self.pages, new_name)?.is_some() {
            return Err(BatchError::TreeExists(new_name.to_owned()));
        }
        self.keep_values(tree, Bound::Unbounded, Bound::Unbounded)?;
        let Some(state) = self.trees.open(&self.pages, tree)?.take() else {
            return Ok(false);
        };
        *self.trees.open(&self.pages, new_name)? = Some(state);
        let logged = PendingValue::Inline(new_name.as_bytes().to_vec());
        self.log(OperationKind::RenameTree, tree, &[], logged)?;
        Ok(true)
    }

    /// Inserts or replaces an entry. Returns the version of the replaced entry.
    pub fn put(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<TxnId>, BatchError> {
        self.put_version(tree, key, value, self.last_txn.next())
    }

    /// Like [`Self::put`], but ascending keys fill their leaves only to nine tenths. Later keys then
    /// fit between them without a split.
    #[doc(hidden)]
    pub fn put_leaving_space(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<TxnId>, BatchError> {
        let previous = self.put(tree, key, value)?;
        let (state, edge) = self.trees.for_put(&self.pages, tree)?;
        btree::split_last_leaf_early(&mut self.pages, state, edge)?;
        Ok(previous)
    }

    /// Like [`Self::put`], for an entry of another database that keeps its version. The txn ids of
    /// this batch must reach that version: see [`Self::skip_txn_ids_at_commit`].
    #[doc(hidden)]
    pub fn put_copy(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
        version: TxnId,
    ) -> Result<Option<TxnId>, BatchError> {
        self.has_copies = true;
        self.put_version(tree, key, value, version)
    }

    fn put_version(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
        version: TxnId,
    ) -> Result<Option<TxnId>, BatchError> {
        check_key(key)?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(BatchError::ValueLength(value.len()));
        }
        let (state, edge) = self.trees.for_put(&self.pages, tree)?;
        let appended = btree::append(&mut self.pages, state, edge, key, value, version)?;
        // A key above all others is new, so there is no earlier value to save.
        if appended == Appended::NotAtEdge {
            let state = *state;
            self.keep_value(tree, key)?;
            if let Some(place) = self.prefetched.place(&self.pages, &state, key)
                && let Some(previous) =
                    btree::overwrite_at(&mut self.pages, place, key, value, version)?
            {
                let logged = PendingValue::InTree(Some(place));
                self.log(OperationKind::Put, tree, key, logged)?;
                return Ok(Some(previous));
            }
        }
        let (previous, place) = if let Appended::Done(place) = appended {
            (None, Some(place))
        } else {
            let (state, edge) = self.trees.for_put(&self.pages, tree)?;
            let put =
                btree::insert_with_last_leaf(&mut self.pages, state, edge, key, value, version)?;
            (put.previous, put.place)
        };
        self.log(OperationKind::Put, tree, key, PendingValue::InTree(place))?;
        Ok(previous)
    }

    /// Puts a value of `length` zero bytes and returns a writer for it, so that a serialiser can
    /// write directly into the pages. The put takes effect whether or not the value is filled.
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
    ///     write!(value, "grey").expect("it fits");
    ///     Ok(())
    /// })?;
    /// let snapshot = database.read();
    /// let heron = snapshot.get("birds", b"heron")?.expect("it was put").value.to_vec()?;
    /// assert_eq!(heron, b"grey\0\0\0\0\0\0\0\0");
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_reserved(
        &mut self,
        tree: &str,
        key: &[u8],
        length: usize,
    ) -> Result<Reserved<'_>, BatchError> {
        check_key(key)?;
        if length > MAX_VALUE_BYTES {
            return Err(BatchError::ValueLength(length));
        }
        self.keep_value(tree, key)?;
        let version = self.last_txn.next();
        let state = self
            .trees
            .existing(&self.pages, tree, Some(TreeKind::Plain))?;
        let previous = btree::reserve(&mut self.pages, state, key, length, version)?;
        let (_, place) = btree::locate(&self.pages, state, key)?.expect("just inserted");
        if let ValueLocation::Inline { page, .. } = place {
            // The undo log may hold only the cell. Save the leaf now, so that filling cannot reach
            // the memory limit.
            self.pages.page_mut(page)?;
        }
        self.log(OperationKind::Put, tree, key, PendingValue::InTree(None))?;
        Ok(Reserved {
            pages: &mut self.pages,
            place,
            previous,
            filled: 0,
            length,
        })
    }

    /// Returns an unpositioned cursor that can change the tree.
    ///
    /// # Errors
    /// If there is no tree of this name.
    pub fn cursor_mut(&mut self, tree: &str) -> Result<WriteCursor<'_>, BatchError> {
        self.tree(tree)?;
        Ok(WriteCursor::new(self, tree))
    }

    /// Deletes a key with all its values. Returns the version of the deleted entry, or `None` if
    /// the key does not exist.
    pub fn delete(&mut self, tree: &str, key: &[u8]) -> Result<Option<TxnId>, BatchError> {
        check_key(key)?;
        self.keep_value(tree, key)?;
        let state = self.trees.existing(&self.pages, tree, None)?;
        let previous = btree::remove(&mut self.pages, state, key)?;
        if previous.is_some() {
            self.log(OperationKind::Delete, tree, key, PendingValue::None)?;
        }
        Ok(previous)
    }

    /// Deletes the keys in a range and returns their number. A bound may be empty, but not longer
    /// than a key.
    pub fn delete_range(
        &mut self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, BatchError> {
        check_bounds(start, end)?;
        self.keep_values(tree, start, end)?;
        let state = self.trees.existing(&self.pages, tree, None)?;
        let deleted = btree::remove_range(&mut self.pages, state, start, end)?;
        if deleted > 0 {
            self.log_deleted_range(tree, start, end)?;
        }
        Ok(deleted)
    }

    /// Deletes the first part of a range: at least one key, at most `keys` keys, and about `pages`
    /// pages of 8 KiB. Returns the number of deleted keys, and the first remaining key of the
    /// range, if any.
    ///
    /// Use one transaction per part to delete a range of any size without blocking other writers
    /// for long:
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
    ///         let start = Bound::Included(start.as_slice());
    ///         (_, rest) = txn.delete_range_part("birds", start, Bound::Unbounded, 100_000, 4096)?;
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
        let state = self.tree(tree)?.state;
        let rest = btree::first_part(&self.pages, &state, start, end, keys, pages)?.next;
        let end_of_part = rest.as_deref().map_or(end, Bound::Excluded);
        let deleted = self.delete_range(tree, start, end_of_part)?;
        Ok((deleted, rest))
    }

    /// Creates an empty multi-value tree. Returns `false` if it already exists.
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
    ///     assert!(!txn.add("seen at", b"swift", b"tower")?, "a duplicate");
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

    /// Adds a value to a key. Returns `false` if the key already has this value.
    ///
    /// # Errors
    /// [`BatchError::OneValue`] if the tree is plain. [`BatchError::SortedValueLength`] if the
    /// value is empty or longer than a key may be.
    pub fn add(&mut self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, BatchError> {
        self.add_copy(tree, key, value, self.last_txn.next())
    }

    /// Like [`Self::put_copy`], for a multi-value tree.
    #[doc(hidden)]
    pub fn add_copy(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
        version: TxnId,
    ) -> Result<bool, BatchError> {
        check_key(key)?;
        check_value(value)?;
        let state = self
            .trees
            .existing(&self.pages, tree, Some(TreeKind::Multi))?;
        let added = multi::add(&mut self.pages, state, key, value, version)?;
        if added {
            let logged = PendingValue::Inline(value.to_vec());
            self.log(OperationKind::AddValue, tree, key, logged)?;
        }
        Ok(added)
    }

    /// Removes a value, and the key with its last value. Returns `false` if the value does not
    /// exist. [`Self::delete`] removes all values of a key.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn remove_value(
        &mut self,
        tree: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, BatchError> {
        check_key(key)?;
        check_value(value)?;
        let version = self.last_txn.next();
        let state = self
            .trees
            .existing(&self.pages, tree, Some(TreeKind::Multi))?;
        let removed = multi::remove_value(&mut self.pages, state, key, value, version)?;
        if removed {
            let logged = PendingValue::Inline(value.to_vec());
            self.log(OperationKind::RemoveValue, tree, key, logged)?;
        }
        Ok(removed)
    }

    /// Removes the values of a key between two bounds and returns their number. Use it to empty a
    /// very large key in several transactions. A bound may be empty, but not longer than a value.
    ///
    /// # Errors
    /// [`BatchError::OneValue`] if the tree is plain.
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
            self.log_removed_values(tree, key, start, end)?;
        }
        Ok(removed)
    }

    /// Removes values without logging the operation.
    fn take_values(
        &mut self,
        tree: &str,
        key: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, BatchError> {
        let version = self.last_txn.next();
        let state = self
            .trees
            .existing(&self.pages, tree, Some(TreeKind::Multi))?;
        let removed = multi::remove_values(&mut self.pages, state, key, start, end, version)?;
        Ok(removed)
    }

    fn log_removed_values(
        &mut self,
        tree: &str,
        key: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<(), BatchError> {
        let (start, bounds) = encode_range(start, end);
        let start_bytes = u16::try_from(start.len())
            .expect("no longer than a key")
            .to_le_bytes();
        let range = [&bounds[..1], &start_bytes, &start, &bounds[1..]].concat();
        self.log(
            OperationKind::RemoveValues,
            tree,
            key,
            PendingValue::Inline(range),
        )
    }

    /// Deletes entries from the front of a tree until at least `pages` pages are free, and drops
    /// the tree once it is empty. A call exceeds `pages` by at most the pages that the entries of
    /// one leaf own.
    ///
    /// Use it for large trees. A batch frees at most 32 GiB, and [`Self::drop_tree`] traverses the
    /// whole tree while other writers wait. Between the calls, readers see a shorter tree.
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
        let Some(state) = self.trees.get(&self.pages, tree)? else {
            return Ok(DropProgress::NoSuchTree);
        };
        let goal = state.pages.saturating_sub(pages.max(1));
        if goal > 0 {
            let left = match state.kind {
                TreeKind::Plain => self.shorten(tree, &state, goal)?,
                TreeKind::Multi => self.shorten_multi(tree, &state, goal)?,
            };
            if left <= goal {
                return Ok(DropProgress::More);
            }
        }
        self.drop_tree(tree)?;
        Ok(DropProgress::Dropped)
    }

    /// Removes leading leaves until at most `goal` pages or one leaf remain. Returns the remaining
    /// page count.
    fn shorten(&mut self, tree: &str, state: &TreeState, goal: u64) -> Result<u64, BatchError> {
        let mut left = state.pages;
        let mut gone = None;
        while left > goal {
            let state = self.tree(tree)?.state;
            let Some(end) = btree::key_after_leaf(&self.pages, &state, &[])? else {
                break;
            };
            self.keep_values(tree, Bound::Unbounded, Bound::Excluded(&end))?;
            let state = self.trees.existing(&self.pages, tree, None)?;
            btree::remove_range(
                &mut self.pages,
                state,
                Bound::Unbounded,
                Bound::Excluded(&end),
            )?;
            left = state.pages;
            gone = Some(end);
        }
        if let Some(end) = &gone {
            self.log_deleted_range(tree, Bound::Unbounded, Bound::Excluded(end))?;
        }
        Ok(left)
    }

    /// Like [`Self::shorten`], but key by key, because one key may own any number of pages. A tree
    /// of values that exceeds the budget loses only its leading leaves.
    fn shorten_multi(
        &mut self,
        tree: &str,
        state: &TreeState,
        goal: u64,
    ) -> Result<u64, BatchError> {
        let mut left = state.pages;
        let mut gone = None;
        let mut part = None;
        while left > goal {
            let state = self.tree(tree)?.state;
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
                    let state = self.trees.existing(&self.pages, tree, None)?;
                    btree::remove(&mut self.pages, state, &key)?;
                    gone = Some(key);
                    part = None;
                }
            }
            left = self.tree(tree)?.state.pages;
        }
        if let Some(key) = &gone {
            self.log_deleted_range(tree, Bound::Unbounded, Bound::Included(key))?;
        }
        if let Some((key, end)) = &part {
            self.log_removed_values(tree, key, Bound::Unbounded, Bound::Excluded(end))?;
        }
        Ok(left)
    }

    /// Adds an operation to the record's list, and marks the transaction as changed.
    fn log(
        &mut self,
        kind: OperationKind,
        tree: &str,
        key: &[u8],
        value: PendingValue,
    ) -> Result<(), BatchError> {
        let named = self.names.index_of(tree).ok_or(BatchError::TooManyTrees)?;
        let open = self.open.as_mut().expect("operations run in a transaction");
        open.changed = true;
        let inline = if let PendingValue::Inline(bytes) = &value {
            bytes.len()
        } else {
            0
        };
        self.operation_bytes += 24 + tree.len() + key.len() + inline + in_tree_of_trees(kind);
        let txn = u32::try_from(self.txns()).expect("a batch is bounded in bytes");
        self.operations.push(Pending {
            txn,
            kind,
            tree: named,
            key: SmallVec::from(key),
            value,
        });
        Ok(())
    }

    fn log_deleted_range(
        &mut self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<(), BatchError> {
        let (first, bounds) = encode_range(start, end);
        self.log(
            OperationKind::DeleteRange,
            tree,
            &first,
            PendingValue::Inline(bounds),
        )
    }

    /// Call before changing a key. If this batch wrote its current value, copies the value into
    /// that operation.
    fn keep_value(&mut self, tree: &str, key: &[u8]) -> Result<(), BatchError> {
        let Some(tree) = self.names.find(tree) else {
            return Ok(());
        };
        let Some(place) = self.puts.take(&self.operations, tree, key) else {
            return Ok(());
        };
        self.kept.push(place);
        self.materialise(place)
    }

    /// Like [`Self::keep_value`], for a range of keys.
    fn keep_values(
        &mut self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<(), BatchError> {
        let Some(tree) = self.names.find(tree) else {
            return Ok(());
        };
        let places = self.puts.take_range(&self.operations, tree, start, end);
        // Record them all first, so that a rollback restores them even if a copy fails.
        self.kept.extend(&places);
        for place in places {
            self.materialise(place)?;
        }
        Ok(())
    }

    fn materialise(&mut self, place: usize) -> Result<(), BatchError> {
        let pending = &self.operations[place];
        assert!(
            matches!(pending.value, PendingValue::InTree(_)),
            "the value was already saved"
        );
        let tree = self.names.get(pending.tree);
        let entry = self
            .get(tree, &pending.key)?
            .expect("an unsaved value is still in the tree");
        let bytes = entry.value.to_vec()?;
        self.operation_bytes += bytes.len();
        self.operations[place].value = PendingValue::Inline(bytes);
        Ok(())
    }
}

/// A bound may be empty, but not longer than a key.
fn check_bounds(start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<(), BatchError> {
    for bound in [start, end] {
        if let Bound::Included(key) | Bound::Excluded(key) = bound
            && key.len() > MAX_KEY_BYTES
        {
            return Err(BatchError::KeyLength(key.len()));
        }
    }
    Ok(())
}

fn check_key(key: &[u8]) -> Result<(), BatchError> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(BatchError::KeyLength(key.len()));
    }
    Ok(())
}

/// The record bytes that an operation may add through the tree of trees. Adding or removing a name
/// changes one leaf and at most one sibling.
fn in_tree_of_trees(kind: OperationKind) -> usize {
    match kind {
        OperationKind::Put
        | OperationKind::Delete
        | OperationKind::DeleteRange
        | OperationKind::AddValue
        | OperationKind::RemoveValue
        | OperationKind::RemoveValues => 0,
        OperationKind::CreateTree | OperationKind::CreateMultiTree | OperationKind::DropTree => {
            2 * PAGE_BYTES
        }
        OperationKind::RenameTree => 4 * PAGE_BYTES,
    }
}

/// Encodes a range as the key and the value of an operation. The key is the start. The value is a
/// flag byte followed by the end. Flags: 1 = start excluded, 2 = end excluded, 4 = end included;
/// without 2 and 4 the end is unbounded.
fn encode_range(start: Bound<&[u8]>, end: Bound<&[u8]>) -> (Vec<u8>, Vec<u8>) {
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

fn check_value(value: &[u8]) -> Result<(), BatchError> {
    multi::check_value(value).map_err(|_| BatchError::SortedValueLength(value.len()))
}

/// The result of [`Batch::drop_tree_part`]. The enum is exhaustive, because no other outcome is
/// possible.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropProgress {
    /// There is no such tree.
    NoSuchTree,
    /// Entries remain. Call again in another transaction.
    More,
    /// The tree was dropped.
    Dropped,
}
