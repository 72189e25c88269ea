//! Reading a snapshot.

use std::ops::Bound;

use calamus_disk::ids::{PageNumber, TxnId};

use super::batch::Batch;
use super::error::BatchError;
use super::pages::BatchPages;
use super::trees::{self, TreeInfo};
use crate::store::View;
use crate::store::current::ReadersStore;
use crate::store::versions::Registration;
use crate::tree::btree::multi::{self, Keys, ValuesCursor};
use crate::tree::btree::{self, Cursor, Entry, PageRef, PageSource, Range, ReadError, TreeState};
use crate::tree::page::Page;

/// A snapshot of the applied state. Never blocks a writer, and is never blocked by one. Threads may share it; a clone is
/// another reader of the same snapshot.
///
/// When page versions exceed their bound, the oldest reader is expired: its next access says [`ReadError::Expired`].
pub struct ReadTxn {
    // Dropped before the store, which may be the last user of its files.
    registration: Registration<View>,
    store: ReadersStore,
}

impl Clone for ReadTxn {
    #[track_caller]
    fn clone(&self) -> Self {
        Self { registration: self.registration.clone(), store: self.store.clone() }
    }
}

impl ReadTxn {
    #[track_caller]
    pub(crate) fn open(store: ReadersStore) -> Self {
        Self { registration: store.readers.open(), store }
    }

    /// The newest transaction that the snapshot shows.
    #[must_use]
    pub fn txn_id(&self) -> TxnId {
        self.registration.txn_id()
    }

    /// Whether this reader was expired: every access says so. Whoever holds one without accessing it asks now and then, and
    /// drops it.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.registration.is_expired()
    }

    /// The state that the snapshot shows.
    #[doc(hidden)]
    #[must_use]
    pub fn view(&self) -> &View {
        self.registration.state()
    }

    /// The state of a tree.
    #[doc(hidden)]
    pub fn tree(&self, name: &str) -> Result<Option<TreeState>, ReadError> {
        trees::find(self, &self.view().superblock.trees, name)
    }

    /// A tree, found once for many reads; `None` if there is none of this name.
    pub fn open_tree(&self, name: &str) -> Result<Option<TreeView<'_>>, ReadError> {
        Ok(self.tree(name)?.map(|state| TreeView { snapshot: self, state }))
    }

    /// What there is to know of a tree without reading it; `None` if there is none of this name.
    pub fn tree_info(&self, name: &str) -> Result<Option<TreeInfo>, ReadError> {
        Ok(self.tree(name)?.map(|state| TreeInfo::new(name.to_owned(), &state)))
    }

    /// What there is to know of all trees, by name.
    pub fn list_trees(&self) -> Result<Vec<TreeInfo>, ReadError> {
        Ok(self.trees()?.into_iter().map(|(name, state)| TreeInfo::new(name, &state)).collect())
    }

    /// The states of all trees, by name.
    #[doc(hidden)]
    pub fn trees(&self) -> Result<Vec<(String, TreeState)>, ReadError> {
        trees::list(self, &self.view().superblock.trees)
    }

    /// The entry of a key; `None` also if there is no such tree. Whoever reads many keys of a tree finds the tree once, by
    /// [`Self::open_tree`].
    pub fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        match self.tree(tree)? {
            Some(state) => btree::get(self, &state, key),
            None => Ok(None),
        }
    }

    /// A cursor over a tree; `None` if there is none of this name.
    pub fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, Self>>, ReadError> {
        Ok(self.tree(tree)?.map(|state| Cursor::new(self, state)))
    }

    /// The entries of a tree between two bounds; `None` if there is no tree of this name.
    pub fn range(
        &self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<Option<Range<'_, Self>>, ReadError> {
        Ok(self.tree(tree)?.map(|state| Range::new(self, state, start, end)))
    }

    /// The entries of a tree whose keys begin with `prefix`; `None` if there is no tree of this name.
    pub fn prefix(&self, tree: &str, prefix: &[u8]) -> Result<Option<Range<'_, Self>>, ReadError> {
        Ok(self.tree(tree)?.map(|state| Range::with_prefix(self, state, prefix)))
    }

    /// Reads the first part of a range for a batch that will delete it: its leaves, and with `values` what must be known of the
    /// pages of long values. Returns how many pages the part has, and where the next one begins.
    #[doc(hidden)]
    pub fn read_part_ahead(
        &self,
        tree: &str,
        start: &[u8],
        end: Option<&[u8]>,
        values: bool,
    ) -> Result<(u64, Option<Vec<u8>>), ReadError> {
        const PAGES: u64 = 4096;
        const KEYS: u64 = 100_000;
        let Some(state) = self.tree(tree)? else { return Ok((0, None)) };
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let part = btree::first_part(self, &state, Bound::Included(start), end, KEYS, PAGES)?;
        for (first, count) in part.runs.iter().filter(|_| values) {
            for number in first.0..first.0.saturating_add(*count) {
                self.store.checksum_at(PageNumber(number), self.txn_id())?;
            }
        }
        Ok((part.pages, part.next))
    }

    /// How many entries of a tree lie between two bounds, without a look at all of them; `None` if there is no tree of
    /// this name.
    pub fn count_range(&self, tree: &str, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<Option<u64>, ReadError> {
        self.tree(tree)?.map(|state| btree::count_range(self, &state, start, end)).transpose()
    }

    /// Whether a value stands under a key of a multi-value tree. `false` also if there is no such tree.
    pub fn contains(&self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, ReadError> {
        self.open_tree(tree)?.map_or(Ok(false), |tree| tree.contains(key, value))
    }

    /// How many values stand under a key of a multi-value tree, without a look at them. 0 also if there is no such tree.
    pub fn count_values(&self, tree: &str, key: &[u8]) -> Result<u64, ReadError> {
        self.open_tree(tree)?.map_or(Ok(0), |tree| tree.count_values(key))
    }

    /// The values of a key of a multi-value tree, to be walked over in both directions; none also if there is no such tree.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// # database.write(|txn| {
    /// #     txn.create_multi_tree("seen at")?;
    /// #     ["brook", "lake", "reeds"].iter().try_for_each(|place| txn.add("seen at", b"heron", place.as_bytes()).map(drop))
    /// # })?;
    /// let snapshot = database.read();
    /// let mut places = snapshot.values("seen at", b"heron")?;
    /// let mut there = places.seek(b"l")?;
    /// while there {
    ///     println!("{}", String::from_utf8_lossy(places.value()));
    ///     there = places.next()?;
    /// }
    /// assert!(places.previous()?);
    /// assert_eq!(places.value(), b"reeds");
    /// # Ok(())
    /// # }
    /// ```
    pub fn values(&self, tree: &str, key: &[u8]) -> Result<ValuesCursor<'_, Self>, ReadError> {
        self.open_tree(tree)?.map_or_else(|| Ok(ValuesCursor::nothing()), |tree| tree.values(key))
    }

    /// The keys of a tree of either kind; `None` if there is no tree of this name.
    pub fn keys(&self, tree: &str) -> Result<Option<Keys<'_, Self>>, ReadError> {
        Ok(self.open_tree(tree)?.map(|tree| tree.keys()))
    }
}

