//! The operations that a batch lists in its record.
//!
//! A put does not copy its value: the record refers to the bytes in the changed page. If the same
//! batch changes the key again, the earlier put must save its value first. [`PutIndex`] finds that
//! put.
//!
//! The index hashes tree and key, without copying the key. The first range deletion adds an ordered
//! index, so that the cost of a range does not grow with the batch.
//!
//! Indexing is lazy, so a batch of ordered appends never pays for it. Unindexed puts have distinct
//! keys, because any put that may replace a key does a lookup first.

use std::collections::BTreeMap;
use std::ops::Bound;

use hashbrown::HashTable;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::store::record::OperationKind;
use crate::tree::btree::{Step, is_empty_range};

/// An operation of the batch. The position of its value in the record is determined when the batch
/// is sealed.
pub(super) struct Pending {
    pub(super) txn: u32,
    pub(super) kind: OperationKind,
    /// An index into the batch's name table.
    pub(super) tree: u16,
    pub(super) key: SmallVec<u8, 32>,
    pub(super) value: PendingValue,
}

pub(super) enum PendingValue {
    None,
    Inline(Vec<u8>),
    /// The value is in the tree under the operation's key. The step is a hint of its position.
    InTree(Option<Step>),
}

/// Maps tree and key to the put whose value is in the tree. It stores only positions, so each
/// method takes the list of operations, which holds the keys.
#[derive(Default)]
pub(super) struct PutIndex {
    /// The number of leading operations that are indexed.
    indexed: usize,
    places: HashTable<usize>,
    /// Built by the first range lookup.
    ordered: Option<BTreeMap<(u16, Vec<u8>), usize>>,
}

fn hash(tree: u16, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, u64::from(tree))
}

fn hash_of(operation: &Pending) -> u64 {
    hash(operation.tree, &operation.key)
}

impl PutIndex {
    /// Makes room for so many more puts.
    pub(super) fn reserve(&mut self, operations: &[Pending], puts: usize) {
        self.places
            .reserve(puts, |place| hash_of(&operations[*place]));
    }

    /// Indexes the operations that were added since the last lookup.
    fn catch_up(&mut self, operations: &[Pending]) {
        let first = std::mem::replace(&mut self.indexed, operations.len());
        for place in first..operations.len() {
            if matches!(operations[place].value, PendingValue::InTree(_)) {
                self.insert(operations, place);
            }
        }
    }

    fn insert(&mut self, operations: &[Pending], place: usize) {
        let operation = &operations[place];
        self.places
            .insert_unique(hash_of(operation), place, |place| {
                hash_of(&operations[*place])
            });
        if let Some(ordered) = &mut self.ordered {
            let before = ordered.insert((operation.tree, operation.key.to_vec()), place);
            assert!(before.is_none(), "two operations share a value");
        }
    }

    fn remove(&mut self, operations: &[Pending], tree: u16, key: &[u8]) -> Option<usize> {
        let of_key =
            |place: &usize| operations[*place].tree == tree && *operations[*place].key == *key;
        let entry = self.places.find_entry(hash(tree, key), of_key).ok()?;
        let (place, _) = entry.remove();
        if let Some(ordered) = &mut self.ordered {
            ordered.remove(&(tree, key.to_vec()));
        }
        Some(place)
    }

    /// Removes and returns the put of a key.
    pub(super) fn take(&mut self, operations: &[Pending], tree: u16, key: &[u8]) -> Option<usize> {
        self.catch_up(operations);
        self.remove(operations, tree, key)
    }

    /// Forgets all operations but the first `length`.
    pub(super) fn truncate(&mut self, operations: &[Pending], length: usize) {
        for undone in operations.get(length..self.indexed).unwrap_or_default() {
            if matches!(undone.value, PendingValue::InTree(_)) {
                self.remove(operations, undone.tree, &undone.key);
            }
        }
        self.indexed = self.indexed.min(length);
    }

    /// Undoes the removal of the put at `place`.
    pub(super) fn put_back(&mut self, operations: &[Pending], place: usize) {
        if place < self.indexed {
            self.insert(operations, place);
        }
    }

