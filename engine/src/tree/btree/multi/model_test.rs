//! Random operations on a multi-value tree and on a map of sets must agree. After each run the
//! whole-file check must be clean, and no page may leak.
//!
//! `CALAMUS_CASES` sets the number of runs. A failure prints the shrunk operations and the proptest
//! seed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use calamus_disk::ids::{PageNumber, TxnId};
use proptest::prelude::*;

use super::payload::Values;
use super::read::place_of;
use super::{add, contains, count_values, remove_value, remove_values};
use crate::tree::btree::rig_test::TestStore;
use crate::tree::btree::{
    MAX_KEY_BYTES, ReadError, SettleLimits, SettlePosition, SplitPolicy, TreeKind, TreeState,
    count_range, destroy, get, remove, remove_range, settle_leaf,
};

type MultiModel = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

#[derive(Clone, Debug)]
enum MultiOperation {
    /// Consecutive values, ascending or descending.
    Add {
        key: u16,
        value: u16,
        count: u16,
        descending: bool,
    },
    Remove {
        key: u16,
        value: u16,
        count: u16,
        descending: bool,
    },
    RemoveKey {
        key: u16,
    },
    RemoveValues {
        key: u16,
        start: Bound<u16>,
        end: Bound<u16>,
    },
    RemoveRange {
        start: Bound<u16>,
        end: Bound<u16>,
    },
    Settle {
        percent: u32,
    },
    Reopen,
    Destroy,
}

/// The storage form of a key's values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum StorageForm {
    Nothing,
    List,
    Page,
    Tree,
}

/// The lengths of the generated values. Hundreds of short values fit into a list.
#[derive(Clone, Copy, Debug)]
enum ValueShape {
    Short,
    Long,
    Number,
}

fn key_bytes(key: u16) -> Vec<u8> {
    let mut bytes = key.to_be_bytes().to_vec();
    // No list fits under the longest key, and at most one value under the second longest.
    bytes.resize(
        [2, 3, 40, 700, 2_000, MAX_KEY_BYTES][usize::from(key % 6)],
        b'k',
    );
    bytes
}

fn value_bytes(shape: ValueShape, value: u16) -> Vec<u8> {
    let bytes = value.to_be_bytes();
    match shape {
        ValueShape::Short if value.is_multiple_of(3) => vec![bytes[1]],
        ValueShape::Short => bytes.to_vec(),
        ValueShape::Number => [0, 0, 0, 0, 0, 0, bytes[0], bytes[1]].to_vec(),
        ValueShape::Long => {
            let mut long = vec![b'v'; [0, 0, 3, 500][usize::from(value % 4)]];
            long.extend_from_slice(&bytes);
            long.resize(
                [2, 30, 300, 1_000, MAX_KEY_BYTES][usize::from(value % 5)].max(long.len()),
                b'w',
            );
            long
        }
    }
}

fn bound() -> impl Strategy<Value = Bound<u16>> {
    prop_oneof![
        4 => (0..40_u16).prop_map(Bound::Included),
        4 => (0..40_u16).prop_map(Bound::Excluded),
        1 => Just(Bound::Unbounded),
    ]
}

fn value_bound() -> impl Strategy<Value = Bound<u16>> {
    prop_oneof![
        6 => (0..900_u16).prop_map(Bound::Included),
        6 => (0..900_u16).prop_map(Bound::Excluded),
        1 => Just(Bound::Unbounded),
    ]
}

fn operation() -> impl Strategy<Value = MultiOperation> {
    // Most values go to few keys, so that those get trees.
    let key = || prop_oneof![3 => 0..6_u16, 1 => 0..40_u16];
    let count = || prop_oneof![6 => 1..4_u16, 2 => 1..60_u16, 1 => 100..700_u16];
    prop_oneof![
        20 => (key(), 0..900_u16, count(), any::<bool>())
            .prop_map(|(key, value, count, descending)| MultiOperation::Add { key, value, count, descending }),
        16 => (key(), 0..900_u16, count(), any::<bool>())
            .prop_map(|(key, value, count, descending)| MultiOperation::Remove { key, value, count, descending }),
        2 => key().prop_map(|key| MultiOperation::RemoveKey { key }),
        2 => (bound(), bound()).prop_map(|(start, end)| MultiOperation::RemoveRange { start, end }),
        4 => (key(), value_bound(), value_bound())
            .prop_map(|(key, start, end)| MultiOperation::RemoveValues { key, start, end }),
        2 => (0..120_u32).prop_map(|percent| MultiOperation::Settle { percent }),
        2 => Just(MultiOperation::Reopen),
        1 => Just(MultiOperation::Destroy),
    ]
}

