//! Reading: snapshots, and the [`Tree`] view that snapshots and batches share.

use std::ops::{Bound, Deref, RangeBounds};

use calamus_disk::ids::{PageNumber, TxnId};

use super::batch::Batch;
use super::error::BatchError;
use super::pages::BatchPages;
use super::prefetched::Prefetched;
use super::trees::{self, TreeInfo};
use crate::misses::{from_memory, may_wait};
use crate::store::ReadersStore;
use crate::store::View;
use crate::store::versions::Registration;
use crate::tree::btree::multi::{self, Keys, ValuesCursor};
use crate::tree::btree::{
    self, Cursor, Entries, Entry, PageRef, PageSource, Range, ReadError, Tail, TreeKind, TreeState,
    WantedTail,
};
use crate::tree::page::Page;

/// One tree of a snapshot or a transaction. The name is looked up once, when the view is created.
pub struct Tree<'a, S: PageSource = ReadTxn> {
    source: &'a S,
    pub(super) state: TreeState,
}

impl<S: PageSource> Copy for Tree<'_, S> {}

impl<S: PageSource> Clone for Tree<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<'a, S: PageSource> Tree<'a, S> {
    /// The entry of a key in a plain tree.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry<'a>>, ReadError> {
        btree::get(self.source, &self.state, key.as_ref())
    }

    /// Iterates over all entries of a plain tree.
    pub fn iter(&self) -> Result<Entries<'a, S>, ReadError> {
        self.range::<&[u8]>(..)
    }

    /// Iterates over a key range of a plain tree. The range is empty if its bounds are reversed.
    ///
    /// Bounds are strings, slices or owned bytes: `"a".."n"`, `&key[..]..`,
    /// `..=7_u64.to_be_bytes()`.
    pub fn range<K: AsRef<[u8]>>(
        &self,
        range: impl RangeBounds<K>,
    ) -> Result<Entries<'a, S>, ReadError> {
        self.state.kind.require(TreeKind::Plain)?;
        let (start, end) = byte_bounds(&range);
        Ok(Entries::new(self.source, self.state, start, end))
    }

    /// Iterates over the entries of a plain tree whose keys start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Entries<'a, S>, ReadError> {
        let start = Bound::Included(prefix.as_ref().to_vec());
        let end = btree::prefix_end(prefix.as_ref());
        self.range((start, end))
    }

    /// Counts the keys in a range. Only the entries at the two ends are read.
    pub fn count_range<K: AsRef<[u8]>>(
        &self,
        range: impl RangeBounds<K>,
    ) -> Result<u64, ReadError> {
        let (start, end) = byte_bounds(&range);
        btree::count_range(self.source, &self.state, start, end)
    }

    /// A cursor over a plain tree. Unlike an iterator, it can seek and change direction.
    #[must_use]
    pub fn cursor(&self) -> Cursor<'a, S> {
        Cursor::new(self.source, self.state)
    }

    /// A cursor over the keys of a tree of either kind.
    #[must_use]
    pub fn keys(&self) -> Keys<'a, S> {
        Keys::new(self.source, self.state)
    }

    /// A cursor over the values of a key in a multi-value tree.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let database = calamus_engine::Database::open(directory.path())?;
    /// # database.transact(|txn| {
    /// #     txn.create_multi_tree("seen at")?;
    /// #     ["brook", "lake", "reeds"]
    /// #         .iter()
    /// #         .try_for_each(|place| txn.add("seen at", "heron", place).map(drop))
    /// # })?;
    /// let snapshot = database.snapshot();
    /// let mut places = snapshot.tree("seen at")?.values("heron")?;
    /// let mut found = places.seek(b"l")?;
    /// while found {
    ///     println!("{}", String::from_utf8_lossy(places.value()));
    ///     found = places.next()?;
    /// }
    /// assert!(places.previous()?);
    /// assert_eq!(places.value(), b"reeds");
    /// # Ok(())
    /// # }
    /// ```
    pub fn values(&self, key: impl AsRef<[u8]>) -> Result<ValuesCursor<'a, S>, ReadError> {
        ValuesCursor::new(self.source, &self.state, key.as_ref())
    }

    /// Whether a key of a multi-value tree has this value.
    pub fn contains(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<bool, ReadError> {
        multi::contains(self.source, &self.state, key.as_ref(), value.as_ref())
    }

    /// Counts the values of a key in a multi-value tree, without reading them.
    pub fn count_values(&self, key: impl AsRef<[u8]>) -> Result<u64, ReadError> {
        multi::count_values(self.source, &self.state, key.as_ref())
    }
}

pub(crate) fn byte_bounds<'k, K: AsRef<[u8]> + 'k>(
    range: &'k impl RangeBounds<K>,
) -> (Bound<&'k [u8]>, Bound<&'k [u8]>) {
    (
        range.start_bound().map(K::as_ref),
        range.end_bound().map(K::as_ref),
    )
}

