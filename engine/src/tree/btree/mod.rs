//! B+trees over pages. A tree accesses pages only through [`PageSource`] and [`PageStore`], so they
//! may come from the mapped data file, from versions in memory, or from a test's `HashMap`.
//!
//! Every successful operation preserves these invariants. After an error, the caller rolls the
//! whole change back.
//! - All leaves have the same depth, and exactly one reference points to each page.
//! - Keys ascend strictly within a page, and lie within the bounds set by its ancestors.
//! - No page is empty, and a root branch has at least two children. An empty tree has no pages.
//! - In a multi-value tree, each key has at least one value, and its values ascend strictly.
//! - Pages have no sibling links, so a change stays on the path to a leaf.
//!
//! The fill factor is a goal, not an invariant: pages are at least a quarter full, and a removal
//! does not leave three adjacent leaves that would fit into two. The exceptions are the right edge
//! of the tree, and branches whose long keys leave no space for a new separator.
//!
//! Unused bytes of a page keep their old content. Reading a damaged page returns
//! [`StorageError::Corrupted`] and never panics.
//!
//! | file | role |
//! | --- | --- |
//! | `state` | the root, height and counts of a tree |
//! | `key_order` | comparing keys |
//! | `node` | the page layout; reading and changing one page |
//! | `search` | descent, `get`, `locate` |
//! | `get_many` | lookups of many keys, whose cache misses overlap |
//! | `known_place` | reading and overwriting an entry where it was last seen |
//! | `insert` | insertion, ordered appends, page splits |
//! | `room` | where a new cell fits into a leaf |
//! | `remove` | removal of an entry, a range or a whole tree |
//! | `rebalance` | merging siblings, and moving cells between them |
//! | `holding` | the pages and values that an entry owns |
//! | `overflow`, `value` | the pages of a long value; reading values |
//! | `tail` | the last bytes of a value |
//! | `cursor`, `range` | traversal of a tree; iterating over, counting and dividing a range |
//! | `scan` | a traversal that starts many reads together |
//! | [`multi`] | trees with many values per key |
//! | `settle` | moving pages towards the start of the file |
//! | `check` | verification of the invariants |
//!
//! Paths through this module are for tools and tests, and are not [stable](crate#what-is-stable).

mod check;
mod cursor;
mod get_many;
mod holding;
mod insert;
mod key_order;
mod known_place;
pub mod multi;
pub(crate) mod node;
pub(crate) mod overflow;
mod range;
mod rebalance;
mod remove;
mod room;
mod scan;
mod search;
mod settle;
mod state;
mod tail;
mod value;

#[cfg(test)]
mod churn_test;
#[cfg(test)]
mod cursor_test;
#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod edge_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod node_test;
#[cfg(test)]
mod range_test;
#[cfg(test)]
pub(crate) mod rig_test;
#[cfg(test)]
mod shape_test;

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

pub(crate) use check::{TreeVisitor, check_tree};
pub(crate) use cursor::CursorState;
pub use cursor::{Cursor, KeyValue};
pub(crate) use get_many::place_many;
pub(crate) use insert::split_last_leaf_early;
pub use insert::{Appended, Edge, Put, append, insert, insert_with_last_leaf, reserve};
pub(crate) use known_place::{get_at, overwrite_at};
pub use range::{Entries, Range, RangePart, count_range, first_part, prefix_end};
pub(crate) use remove::is_empty_range;
pub use remove::{destroy, remove, remove_range};
pub use scan::Scan;
pub(crate) use search::locate_in_cell;
pub use search::{Step, ValueLocation, get, locate, locate_at};
#[doc(hidden)]
#[deprecated(note = "use `SettlePosition`")]
pub use settle::SettlePosition as SettlePlace;
pub use settle::{SettleLimits, SettlePosition, Settled, key_after_leaf, settle_leaf};
pub use state::{TreeKind, TreeState};
pub use tail::{TAIL_BYTES, Tail, WantedTail};
pub use value::{Chunks, Entry, Value, ValueChunk};
#[doc(hidden)]
#[deprecated(note = "use `insert_with_last_leaf` and `key_after_leaf`")]
pub use {insert_with_last_leaf as insert_minding, key_after_leaf as key_behind_leaf};

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;

use crate::tree::page::{PAGE_BYTES, Page};
use node::{Node, PageDefect};

/// The longest key, in bytes.
pub const MAX_KEY_BYTES: usize = 2048;
/// The longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 8 << 20;