    /// Removes and returns the puts of a range, in key order.
    pub(super) fn take_range(
        &mut self,
        operations: &[Pending],
        tree: u16,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Vec<usize> {
        self.catch_up(operations);
        if is_empty_range(start, end) || self.places.is_empty() {
            return Vec::new();
        }
        let ordered = self.ordered.get_or_insert_with(|| {
            let key_of = |place: &usize| (operations[*place].tree, operations[*place].key.to_vec());
            self.places
                .iter()
                .map(|place| (key_of(place), *place))
                .collect()
        });
        let from = match start {
            Bound::Unbounded => Bound::Included((tree, Vec::new())),
            bound => bound.map(|key| (tree, key.to_vec())),
        };
        let to = match end {
            // This cannot overflow: see `MAX_NAMES`.
            Bound::Unbounded => Bound::Excluded((tree + 1, Vec::new())),
            bound => bound.map(|key| (tree, key.to_vec())),
        };
        let inside: Vec<(u16, Vec<u8>)> = ordered
            .range((from, to))
            .map(|(key, _)| key.clone())
            .collect();

        let mut taken = Vec::with_capacity(inside.len());
        for key in &inside {
            let place = ordered.remove(key).expect("just found");
            taken.push(place);
        }
        for place in &taken {
            let entry = self
                .places
                .find_entry(hash_of(&operations[*place]), |other| other == place);
            entry.expect("both indexes have the same entries").remove();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(tree: u16, key: &[u8]) -> Pending {
        Pending {
            txn: 0,
            kind: OperationKind::Put,
            tree,
            key: key.into(),
            value: PendingValue::InTree(None),
        }
    }

    #[test]
    fn take_range_removes_only_the_range() {
        let tree = 3;
        let other = 4;
        let (a, b, c) = (&b"a"[..], &b"b"[..], &b"c"[..]);
        let operations: Vec<Pending> = [a, c, b]
            .iter()
            .flat_map(|key| [put(tree, key), put(other, key)])
            .collect();
        let filled = |ordered: bool| {
            let mut places = PutIndex::default();
            if ordered {
                places.take_range(&operations[..2], 9, Bound::Unbounded, Bound::Unbounded);
            }
            places
        };
        for (start, end, expected) in [
            (Bound::Unbounded, Bound::Unbounded, vec![0, 4, 2]),
            (Bound::Included(a), Bound::Excluded(c), vec![0, 4]),
            (Bound::Excluded(a), Bound::Included(c), vec![4, 2]),
            (Bound::Included(b), Bound::Included(b), vec![4]),
            (Bound::Excluded(b), Bound::Excluded(b), vec![]),
            (Bound::Included(c), Bound::Included(a), vec![]),
            (Bound::Excluded(c), Bound::Unbounded, vec![]),
        ] {
            for ordered in [false, true] {
                let mut places = filled(ordered);
                assert_eq!(places.take_range(&operations, tree, start, end), expected);
                let rest = places.take_range(&operations, tree, Bound::Unbounded, Bound::Unbounded);
                assert_eq!(rest.len(), 3 - expected.len());
                assert_eq!(places.take_range(&operations, 9, start, end), [0; 0]);
                assert_eq!(places.take(&operations, tree, a), None);
                assert_eq!(places.take(&operations, other, c), Some(3));
                assert_eq!(places.take(&operations, other, c), None);
                assert_eq!(
                    places.take_range(&operations, other, Bound::Unbounded, Bound::Unbounded),
                    [1, 5]
                );
            }
        }
    }
    #[test]
    fn truncate_forgets_indexed_and_unindexed_puts() {
        let operations: Vec<Pending> = [b"a", b"b", b"c", b"d"]
            .iter()
            .map(|key| put(1, *key))
            .collect();
        for indexed in 0..=operations.len() {
            for length in 0..=operations.len() {
                let mut places = PutIndex::default();
                assert_eq!(places.take(&operations[..indexed], 1, b"z"), None);
                let taken = (indexed > 0)
                    .then(|| places.take(&operations[..indexed], 1, b"a"))
                    .flatten();
                assert_eq!(taken, (indexed > 0).then_some(0));
                places.truncate(&operations, length);
                if taken.is_some() && length > 0 {
                    places.put_back(&operations, 0);
                }
                let rest =
                    places.take_range(&operations[..length], 1, Bound::Unbounded, Bound::Unbounded);
                assert_eq!(
                    rest,
                    (0..length).collect::<Vec<_>>(),
                    "{indexed} indexed, {length} left"
                );
            }
        }
    }
}