/// A consistent, read-only view of the database: a [`ReadTxn`] that hands out [`Tree`]s.
#[derive(Clone)]
pub struct Snapshot(ReadTxn);

impl Snapshot {
    /// Opens a tree for reading.
    ///
    /// # Errors
    /// [`BatchError::NoSuchTree`], or [`BatchError::Read`].
    pub fn tree(&self, name: &str) -> Result<Tree<'_>, BatchError> {
        self.0
            .find_tree(name)?
            .ok_or_else(|| BatchError::NoSuchTree(name.to_owned()))
    }
}

impl From<ReadTxn> for Snapshot {
    fn from(reader: ReadTxn) -> Self {
        Self(reader)
    }
}

impl Deref for Snapshot {
    type Target = ReadTxn;

    fn deref(&self) -> &ReadTxn {
        &self.0
    }
}

/// A reader of the applied state. It never blocks a writer, and no writer blocks it. Threads may
/// share it, and a clone reads the same snapshot.
///
/// When page versions exceed their memory limit, the oldest reader expires. Its reads then return
/// [`ReadError::Expired`].
pub struct ReadTxn {
    // Dropped before the store, which may be the last user of its files.
    registration: Registration<View>,
    store: ReadersStore,
}

impl Clone for ReadTxn {
    #[track_caller]
    fn clone(&self) -> Self {
        Self {
            registration: self.registration.clone(),
            store: self.store.clone(),
        }
    }
}

impl ReadTxn {
    #[track_caller]
    pub(crate) fn open(store: ReadersStore) -> Self {
        Self {
            registration: store.readers.open(),
            store,
        }
    }

    /// The newest transaction in the snapshot.
    #[must_use]
    pub fn txn_id(&self) -> TxnId {
        self.registration.txn_id()
    }

    /// Whether the reader has expired. The owner of an idle reader should check this periodically,
    /// and drop an expired reader.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.registration.is_expired()
    }

    /// Whether the reader holds checkpoints back while memory runs short. If it is dropped now,
    /// writers need not wait for it.
    #[must_use]
    pub fn is_in_the_way(&self) -> bool {
        self.is_expired() || self.store.is_held_back_by(self.txn_id())
    }

    /// The state of the snapshot.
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

    fn find_tree(&self, name: &str) -> Result<Option<Tree<'_>>, ReadError> {
        Ok(self.tree(name)?.map(|state| Tree {
            source: self,
            state,
        }))
    }

    /// Looks a tree up once for many reads. Returns `None` if it does not exist.
    pub fn open_tree(&self, name: &str) -> Result<Option<TreeView<'_>>, ReadError> {
        Ok(self.find_tree(name)?.map(TreeView))
    }

    /// All trees, sorted by name.
    pub fn list_trees(&self) -> Result<Vec<TreeInfo>, ReadError> {
        Ok(self
            .trees()?
            .into_iter()
            .map(|(name, state)| TreeInfo::new(name, &state))
            .collect())
    }

    /// The states of all trees, by name.
    #[doc(hidden)]
    pub fn trees(&self) -> Result<Vec<(String, TreeState)>, ReadError> {
        trees::list(self, &self.view().superblock.trees)
    }

    /// Warms the cache for a batch that will delete the first part of a range. Reads its leaves,
    /// and with `values` also the checksums of its overflow pages. Returns the page count of the
    /// part, and the start of the next part.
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
        let Some(state) = self.tree(tree)? else {
            return Ok((0, None));
        };
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let part = btree::first_part(self, &state, Bound::Included(start), end, KEYS, PAGES)?;
        if values {
            for (first, count) in &part.runs {
                for number in first.0..first.0.saturating_add(*count) {
                    self.store.checksum_at(PageNumber(number), self.txn_id())?;
                }
            }
        }
        Ok((part.pages, part.next))
    }

    /// Counts the entries between two bounds, without reading them all. Returns `None` if the tree
    /// does not exist.
    pub fn count_range(
        &self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<Option<u64>, ReadError> {
        let Some(state) = self.tree(tree)? else {
            return Ok(None);
        };
        btree::count_range(self, &state, start, end).map(Some)
    }

    /// [`Tree::get`], or `None` if the tree does not exist.
    pub fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        match self.find_tree(tree)? {
            Some(tree) => tree.get(key),
            None => Ok(None),
        }
    }

    /// Lets the disk begin to read a page of the data file.
    pub(crate) fn start_read(&self, number: PageNumber) {
        self.store.data.start_read(number);
    }
}