/// The maximum height of a tree. A file has at most 2^32 pages, and each level at least doubles the
/// page count, except with very long keys.
pub const MAX_HEIGHT: usize = 32;

/// Why a key or a value is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The key is empty.
    #[error("the key is empty; a key has 1 to {MAX_KEY_BYTES} bytes")]
    Empty,
    /// A key longer than [`MAX_KEY_BYTES`].
    #[error("the key has {0} bytes; a key has at most {MAX_KEY_BYTES}")]
    KeyTooLong(usize),
    /// A value longer than [`MAX_VALUE_BYTES`].
    #[error("the value has {0} bytes; a value has at most {MAX_VALUE_BYTES}")]
    ValueTooLong(usize),
}

/// Checks the lengths of a key and its value. The operations of this module panic on entries that
/// fail this check.
pub fn check_entry(key: &[u8], value_bytes: usize) -> Result<(), KeyError> {
    match key.len() {
        0 => Err(KeyError::Empty),
        bytes if bytes > MAX_KEY_BYTES => Err(KeyError::KeyTooLong(bytes)),
        _ if value_bytes > MAX_VALUE_BYTES => Err(KeyError::ValueTooLong(value_bytes)),
        _ => Ok(()),
    }
}

/// A reference that keeps a page readable.
#[derive(Clone)]
pub enum PageRef<'a> {
    /// In the map of the data file.
    Mapped(&'a Page),
    /// A version in memory.
    Version(Arc<Page>),
}

impl Deref for PageRef<'_> {
    type Target = Page;

    #[inline]
    fn deref(&self) -> &Page {
        match self {
            Self::Mapped(page) => page,
            Self::Version(page) => page,
        }
    }
}

/// Why a page could not be read.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// An I/O error, or damaged data.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The reader was expired to free memory: open a new one.
    #[error(
        "this reader was expired to free memory, after it held its snapshot for too long; open a \
         new one"
    )]
    Expired,
    /// The operation does not support trees of this kind.
    #[error("{}", describe_kind(*.0))]
    OtherKind(TreeKind),
    /// The batch has reached the limit that the text describes. The operation is left half done.
    #[error("{0}")]
    NoRoom(String),
}

fn describe_kind(kind: TreeKind) -> &'static str {
    match kind {
        TreeKind::Plain => "the tree has one value under each key; read it with `get` or a cursor",
        TreeKind::Multi => {
            "the tree has many values under a key; read its keys with `keys`, and the values of \
             one with `values`"
        }
    }
}

/// Converts a possibly unsized source to a trait object. Implemented for all sources.
pub trait AsPageSource {
    /// Returns the source as a trait object.
    fn as_page_source(&self) -> &dyn PageSource;
}

impl<S: PageSource> AsPageSource for S {
    fn as_page_source(&self) -> &dyn PageSource {
        self
    }
}

/// Read access to the pages of one state.
pub trait PageSource: AsPageSource {
    /// Returns a page. A number outside the state can only come from a damaged page, and returns
    /// [`StorageError::Corrupted`].
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError>;

    /// Returns the page if that needs no I/O, verification or waiting. Only for prefetching: `None`
    /// does not mean that there is no page.
    fn cached_page(&self, number: PageNumber) -> Option<&Page> {
        #[expect(deprecated, reason = "a source may implement only the old name")]
        self.page_at_hand(number)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `cached_page`")]
    fn page_at_hand(&self, _number: PageNumber) -> Option<&Page> {
        None
    }

    /// Starts to load what a search in a page needs first into the CPU cache. It does no I/O.
    fn prefetch_for_search(&self, _number: PageNumber) {}

    /// Like [`Self::prefetch_for_search`], for several pages.
    fn prefetch_for_searches(&self, numbers: &[PageNumber]) {
        for number in numbers {
            self.prefetch_for_search(*number);
        }
    }

    /// Like [`Self::page`], for a page that is not worth a place in the page cache.
    fn page_once(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.page(number)
    }

    /// Lets the disk begin to read a page that the caller will need soon, unless it is in memory or
    /// this thread must not wait for the disk.
    fn read_ahead(&self, _number: PageNumber) {}

    /// Copies the tails of pages that no checkpoint has written yet, so that their misses of the CPU
    /// cache overlap. It may leave out any, and does no I/O.
    fn copy_tails(&self, _tails: &mut [WantedTail]) {}

    /// What [`Self::cache_tail`] got for the current content of a page, if it is still cached.
    fn cached_tail(&self, _number: PageNumber, _end: usize) -> Option<Tail> {
        None
    }

    /// Offers the tail of a value that ends at the offset `end` of a page with this checksum.
    fn cache_tail(&self, _number: PageNumber, _checksum: u64, _end: usize, _tail: &Tail) {}

    /// The file name to report in errors.
    fn file(&self) -> &Path {
        Path::new("data")
    }
}

/// Where to split pages, except at the right edge of a tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitPolicy {
    /// The percentage of the bytes that stays in the left page.
    pub percent: u8,
}

