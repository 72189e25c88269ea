//! Transactions: batches that write, snapshots that read, and the records that batches become.
//!
//! What is not at the crate's root is for tools and tests, and not covered by [what is promised](crate#what-is-stable).

mod batch;
mod error;
mod in_place;
mod operations;
mod pages;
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
mod savepoint_test;
#[cfg(test)]
mod values_test;
#[cfg(test)]
mod write_cursor_test;

#[doc(hidden)]
pub use crate::store::{ops, record};
#[allow(unused_imports)]
pub(crate) use crate::tree::alloc::Compaction;
pub use batch::{Batch, PAGES_PER_RECORD, Savepoint};
pub use error::BatchError;
pub use in_place::{Reserved, WriteCursor};
pub use pages::{BatchPages, MAX_FREED_PAGES};
pub use read::{ReadTxn, TreeView};
pub use seal::Staged;
pub(crate) use trees::list as list_trees;
pub use trees::{MAX_NAME_BYTES, MAX_NAMES, TreeInfo};
pub use write::DropProgress;