impl PageSource for ReadTxn {
    #[inline]
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let page = self.store.page_at(number, self.txn_id());
        // Check after the lookup. A reader is marked as expired before its versions are evicted, so
        // a lookup that missed an evicted version sees the mark.
        if self.registration.is_expired() {
            return Err(ReadError::Expired);
        }
        page
    }

    fn page_once(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        let page = self.store.page_once_at(number, self.txn_id());
        if self.registration.is_expired() {
            return Err(ReadError::Expired);
        }
        page
    }

    fn read_ahead(&self, number: PageNumber) {
        // Starting a read may itself wait, for the file system's metadata or for the disk's queue.
        if may_wait() && !self.store.keep_in_memory(number) {
            self.start_read(number);
        }
    }

    fn copy_tails(&self, tails: &mut [WantedTail]) {
        self.store.versions.copy_tails(tails, self.txn_id());
        // As in `page`, the check comes after the lookup.
        if self.registration.is_expired() {
            for wanted in tails {
                wanted.tail = None;
            }
        }
    }

    fn cached_tail(&self, number: PageNumber, end: usize) -> Option<Tail> {
        let tail = self.store.cached_tail(number, end);
        if self.registration.is_expired() {
            return None;
        }
        tail
    }

    fn cache_tail(&self, number: PageNumber, checksum: u64, end: usize, tail: &Tail) {
        if let Some(cache) = self.store.data.cache()
            && !self.store.versions.has_any(number)
        {
            cache.insert_tail(number, checksum, end, tail);
        }
    }

    fn prefetch_for_search(&self, number: PageNumber) {
        self.store.prefetch_for_search(number);
    }

    fn page_at_hand(&self, number: PageNumber) -> Option<&Page> {
        self.cached_page(number)
    }

    fn cached_page(&self, number: PageNumber) -> Option<&Page> {
        self.store.cached_page(number)
    }
}

impl Batch {
    fn find_tree(&self, name: &str) -> Result<Option<Tree<'_, BatchPages>>, ReadError> {
        Ok(self.trees.get(&self.pages, name)?.map(|state| Tree {
            source: &self.pages,
            state,
        }))
    }

    /// Opens a tree for reading. The view includes all changes of the batch so far.
    pub fn tree(&self, name: &str) -> Result<Tree<'_, BatchPages>, BatchError> {
        self.find_tree(name)?
            .ok_or_else(|| BatchError::NoSuchTree(name.to_owned()))
    }

    /// Whether there is a tree of this name.
    pub fn tree_exists(&self, tree: &str) -> Result<bool, BatchError> {
        Ok(self.trees.get(&self.pages, tree)?.is_some())
    }

    /// [`Tree::get`], or `None` if the tree does not exist.
    pub fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Entry<'_>>, BatchError> {
        let Some(tree) = self.find_tree(tree)? else {
            return Ok(None);
        };
        if let Some(place) = self.prefetched.place(&self.pages, &tree.state, key)
            && let Some(entry) = btree::get_at(&self.pages, place, key)?
        {
            return Ok(Some(entry));
        }
        Ok(tree.get(key)?)
    }

    /// Prepares gets and puts of a few dozen keys, in place of those of the last call. It changes no
    /// result, never waits for the disk, and ignores errors: the operations meet those again.
    ///
    /// # Panics
    /// If a transaction is open.
    #[doc(hidden)]
    pub fn prefetch(&mut self, tree: &str, keys: &[&[u8]]) {
        assert!(self.open.is_none(), "a transaction is open");
        let found = from_memory(|| {
            let tree = self.tree(tree).ok()?;
            Prefetched::find(&self.pages, &tree.state, keys).ok()
        });
        self.prefetched = found.flatten().unwrap_or_default();
    }

    /// All trees, sorted by name.
    pub fn list_trees(&self) -> Result<Vec<TreeInfo>, BatchError> {
        let trees = self.trees.list(&self.pages)?;
        Ok(trees
            .into_iter()
            .map(|(name, state)| TreeInfo::new(name, &state))
            .collect())
    }

    /// Counts the entries between two bounds. Only the entries at the two ends are read.
    pub fn count_range(
        &self,
        tree: &str,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<u64, BatchError> {
        let state = self.tree(tree)?.state;
        Ok(btree::count_range(&self.pages, &state, start, end)?)
    }
}