impl PageSource for ReadTxn {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let page = self.store.page_at(number, self.txn_id());
        // Asked after the look-up: versions go only after the reader was marked, so a look-up that missed one for
        // that reason sees the mark.
        if self.registration.is_expired() {
            return Err(ReadError::Expired);
        }
        page
    }

    fn page_at_hand(&self, number: PageNumber) -> Option<&Page> {
        self.store.page_at_hand(number)
    }
}

/// A tree of a snapshot: finding it by its name is done, and reads cost what they cost in the tree alone.
#[derive(Clone, Copy)]
pub struct TreeView<'a> {
    pub(super) snapshot: &'a ReadTxn,
    pub(super) state: TreeState,
}

impl<'a> TreeView<'a> {
    /// The tree's state: how many entries and pages it has.
    #[doc(hidden)]
    #[must_use]
    pub fn state(&self) -> &TreeState {
        &self.state
    }

    /// The entry of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry<'a>>, ReadError> {
        btree::get(self.snapshot, &self.state, key)
    }

    /// A cursor over the tree.
    #[must_use]
    pub fn cursor(&self) -> Cursor<'a, ReadTxn> {
        Cursor::new(self.snapshot, self.state)
    }

    /// The entries between two bounds.
    #[must_use]
    pub fn range(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Range<'a, ReadTxn> {
        Range::new(self.snapshot, self.state, start, end)
    }

    /// The entries whose keys begin with `prefix`.
    #[must_use]
    pub fn prefix(&self, prefix: &[u8]) -> Range<'a, ReadTxn> {
        Range::with_prefix(self.snapshot, self.state, prefix)
    }

    /// How many entries lie between two bounds, without a look at all of them.
    pub fn count_range(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<u64, ReadError> {
        btree::count_range(self.snapshot, &self.state, start, end)
    }

    /// Whether a value stands under a key of this multi-value tree.
    pub fn contains(&self, key: &[u8], value: &[u8]) -> Result<bool, ReadError> {
        multi::contains(self.snapshot, &self.state, key, value)
    }

    /// How many values stand under a key of this multi-value tree, without a look at them.
    pub fn count_values(&self, key: &[u8]) -> Result<u64, ReadError> {
        multi::count_values(self.snapshot, &self.state, key)
    }
    /// The values of a key of this multi-value tree, to be walked over in both directions.
    pub fn values(&self, key: &[u8]) -> Result<ValuesCursor<'a, ReadTxn>, ReadError> {
        ValuesCursor::new(self.snapshot, &self.state, key)
    }

    /// The keys of this tree, of whatever kind it is.
    #[must_use]
    pub fn keys(&self) -> Keys<'a, ReadTxn> {
        Keys::new(self.snapshot, self.state)
    }
}