struct MultiRun {
    store: TestStore,
    tree: TreeState,
    model: MultiModel,
    shape: ValueShape,
    txn: u64,
    mutations: u64,
    /// The changes of storage form seen so far.
    transitions: BTreeSet<(StorageForm, StorageForm)>,
}

impl MultiRun {
    fn new(shape: ValueShape, policy: SplitPolicy) -> Self {
        Self {
            store: TestStore::with_policy(policy),
            tree: TreeState::empty(TreeKind::Multi),
            model: MultiModel::new(),
            shape,
            txn: 0,
            mutations: 0,
            transitions: BTreeSet::new(),
        }
    }

    fn form(&self, key: &[u8]) -> StorageForm {
        let Some(place) = place_of(&self.store, &self.tree, key).unwrap() else {
            return StorageForm::Nothing;
        };
        match place.values(&self.store).unwrap() {
            Values::List(_) => StorageForm::List,
            Values::Tree(TreeState { height: 1, .. }) => StorageForm::Page,
            Values::Tree(_) => StorageForm::Tree,
        }
    }

    fn add(&mut self, key: u16, value: u16) {
        self.txn += 1;
        let key = key_bytes(key);
        let value = value_bytes(self.shape, value);
        let before = self.form(&key);
        let added = add(
            &mut self.store,
            &mut self.tree,
            &key,
            &value,
            TxnId(self.txn),
        )
        .unwrap();
        self.transitions.insert((before, self.form(&key)));
        assert_eq!(added, self.model.entry(key).or_default().insert(value));
        self.mutations += 1;
    }

    fn remove(&mut self, key: u16, value: u16) {
        self.txn += 1;
        let key = key_bytes(key);
        let value = value_bytes(self.shape, value);
        let before = self.form(&key);
        let removed = remove_value(
            &mut self.store,
            &mut self.tree,
            &key,
            &value,
            TxnId(self.txn),
        )
        .unwrap();
        self.transitions.insert((before, self.form(&key)));
        self.mutations += 1;
        let Some(values) = self.model.get_mut(&key) else {
            return assert!(!removed);
        };
        assert_eq!(removed, values.remove(&value));
        if values.is_empty() {
            self.model.remove(&key);
        }
    }

    /// Moves pages into the first `percent` of the file, a few at a time.
    fn settle(&mut self, percent: u32) {
        let end = PageNumber((u64::from(self.store.page_count) * u64::from(percent) / 100) as u32);
        let limits = SettleLimits {
            end,
            pages: 3,
            longest_run: 3,
        };
        let mut position = SettlePosition::default();
        let before = self.tree;
        loop {
            let settled = settle_leaf(&mut self.store, &mut self.tree, &position, &limits).unwrap();
            assert!(settled.moved <= limits.pages, "{settled:?}");
            if !settled.done {
                assert!(settled.moved > 0, "no progress");
                continue;
            }
            match settled.next {
                Some(next) => assert!(std::mem::replace(&mut position, next.clone()) < next),
                None => break,
            }
        }
        assert_eq!(
            TreeState {
                root: before.root,
                ..self.tree
            },
            before
        );
    }

