//! Appending produces the same pages as inserting, even between other operations.

use std::collections::BTreeSet;

use calamus_disk::ids::TxnId;
use proptest::prelude::*;

use super::rig_test::TestStore;
use super::{Appended, Edge, TreeState, append, get, insert, insert_with_last_leaf, remove};

#[derive(Clone, Debug)]
enum AppendStep {
    /// Puts ascending keys, starting some distance above the last key.
    Ascending {
        above: u16,
        count: u8,
        value_bytes: usize,
    },
    Put {
        key: u16,
        value_bytes: usize,
    },
    Remove {
        key: u16,
    },
}

fn value_bytes() -> impl Strategy<Value = usize> {
    prop_oneof![6 => 0..400_usize, 1 => 1_500..2_500_usize]
}

fn step() -> impl Strategy<Value = AppendStep> {
    prop_oneof![
        3 => (1..40_u16, 1..60_u8, value_bytes())
            .prop_map(|(above, count, value_bytes)| AppendStep::Ascending { above, count, value_bytes }),
        2 => (any::<u16>(), value_bytes()).prop_map(|(key, value_bytes)| AppendStep::Put { key, value_bytes }),
        2 => any::<u16>().prop_map(|key| AppendStep::Remove { key }),
    ]
}

/// Two trees: one uses `append` where possible, and the other only `insert`.
struct TwinTrees {
    appended: (TestStore, TreeState, Edge),
    inserted: (TestStore, TreeState),
    appends: u32,
    /// The highest key ever put. It may have been removed.
    last: u32,
    keys: BTreeSet<u32>,
}

impl TwinTrees {
    fn new() -> Self {
        let tree = TreeState::default();
        let appended = (TestStore::new(), tree, Edge::default());
        let inserted = (TestStore::new(), tree);
        Self {
            appended,
            inserted,
            appends: 0,
            last: 0,
            keys: BTreeSet::new(),
        }
    }

    fn put(&mut self, key: u32, value_bytes: usize) {
        let name = key.to_be_bytes();
        let value = vec![key as u8; value_bytes];
        let (store, tree, edge) = &mut self.appended;
        match append(store, tree, edge, &name, &value, TxnId(1)).unwrap() {
            Appended::Done(_) => self.appends += 1,
            Appended::NoRoom => {
                assert_eq!(
                    self.keys.range(key..).next(),
                    None,
                    "{key} was appended, but is not the highest key"
                );
                assert_eq!(
                    insert_with_last_leaf(store, tree, edge, &name, &value, TxnId(1))
                        .unwrap()
                        .previous,
                    None
                );
            }
            Appended::NotAtEdge => {
                insert_with_last_leaf(store, tree, edge, &name, &value, TxnId(1)).unwrap();
            }
        }
        let (store, tree) = &mut self.inserted;
        insert(store, tree, &name, &value, TxnId(1)).unwrap();
        self.last = self.last.max(key);
        self.keys.insert(key);
    }

    /// Clears the cached last leaf, as every change other than a put must.
    fn remove(&mut self, key: u32) {
        let (store, tree, edge) = &mut self.appended;
        *edge = Edge::default();
        let gone = remove(store, tree, &key.to_be_bytes()).unwrap();
        let (store, tree) = &mut self.inserted;
        assert_eq!(remove(store, tree, &key.to_be_bytes()).unwrap(), gone);
        self.keys.remove(&key);
    }
}

proptest! {
    #[test]
    #[ignore = "long"]
    fn appending_makes_the_same_pages(steps in prop::collection::vec(step(), 1..60)) {
        let mut pair = TwinTrees::new();
        for step in steps {
            match step {
                AppendStep::Ascending { above, count, value_bytes } => {
                    let first = pair.last + u32::from(above);
                    (0..u32::from(count)).for_each(|index| pair.put(first + index * 3, value_bytes));
                }
                AppendStep::Put { key, value_bytes } => pair.put(u32::from(key) % (pair.last + 2), value_bytes),
                AppendStep::Remove { key } => pair.remove(u32::from(key) % (pair.last + 2)),
            }
        }
        let (store, tree, _) = &pair.appended;
        let (other, other_tree) = &pair.inserted;
        prop_assert_eq!(tree, other_tree);
        prop_assert_eq!(store.changed_since(other), (0, 0));
        prop_assert_eq!(store.mutations, other.mutations);
        store.assert_sound(&[("t", *tree)]);
    }
}

#[test]
fn a_removed_highest_key_can_be_put_again() {
    let mut pair = TwinTrees::new();
    pair.put(1, 0);
    pair.remove(1);
    pair.put(0, 0);
    pair.put(1, 2029);
    assert_eq!(pair.appended.0.changed_since(&pair.inserted.0), (0, 0));
}

#[test]
fn keys_in_order_are_appended() {
    let mut pair = TwinTrees::new();
    (1..=10_000).for_each(|key| pair.put(key, 100));
    let (store, tree, edge) = &mut pair.appended;
    assert!(
        pair.appends > 9_500,
        "{} of 10,000: all but the first of each leaf",
        pair.appends
    );
    // Appending a key that is not the new maximum changes nothing.
    let before = store.clone();
    for key in [10_000_u32, 9_999, 1] {
        let none = append(store, tree, edge, &key.to_be_bytes(), b"v", TxnId(2)).unwrap();
        assert_eq!(none, Appended::NotAtEdge);
    }
    let long = vec![7; 3_000];
    assert_eq!(
        append(
            store,
            tree,
            edge,
            &20_000_u32.to_be_bytes(),
            &long,
            TxnId(2)
        )
        .unwrap(),
        Appended::NoRoom
    );
    assert_eq!(store.changed_since(&before), (0, 0));
    assert!(
        get(store, tree, &20_000_u32.to_be_bytes())
            .unwrap()
            .is_none()
    );
}