/// Threads share a snapshot, and take it along.
const _: () = {
    const fn shared<T: Send + Sync>() {}
    shared::<ReadTxn>();
    shared::<TreeView<'static>>();
};

impl Batch {
    /// Whether there is a tree of this name.
    pub fn tree_exists(&self, tree: &str) -> Result<bool, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.is_some())
    }

    /// What there is to know of a tree as it is now; `None` if there is none of this name.
    pub fn tree_info(&self, tree: &str) -> Result<Option<TreeInfo>, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.map(|state| TreeInfo::new(tree.to_owned(), &state)))
    }

    /// All trees as they are now, by name.
    pub fn list_trees(&self) -> Result<Vec<TreeInfo>, BatchError> {
        let trees = self.trees.list(&self.pages)?;
        Ok(trees.into_iter().map(|(name, state)| TreeInfo::new(name, &state)).collect())
    }

    /// The entry of a key, as the transactions so far left it. `None` also if there is no such tree.
    pub fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, BatchError> {
        match self.trees.look(&self.pages, tree)? {
            Some(state) => Ok(btree::get(&self.pages, &state, key)?),
            None => Ok(None),
        }
    }

    /// A cursor over a tree; `None` if there is none of this name.
    pub fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, BatchPages>>, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.map(|state| Cursor::new(&self.pages, state)))
    }

    /// The entries of a tree between two bounds, as the transactions so far left them; `None` if there is no such tree.
    pub fn range(
        &self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<Option<Range<'_, BatchPages>>, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.map(|state| Range::new(&self.pages, state, start, end)))
    }

    /// The entries of a tree whose keys begin with `prefix`; `None` if there is no such tree.
    pub fn prefix(&self, tree: &str, prefix: &[u8]) -> Result<Option<Range<'_, BatchPages>>, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.map(|state| Range::with_prefix(&self.pages, state, prefix)))
    }

    /// How many entries of a tree lie between two bounds. Looks at no entry but at both ends of the range.
    pub fn count_range(&self, tree: &str, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<u64, BatchError> {
        let state = self.trees.look(&self.pages, tree)?.ok_or_else(|| BatchError::NoSuchTree(tree.to_owned()))?;
        Ok(btree::count_range(&self.pages, &state, start, end)?)
    }

    /// Whether a value stands under a key, as the transactions so far left it. `false` also if there is no such tree.
    pub fn contains(&self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, BatchError> {
        match self.trees.look(&self.pages, tree)? {
            Some(state) => Ok(multi::contains(&self.pages, &state, key, value)?),
            None => Ok(false),
        }
    }

    /// How many values stand under a key, without a look at them. 0 also if there is no such tree.
    pub fn count_values(&self, tree: &str, key: &[u8]) -> Result<u64, BatchError> {
        match self.trees.look(&self.pages, tree)? {
            Some(state) => Ok(multi::count_values(&self.pages, &state, key)?),
            None => Ok(0),
        }
    }

    /// The values of a key, as the transactions so far left them; none also if there is no such tree.
    pub fn values(&self, tree: &str, key: &[u8]) -> Result<ValuesCursor<'_, BatchPages>, BatchError> {
        match self.trees.look(&self.pages, tree)? {
            Some(state) => Ok(ValuesCursor::new(&self.pages, &state, key)?),
            None => Ok(ValuesCursor::nothing()),
        }
    }

    /// The keys of a tree of either kind; `None` if there is no tree of this name.
    pub fn keys(&self, tree: &str) -> Result<Option<Keys<'_, BatchPages>>, BatchError> {
        Ok(self.trees.look(&self.pages, tree)?.map(|state| Keys::new(&self.pages, state)))
    }
}