    fn apply(&mut self, operation: &MultiOperation) {
        match operation.clone() {
            MultiOperation::Add {
                key,
                value,
                count,
                descending,
            } => {
                for index in 0..count {
                    self.add(
                        key,
                        if descending {
                            value + count - index
                        } else {
                            value + index
                        },
                    );
                }
            }
            MultiOperation::Remove {
                key,
                value,
                count,
                descending,
            } => {
                for index in 0..count {
                    self.remove(
                        key,
                        if descending {
                            value + count - index
                        } else {
                            value + index
                        },
                    );
                }
            }
            MultiOperation::RemoveKey { key } => {
                let key = key_bytes(key);
                let removed = remove(&mut self.store, &mut self.tree, &key).unwrap();
                assert_eq!(removed.is_some(), self.model.remove(&key).is_some());
                self.mutations += 1;
            }
            MultiOperation::RemoveValues { key, start, end } => {
                let start = start.map(|value| value_bytes(self.shape, value));
                let end = end.map(|value| value_bytes(self.shape, value));
                self.remove_values(key, start, end);
            }
            MultiOperation::RemoveRange { start, end } => {
                self.remove_range(start.map(key_bytes), end.map(key_bytes))
            }
            MultiOperation::Settle { percent } => self.settle(percent),
            MultiOperation::Reopen => {
                self.tree = TreeState::decode(&self.tree.encode()).unwrap();
                self.store.trim();
                self.store.allocator =
                    crate::tree::alloc::Allocator::load(&self.store, self.store.page_count)
                        .unwrap();
            }
            MultiOperation::Destroy => self.destroy(),
        }
        assert_eq!(self.tree.entries, self.model.len() as u64);
        assert_eq!(
            self.tree.values,
            self.model
                .values()
                .map(|values| values.len() as u64)
                .sum::<u64>()
        );
        assert_eq!(self.tree.pages, self.store.allocated());
        assert_eq!(self.store.mutations, self.mutations);
    }

    fn remove_values(&mut self, key: u16, start: Bound<Vec<u8>>, end: Bound<Vec<u8>>) {
        self.txn += 1;
        let (key, before) = (key_bytes(key), self.form(&key_bytes(key)));
        let from = start.as_ref().map(Vec::as_slice);
        let to = end.as_ref().map(Vec::as_slice);
        let removed = remove_values(
            &mut self.store,
            &mut self.tree,
            &key,
            from,
            to,
            TxnId(self.txn),
        )
        .unwrap();
        self.transitions.insert((before, self.form(&key)));
        self.mutations += 1;
        let Some(values) = self.model.get_mut(&key) else {
            return assert_eq!(removed, 0);
        };
        let count = values.len();
        values
            .retain(|value| !std::ops::RangeBounds::contains(&(start.clone(), end.clone()), value));
        assert_eq!(removed, (count - values.len()) as u64);
        if values.is_empty() {
            self.model.remove(&key);
        }
    }

    fn remove_range(&mut self, start: Bound<Vec<u8>>, end: Bound<Vec<u8>>) {
        let from = start.as_ref().map(Vec::as_slice);
        let to = end.as_ref().map(Vec::as_slice);
        let expected = count_range(&self.store, &self.tree, from, to).unwrap();
        let removed = remove_range(&mut self.store, &mut self.tree, from, to).unwrap();
        let before = self.model.len();
        self.model
            .retain(|key, _| !std::ops::RangeBounds::contains(&(start.clone(), end.clone()), key));
        assert_eq!(removed, (before - self.model.len()) as u64);
        assert_eq!(removed, expected);
        self.mutations += 1;
    }

    fn destroy(&mut self) {
        destroy(&mut self.store, &mut self.tree).unwrap();
        assert_eq!(self.tree, TreeState::empty(TreeKind::Multi));
        assert_eq!(self.store.allocated(), 0, "all pages are freed");
        self.model.clear();
        self.mutations += 1;
    }

    fn look(&self) {
        for (key, values) in &self.model {
            assert_eq!(
                count_values(&self.store, &self.tree, key).unwrap(),
                values.len() as u64
            );
            for value in values {
                assert!(contains(&self.store, &self.tree, key, value).unwrap());
                let beside = [value.as_slice(), &[0]].concat();
                let expected = values.contains(&beside);
                assert_eq!(
                    contains(&self.store, &self.tree, key, &beside).unwrap(),
                    expected
                );
            }
        }
        assert_eq!(count_values(&self.store, &self.tree, b"none").unwrap(), 0);
        assert!(!contains(&self.store, &self.tree, b"none", b"none").unwrap());
        self.store.assert_sound(&[("tree", self.tree)]);
    }
}