/// Defines the reads that take a tree's name. This is a macro and not a trait, so that callers need
/// no import.
macro_rules! reads_by_name {
    ($reader:ty, $source:ty, $error:ty) => {
        #[allow(
            clippy::needless_question_mark,
            reason = "it converts the error for a batch"
        )]
        impl $reader {
            /// The kind and size of a tree, or `None` if it does not exist.
            pub fn tree_info(&self, tree: &str) -> Result<Option<TreeInfo>, $error> {
                Ok(self
                    .find_tree(tree)?
                    .map(|found| TreeInfo::new(tree.to_owned(), &found.state)))
            }

            /// [`Tree::cursor`], or `None` if the tree does not exist.
            pub fn cursor(&self, tree: &str) -> Result<Option<Cursor<'_, $source>>, $error> {
                Ok(self.find_tree(tree)?.map(|tree| tree.cursor()))
            }

            /// A cursor between two bounds, or `None` if the tree does not exist.
            pub fn range(
                &self,
                tree: &str,
                start: Bound<&[u8]>,
                end: Bound<&[u8]>,
            ) -> Result<Option<Range<'_, $source>>, $error> {
                Ok(self
                    .find_tree(tree)?
                    .map(|tree| Range::new(tree.source, tree.state, start, end)))
            }

            /// A cursor over the keys that start with `prefix`, or `None` if the tree does not
            /// exist.
            pub fn prefix(
                &self,
                tree: &str,
                prefix: &[u8],
            ) -> Result<Option<Range<'_, $source>>, $error> {
                Ok(self
                    .find_tree(tree)?
                    .map(|tree| Range::with_prefix(tree.source, tree.state, prefix)))
            }

            /// [`Tree::keys`], or `None` if the tree does not exist.
            pub fn keys(&self, tree: &str) -> Result<Option<Keys<'_, $source>>, $error> {
                Ok(self.find_tree(tree)?.map(|tree| tree.keys()))
            }

            /// [`Tree::values`], or an empty cursor if the tree does not exist.
            pub fn values(
                &self,
                tree: &str,
                key: &[u8],
            ) -> Result<ValuesCursor<'_, $source>, $error> {
                match self.find_tree(tree)? {
                    Some(tree) => Ok(tree.values(key)?),
                    None => Ok(ValuesCursor::nothing()),
                }
            }

            /// [`Tree::contains`], or `false` if the tree does not exist.
            pub fn contains(&self, tree: &str, key: &[u8], value: &[u8]) -> Result<bool, $error> {
                match self.find_tree(tree)? {
                    Some(tree) => Ok(tree.contains(key, value)?),
                    None => Ok(false),
                }
            }

            /// [`Tree::count_values`], or 0 if the tree does not exist.
            pub fn count_values(&self, tree: &str, key: &[u8]) -> Result<u64, $error> {
                match self.find_tree(tree)? {
                    Some(tree) => Ok(tree.count_values(key)?),
                    None => Ok(0),
                }
            }
        }
    };
}

reads_by_name!(ReadTxn, ReadTxn, ReadError);
reads_by_name!(Batch, BatchPages, BatchError);

/// The result of [`ReadTxn::open_tree`]: a [`Tree`] that takes slices, and returns cursors instead
/// of iterators.
#[derive(Clone, Copy)]
pub struct TreeView<'a>(Tree<'a>);

impl<'a> TreeView<'a> {
    /// The root and the counts of the tree.
    #[doc(hidden)]
    #[must_use]
    pub fn state(&self) -> &TreeState {
        &self.0.state
    }

    /// See [`Tree::get`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry<'a>>, ReadError> {
        self.0.get(key)
    }

    /// See [`Tree::cursor`].
    #[must_use]
    pub fn cursor(&self) -> Cursor<'a, ReadTxn> {
        self.0.cursor()
    }

    /// A cursor between two bounds.
    #[must_use]
    pub fn range(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Range<'a, ReadTxn> {
        Range::new(self.0.source, self.0.state, start, end)
    }

    /// A cursor over the keys that start with `prefix`.
    #[must_use]
    pub fn prefix(&self, prefix: &[u8]) -> Range<'a, ReadTxn> {
        Range::with_prefix(self.0.source, self.0.state, prefix)
    }

    /// See [`Tree::count_range`].
    pub fn count_range(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Result<u64, ReadError> {
        self.0.count_range::<&[u8]>((start, end))
    }

    /// See [`Tree::keys`].
    #[must_use]
    pub fn keys(&self) -> Keys<'a, ReadTxn> {
        self.0.keys()
    }

    /// See [`Tree::values`].
    pub fn values(&self, key: &[u8]) -> Result<ValuesCursor<'a, ReadTxn>, ReadError> {
        self.0.values(key)
    }

    /// See [`Tree::contains`].
    pub fn contains(&self, key: &[u8], value: &[u8]) -> Result<bool, ReadError> {
        self.0.contains(key, value)
    }

    /// See [`Tree::count_values`].
    pub fn count_values(&self, key: &[u8]) -> Result<u64, ReadError> {
        self.0.count_values(key)
    }
}

/// Snapshots can be shared between threads, and moved to them.
const _: () = {
    const fn shared<T: Send + Sync>() {}
    shared::<ReadTxn>();
    shared::<TreeView<'static>>();
};
