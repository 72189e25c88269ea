//! The errors of operations within a transaction.

use calamus_disk::error::StorageError;

use super::{MAX_NAME_BYTES, MAX_NAMES};
use crate::space::DiskFull;
use crate::tree::btree::{MAX_KEY_BYTES, MAX_VALUE_BYTES, ReadError, TreeKind};

/// Why an operation in a transaction failed. A failed write may be half done, so the caller must
/// roll back.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// A page could not be read.
    #[error(transparent)]
    Read(ReadError),
    /// There is no tree of this name.
    #[error("there is no tree named {0:?}; create it first")]
    NoSuchTree(String),
    /// A tree of this name already exists.
    #[error("there is a tree named {0:?} already; drop it first, or choose another name")]
    TreeExists(String),
    /// The key is empty or too long.
    #[error("a key of {0} bytes: keys have 1 to {MAX_KEY_BYTES} bytes")]
    KeyLength(usize),
    /// The value is too long.
    #[error("a value of {0} bytes: values have at most {MAX_VALUE_BYTES} bytes")]
    ValueLength(usize),
    /// A value of a multi-value tree is empty or too long.
    #[error(
        "a value of {0} bytes: values in a multi-value tree are sorted like keys, and have 1 to \
         {MAX_KEY_BYTES} bytes; store longer data in a plain tree, and its key here"
    )]
    SortedValueLength(usize),
    /// The operation is for trees with one value under each key.
    #[error(
        "the tree {0:?} has many values under a key; use `add`, `remove_value` and `delete`, or a \
         tree from `create_tree`"
    )]
    ManyValues(String),
    /// The operation is for trees with many values under a key.
    #[error(
        "the tree {0:?} has one value under each key; use `put`, or a tree from `create_multi_tree`"
    )]
    OneValue(String),
    /// A tree's name is empty or too long.
    #[error("a tree name of {0} bytes: names have 1 to {MAX_NAME_BYTES} bytes")]
    NameLength(usize),
    /// The record would not fit a frame.
    #[error(
        "the changes take {bytes} bytes in the journal and at most {limit} fit one frame; split \
         the transaction"
    )]
    TooLarge {
        /// The size of the record.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The batch changes or frees too many pages. The text names the limit.
    #[error(
        "the transaction is too large: {0}; split it, and delete large ranges and trees in parts"
    )]
    TooManyPages(String),
    /// The batch uses more trees than a record can name.
    #[error("the transactions of one batch name more than {MAX_NAMES} trees; split them")]
    TooManyTrees,
    /// The savepoint is no longer valid.
    #[error(
        "there is no such savepoint: it belongs to another transaction, or an earlier savepoint \
         was restored"
    )]
    NoSuchSavepoint,
    /// A transaction of a [`Database`](crate::Database) called a method that begins or ends
    /// transactions.
    #[error(
        "`{0}` was called in a transaction that the database manages, so the transaction was \
         rolled back. Return `Ok` from the closure, or call `WriteTxn::commit`, to commit; return \
         an error to roll back; `savepoint` and `rollback_to` undo a part"
    )]
    EndedWithin(&'static str),
    /// The disk is short of space.
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    /// Memory for page versions ran out, and checkpoints did not free it in time.
    #[error(
        "no memory for further writes: page versions take {bytes} bytes and the disk does not \
         keep up; try again"
    )]
    NoMemory {
        /// The memory that page versions use.
        bytes: usize,
    },
    /// Memory for page versions ran out because a reader was never dropped.
    #[error(
        "no memory for further writes: a read transaction opened at {place} {age_seconds} seconds \
         ago is still held; drop it"
    )]
    ForgottenReader {
        /// Where it was opened.
        place: String,
        /// How long ago, in seconds.
        age_seconds: u64,
    },
    /// A transaction of a [`Database`](crate::Database) changed a tree that has an index, or is part
    /// of one. Its commit fails with this error.
    #[error(
        "the tree {0:?} has an index or is part of one, and an embedded database cannot keep \
         indexes, so the transaction was rolled back; write through a node, or drop the index there"
    )]
    Indexed(String),
}

impl BatchError {
    /// Whether the batch reached a size limit. The transaction may succeed in a batch of its own.
    #[must_use]
    pub fn is_of_size(&self) -> bool {
        matches!(
            self,
            Self::TooLarge { .. } | Self::TooManyPages(_) | Self::TooManyTrees
        )
    }

    /// The error for an operation that does not support trees of this `kind`.
    pub(super) fn other_kind(kind: TreeKind, tree: &str) -> Self {
        match kind {
            TreeKind::Plain => Self::OneValue(tree.to_owned()),
            TreeKind::Multi => Self::ManyValues(tree.to_owned()),
        }
    }
}

impl From<ReadError> for BatchError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoRoom(what) => Self::TooManyPages(what),
            error => Self::Read(error),
        }
    }
}

impl From<StorageError> for BatchError {
    fn from(error: StorageError) -> Self {
        Self::Read(error.into())
    }
}
