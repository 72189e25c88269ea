//! The transactions and changes that a watch delivers.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::{KeyBounds, PreviousValue, WatchChange};

use crate::model::key_range::KeyRange;

/// A committed transaction that matches a watch.
///
/// Its keys and values share a buffer with the others of its batch. Copy those that you keep for
/// long.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WatchedTxn {
    /// The transaction's id.
    pub txn_id: u64,
    /// When its batch was created, in microseconds since 1970. Decreases only if a clock is set
    /// back by more than 2 s.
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
    /// All keys of a range were deleted. There was at least one, but it may lie outside the watched
    /// range.
    DeleteRange(KeyRange),
    /// The tree was created.
    TreeCreated,
    /// The tree was dropped with all its entries.
    TreeDropped,
    /// The tree was renamed. Watchers of both names receive this change, but not the tree's
    /// entries.
    TreeRenamed { new_name: String },
    /// A value was added to a key of a multi-value tree.
    ValueAdded { key: Bytes, value: Bytes },
    /// A value was removed, and with the last one its key.
    ValueRemoved { key: Bytes, value: Bytes },
    /// A range of a key's values was removed. There was at least one.
    ValuesRemoved { key: Bytes, values: KeyRange },
    /// A kind of change from a newer node.
    Other,
}

/// What a key held before a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The key had this value, which the transaction `version` wrote. With
    /// [`crate::Watch::keys_only`], `value` is empty.
    Value { value: Bytes, version: u64 },
    /// The key did not exist.
    Missing,
    /// The change is not a put or a delete in a plain tree, the tree did not
    /// [keep](crate::Op::keep_previous) previous values at that time, or the watch did not
    /// [ask](crate::Watch::with_previous) for them.
    Unknown,
}

impl WatchedTxn {
    /// The matching changes in execution order, each with the name of its tree.
    pub fn changes(&self) -> impl ExactSizeIterator<Item = (&str, Change)> {
        self.changes_with_previous()
            .map(|(tree, change, _)| (tree, change))
    }

    /// As [`Self::changes`], with what each key held before.
    pub fn changes_with_previous(&self) -> impl ExactSizeIterator<Item = (&str, Change, Previous)> {
        let count = self
            .changes
            .iter()
            .filter(|(_, message)| !matches!(message.kind, Some(Kind::Previous(_))))
            .count();
        let mut messages = self.changes.iter();
        (0..count).map(move |_| {
            let mut previous = Previous::Unknown;
            loop {
                let (tree, message) = messages.next().expect("the changes were counted");
                previous = match message.kind.clone() {
                    Some(Kind::Previous(PreviousValue { version: 0, .. })) => Previous::Missing,
                    Some(Kind::Previous(PreviousValue { version, value })) => {
                        Previous::Value { value, version }
                    }
                    kind => return (tree.as_str(), change(kind), previous),
                };
            }
        })
    }
}

fn range(bounds: Option<KeyBounds>) -> KeyRange {
    let KeyBounds {
        start,
        start_excluded,
        end,
        end_included,
    } = bounds.unwrap_or_default();
    let start = if start_excluded {
        Excluded(start)
    } else {
        Included(start)
    };
    let end = match end {
        None => Unbounded,
        Some(end) if end_included => Included(end),
        Some(end) => Excluded(end),
    };
    (start, end).into()
}

fn change(kind: Option<Kind>) -> Change {
    match kind {
        Some(Kind::Put(put)) => Change::Put {
            key: put.key,
            value: put.value,
        },
        Some(Kind::Delete(delete)) => Change::Delete { key: delete.key },
        Some(Kind::DeleteRange(delete)) => Change::DeleteRange(range(delete.range)),
        Some(Kind::TreeCreated(_)) => Change::TreeCreated,
        Some(Kind::TreeDropped(_)) => Change::TreeDropped,
        Some(Kind::TreeRenamed(renamed)) => Change::TreeRenamed {
            new_name: renamed.new_name,
        },
        Some(Kind::ValueAdded(added)) => Change::ValueAdded {
            key: added.key,
            value: added.value,
        },
        Some(Kind::ValueRemoved(removed)) => Change::ValueRemoved {
            key: removed.key,
            value: removed.value,
        },
        Some(Kind::ValuesRemoved(removed)) => Change::ValuesRemoved {
            key: removed.key,
            values: range(removed.range),
        },
        Some(Kind::Previous(_)) | None => Change::Other,
    }
}