fn cases() -> u32 {
    std::env::var("CALAMUS_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(48)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long"]
    fn a_multi_value_tree_agrees_with_a_map_of_sets(
        operations in prop::collection::vec(operation(), 1..120),
        shape in prop_oneof![Just(ValueShape::Short), Just(ValueShape::Long), Just(ValueShape::Number)],
        percent in prop_oneof![3 => Just(50_u8), 1 => 0..=100_u8],
    ) {
        let mut run = MultiRun::new(shape, SplitPolicy { percent });
        for operation in &operations {
            run.apply(operation);
        }
        run.look();
        run.destroy();
    }
}

/// Covers every change of form for every key length, which the random test does not guarantee.
#[test]
fn values_go_from_list_to_page_to_tree_and_back() {
    for key in 0..6 {
        let mut run = MultiRun::new(ValueShape::Number, SplitPolicy::default());
        run.apply(&MultiOperation::Add {
            key,
            value: 0,
            count: 900,
            descending: false,
        });
        run.look();
        run.apply(&MultiOperation::Remove {
            key,
            value: 0,
            count: 900,
            descending: key % 2 == 0,
        });
        run.remove(key, 900);
        run.remove(key, 0);
        run.look();
        let list_fits = key_bytes(key).len() < MAX_KEY_BYTES;
        let mut expected = BTreeSet::from([
            (StorageForm::Page, StorageForm::Page),
            (StorageForm::Page, StorageForm::Tree),
            (StorageForm::Tree, StorageForm::Tree),
        ]);
        expected.insert((StorageForm::Tree, StorageForm::Page));
        if list_fits {
            expected.extend([
                (StorageForm::Nothing, StorageForm::List),
                (StorageForm::List, StorageForm::Page),
                (StorageForm::List, StorageForm::Nothing),
            ]);
        } else {
            expected.extend([
                (StorageForm::Nothing, StorageForm::Page),
                (StorageForm::Page, StorageForm::Nothing),
            ]);
        }
        assert!(
            run.transitions.is_superset(&expected),
            "key {key}: {:?}",
            run.transitions
        );
        assert_eq!(
            run.transitions
                .contains(&(StorageForm::Page, StorageForm::List)),
            list_fits,
            "key {key}: {:?}",
            run.transitions
        );
        assert_eq!(
            (run.tree, run.store.allocated()),
            (TreeState::empty(TreeKind::Multi), 0)
        );
    }
}

/// Adding and removing one value at the size limit of a list must not allocate and free a page each
/// time.
#[test]
fn the_form_is_stable_at_the_size_limit() {
    let mut run = MultiRun::new(ValueShape::Number, SplitPolicy::default());
    let limit = (0..).find(|value| {
        run.add(0, *value);
        run.form(&key_bytes(0)) == StorageForm::Page
    });
    let limit = limit.unwrap();
    run.transitions.clear();
    for _ in 0..5 {
        run.remove(0, limit);
        run.add(0, limit);
    }
    assert_eq!(
        run.transitions,
        BTreeSet::from([(StorageForm::Page, StorageForm::Page)])
    );
}

#[test]
fn trees_of_one_kind_are_not_read_as_the_other() {
    let store = TestStore::new();
    let plain = TreeState::default();
    let multi = TreeState::empty(TreeKind::Multi);
    assert!(matches!(
        contains(&store, &plain, b"k", b"v"),
        Err(ReadError::OtherKind(TreeKind::Plain))
    ));
    assert!(matches!(
        count_values(&store, &plain, b"k"),
        Err(ReadError::OtherKind(TreeKind::Plain))
    ));
    assert!(matches!(
        get(&store, &multi, b"k"),
        Err(ReadError::OtherKind(TreeKind::Multi))
    ));
    let mut cursor = crate::tree::btree::Cursor::new(&store, multi);
    assert!(matches!(
        cursor.first(),
        Err(ReadError::OtherKind(TreeKind::Multi))
    ));
    assert!(matches!(
        cursor.seek_back(b"k"),
        Err(ReadError::OtherKind(TreeKind::Multi))
    ));
}