impl Default for SplitPolicy {
    fn default() -> Self {
        Self { percent: 50 }
    }
}

/// Write access to pages. Rollback is the job of the store, not of the tree.
pub trait PageStore: PageSource {
    /// Returns a page for writing. The first call for a page in a batch makes a private copy.
    fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError>;
    /// Returns some bytes of a page for writing. The store need not save or compare the others.
    fn part_mut(
        &mut self,
        number: PageNumber,
        part: std::ops::Range<usize>,
    ) -> Result<&mut [u8], ReadError> {
        Ok(&mut self.page_mut(number)?.bytes_mut()[part])
    }
    /// Like [`Self::part_mut`], for two parts that do not overlap.
    fn parts_mut(
        &mut self,
        number: PageNumber,
        parts: [std::ops::Range<usize>; 2],
    ) -> Result<[&mut [u8]; 2], ReadError> {
        let parts = self.page_mut(number)?.bytes_mut().get_disjoint_mut(parts);
        Ok(parts.expect("the parts are disjoint"))
    }
    /// Announces a write to a page, so that the store can fetch it once, before the caller reads
    /// it.
    fn prepare_write(&mut self, _number: PageNumber) -> Result<(), ReadError> {
        Ok(())
    }
    /// Returns a page that the caller rewrites completely. It is zeroed after the checksum; the old
    /// content is not copied.
    fn overwrite(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
        let page = self.page_mut(number)?;
        page.bytes_mut()[8..].fill(0);
        Ok(page)
    }
    /// Allocates `count` consecutive zeroed pages and returns the first.
    fn allocate(&mut self, count: u32) -> Result<PageNumber, ReadError>;
    /// Frees a run of pages.
    fn free(&mut self, first: PageNumber, count: u32) -> Result<(), ReadError>;

    /// Where to split pages.
    fn split_policy(&self) -> SplitPolicy {
        SplitPolicy::default()
    }

    /// Counts executed changes, one call per operation. The count stays 0 on followers.
    fn note_mutation(&mut self) {}
}

/// Converts damage to an error that names the file and the page.
#[cold]
fn damaged<S: PageSource + ?Sized>(
    source: &S,
    number: PageNumber,
    damage: PageDefect,
) -> ReadError {
    let offset = u64::from(number.0) * PAGE_BYTES as u64;
    let what = format!("page {number}: {}", damage.0);
    StorageError::corrupted(source.file(), offset, what).into()
}

/// Calls `read` on a page at the given level, and reports any damage with the page's number.
#[inline(always)]
fn read_node<S: PageSource + ?Sized, T>(
    source: &S,
    number: PageNumber,
    level: u8,
    read: impl FnOnce(Node<'_>) -> Result<T, PageDefect>,
) -> Result<T, ReadError> {
    let page = source.page(number)?;
    Node::at_level(&page, level)
        .and_then(read)
        .map_err(|damage| damaged(source, number, damage))
}

/// Calls `apply` on a writable page, and reports any damage with the page's number.
fn change<S: PageStore + ?Sized, T>(
    store: &mut S,
    number: PageNumber,
    apply: impl FnOnce(&mut Page) -> Result<T, PageDefect>,
) -> Result<T, ReadError> {
    apply(store.page_mut(number)?).map_err(|damage| damaged(store, number, damage))
}

/// Decreases one of a tree's counts. Counts come from disk, so an underflow is reported as damage
/// of page `number`.
fn subtract<S: PageStore + ?Sized>(
    store: &S,
    number: PageNumber,
    count: &mut u64,
    by: u64,
) -> Result<(), ReadError> {
    *count = count
        .checked_sub(by)
        .ok_or_else(|| damaged(store, number, PageDefect("the tree's counts are too low")))?;
    Ok(())
}
