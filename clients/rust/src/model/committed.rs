//! The results of a committed transaction.

use bytes::Bytes;
use calamus_proto::v1::{OperationResult, operation_result::Kind};

use crate::model::entries::{KeyValue, KeyValues};
use crate::model::position::Position;

/// The result of a committed transaction. If the transaction changed nothing, its reads are still
/// linearizable.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    #[doc(hidden)]
    pub txn_id: u64,
    #[doc(hidden)]
    pub timeline: u64,
    /// True if all guards held; false if the [`crate::Txn::or_else`] operations ran.
    pub guards_held: bool,
    #[doc(hidden)]
    pub results: Vec<OperationResult>,
    /// True if a retry in a session returned no results, because they were too large for the
    /// cluster to store.
    pub results_dropped: bool,
    /// The number of attempts, at least 1.
    pub attempts: u32,
    /// How many attempts had an unknown outcome. Nonzero only for transactions that are safe to
    /// retry.
    pub unknown_attempts: u32,
}

/// The result of one [`crate::Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResult {
    /// The version that a put replaced, if the key existed.
    Put { previous_version: Option<u64> },
    /// The version that a delete removed, if the key existed.
    Delete { previous_version: Option<u64> },
    /// The number of keys that a range delete removed.
    DeleteRange { deleted: u64 },
    /// The entry that a get found.
    Get(Option<KeyValue>),
    /// The entries that a scan found, and whether the range has more than the limit allowed.
    Scan { entries: Vec<KeyValue>, more: bool },
    /// The integer after an add.
    Add { value: i64 },
    /// The key that a put-next wrote, and the number in it.
    PutNext { key: Bytes, number: u64 },
    /// Whether creating, dropping or renaming a tree, or [`crate::Op::keep_previous`], changed
    /// anything.
    Tree { changed: bool },
    /// The number of values that were added to a key of a multi-value tree, or removed.
    ValuesChanged { count: u64 },
    /// The values that were read, and whether the range has more than the limit allowed.
    Values { found: KeyValues, more: bool },
}

impl Committed {
    /// The transaction's id and timeline; `None` if it changed nothing.
    pub fn position(&self) -> Option<Position> {
        nonzero(self.txn_id).map(|txn_id| Position {
            timeline: self.timeline,
            ..Position::after_txn(txn_id)
        })
    }

    /// The result at this index among the operations that ran; `None` past the end, or if the
    /// results were dropped. The operations of layers have methods of their own, such as
    /// [`Committed::index_page`].
    pub fn result(&self, operation: usize) -> Option<OpResult> {
        Some(match self.raw_result(operation)?.clone() {
            Kind::Put(put) => OpResult::Put {
                previous_version: nonzero(put.previous_version),
            },
            Kind::Delete(delete) => OpResult::Delete {
                previous_version: nonzero(delete.previous_version),
            },
            Kind::DeleteRange(range) => OpResult::DeleteRange {
                deleted: range.deleted,
            },
            Kind::Get(get) => OpResult::Get(get.entry.map(KeyValue::from)),
            Kind::Scan(scan) => OpResult::Scan {
                entries: scan.entries.into_iter().map(KeyValue::from).collect(),
                more: scan.more,
            },
            Kind::ValuesChanged(changed) => OpResult::ValuesChanged {
                count: changed.count,
            },
            Kind::GetValues(get) => OpResult::Values {
                found: get.found.unwrap_or_default().into(),
                more: get.more,
            },
            Kind::Add(add) => OpResult::Add { value: add.value },
            Kind::PutNext(next) => OpResult::PutNext {
                key: next.key,
                number: next.number,
            },
            Kind::Tree(tree) => OpResult::Tree {
                changed: tree.changed,
            },
            // The first is internal to the nodes, and the second does not name its type.
            Kind::Session(_) | Kind::Layer(_) => return None,
        })
    }

    /// The value that the get at this index found; `None` if the key is missing or the operation is
    /// not a get.
    pub fn value(&self, operation: usize) -> Option<&Bytes> {
        let Kind::Get(get) = self.raw_result(operation)? else {
            return None;
        };
        Some(&get.entry.as_ref()?.value)
    }

    /// The integer after the add at this index; `None` for any other operation.
    pub fn added(&self, operation: usize) -> Option<i64> {
        let Kind::Add(add) = self.raw_result(operation)? else {
            return None;
        };
        Some(add.value)
    }

    /// The key and number that the put-next at this index chose; `None` for any other operation.
    pub fn numbered(&self, operation: usize) -> Option<(&Bytes, u64)> {
        let Kind::PutNext(next) = self.raw_result(operation)? else {
            return None;
        };
        Some((&next.key, next.number))
    }

    pub(crate) fn raw_result(&self, operation: usize) -> Option<&Kind> {
        self.results.get(operation)?.kind.as_ref()
    }
}

/// The protocol uses txn id 0 for "no transaction".
pub(crate) fn nonzero(txn_id: u64) -> Option<u64> {
    if txn_id == 0 { None } else { Some(txn_id) }
}
