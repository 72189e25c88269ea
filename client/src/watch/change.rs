//! The transactions and changes that a watch delivers.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::{KeyBounds, WatchChange};

use crate::KeyRange;

/// A committed transaction that matches a watch.
///
/// Its keys and values share a buffer with the others of its batch. Copy those that you keep for long.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WatchedTxn {
    /// The transaction's id.
    pub txn_id: u64,
    /// When its batch was created, in microseconds since 1970. Decreases only if a clock is set back by more than 2 s.
    pub wall_time_micros: u64,
    #[doc(hidden)]
    pub changes: Vec<(String, WatchChange)>,
}

/// One change to a tree.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Change {
    /// A value was written. With [`crate::Watch::keys_only`], `value` is empty.
    Put { key: Bytes, value: Bytes },
    /// An existing key was deleted.
    Delete { key: Bytes },
    /// All keys of a range were deleted. There was at least one, but it may lie outside the watched range.
    DeleteRange(KeyRange),
    /// The tree was created.
    TreeCreated,
    /// The tree was dropped with all its entries.
    TreeDropped,
    /// The tree was renamed. Watchers of both names receive this change, but not the tree's entries.
    TreeRenamed { new_name: String },
    /// A change to a multi-value tree, which only the embedded engine writes, or a kind of change from a newer node.
    Other,
}

impl WatchedTxn {
    /// The matching changes in execution order, each with the name of its tree.
    pub fn changes(&self) -> impl ExactSizeIterator<Item = (&str, Change)> {
        self.changes.iter().map(|(tree, message)| (tree.as_str(), change(message.kind.clone())))
    }
}

fn change(kind: Option<Kind>) -> Change {
    match kind {
        Some(Kind::Put(put)) => Change::Put { key: put.key, value: put.value },
        Some(Kind::Delete(delete)) => Change::Delete { key: delete.key },
        Some(Kind::DeleteRange(delete)) => {
            let KeyBounds { start, start_excluded, end, end_included } = delete.range.unwrap_or_default();
            let start = if start_excluded { Excluded(start) } else { Included(start) };
            let end = end.map_or(Unbounded, if end_included { Included } else { Excluded });
            Change::DeleteRange((start, end).into())
        }
        Some(Kind::TreeCreated(_)) => Change::TreeCreated,
        Some(Kind::TreeDropped(_)) => Change::TreeDropped,
        Some(Kind::TreeRenamed(renamed)) => Change::TreeRenamed { new_name: renamed.new_name },
        Some(Kind::ValueAdded(_) | Kind::ValueRemoved(_) | Kind::ValuesRemoved(_)) | None => Change::Other,
    }
}
