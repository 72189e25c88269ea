//! Transactions: a [`Batch`] writes, a [`ReadTxn`] reads a snapshot, and a [`Tree`] is one tree of
//! either.
//!
//! | file | role |
//! | --- | --- |
//! | `batch` | the state of a batch; begin, commit, rollback, savepoints |
//! | `write`, `in_place` | the operations that change trees; write cursors and reserved values |
//! | `pages`, `dirty` | the changed pages and their undo log; one such page, as a copy or a patch |
//! | `trees` | the tree of trees, and the trees that a batch has opened |
//! | `prefetched` | where the keys of the next transactions are |
//! | `operations` | the operations that the record will list |
//! | `seal` | turning a batch into a record and staged page versions |
//! | `format` | the format version, which shuts older programs out |
//! | `indexed` | keeps programs that maintain no indexes away from indexed trees |
//! | `diff` | finding the bytes of a page that changed |
//! | `read` | snapshots, and all read operations |

mod batch;
mod diff;
mod dirty;
mod error;
#[doc(hidden)]
pub mod format;
mod in_place;
mod indexed;
mod operations;
mod pages;
mod prefetched;
mod read;
mod seal;
mod trees;
mod write;

#[cfg(test)]
mod batch_test;
#[cfg(test)]
mod multi_test;
#[cfg(test)]
mod part_test;
#[cfg(test)]
mod patch_test;
#[cfg(test)]
mod prefetched_test;
#[cfg(test)]
mod savepoint_test;
#[cfg(test)]
mod sorted_test;
#[cfg(test)]
mod values_test;
#[cfg(test)]
mod write_cursor_test;

#[doc(hidden)]
pub use crate::store::{ops, record};
pub use batch::{Batch, PAGES_PER_RECORD, Savepoint};
pub use error::BatchError;
pub use format::INDEXED_TREES;
pub use in_place::{Reserved, WriteCursor};
pub(crate) use indexed::{has_indexed_format, is_derived};
pub use pages::{BatchPages, MAX_FREED_PAGES};
pub(crate) use read::byte_bounds;
pub use read::{ReadTxn, Snapshot, Tree, TreeView};
pub use seal::Staged;
pub use trees::TreeInfo;
pub(crate) use trees::list as list_trees;
pub use write::DropProgress;

/// The longest name of a tree, in bytes.
pub const MAX_NAME_BYTES: usize = 255;

/// The maximum number of tree names in a record. An operation refers to its tree by a 16-bit index,
/// and the highest index means no tree.
pub const MAX_NAMES: usize = u16::MAX as usize;
