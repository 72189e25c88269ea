//! The gets and puts of a batch that prefetches give the same results and the same record as without.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::SimDisk;
use calamus_disk::ids::{DatabaseId, TxnId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::Batch;
use crate::engine::Engine;
use crate::engine::rig_test::{commit, identity, options};

const TREES: [&str; 2] = ["one", "other"];
const KEYS: u32 = 1200;
const VALUE_BYTES: usize = 1000;

/// Both trees have the even keys, each with values of its own.
fn filled() -> Engine {
    let disk = Arc::new(SimDisk::new(1));
    let engine = Engine::create(
        disk,
        Path::new("/n1"),
        &identity(1),
        DatabaseId(9),
        options(),
    );
    let engine = engine.unwrap();
    for (byte, tree) in (0..).zip(TREES) {
        for first in (0..2 * KEYS).step_by(32) {
            commit(&engine, |txn| {
                txn.create_tree(tree).unwrap();
                for number in (first..first + 32).step_by(2) {
                    let key = number.to_be_bytes();
                    txn.put(tree, &key, &[byte; VALUE_BYTES]).unwrap();
                }
            });
        }
    }
    engine
}

fn swap_names(batch: &mut Batch) {
    let [one, other] = TREES;
    for (from, to) in [(one, "between"), (other, one), ("between", other)] {
        batch.rename_tree(from, to).unwrap();
    }
}

fn change(batch: &mut Batch, random: &mut SmallRng, tree: &str, number: u32) {
    let key = number.to_be_bytes();
    let length = match random.random_range(0..40) {
        0 => return swap_names(batch),
        1 => {
            let end = (number + 20).to_be_bytes();
            let deleted = batch.delete_range(tree, Bound::Included(&key), Bound::Excluded(&end));
            deleted.unwrap();
            return;
        }
        2 => 3000,
        3..8 => 700,
        _ => VALUE_BYTES,
    };
    let value = vec![random.random(); length];
    batch.put(tree, &key, &value).unwrap();
}

struct Ran {
    /// What the gets have returned.
    found: Vec<(TxnId, Vec<u8>)>,
    record: Vec<u8>,
    /// How many gets had a prefetched place.
    known: usize,
}

fn run(engine: &Engine, seed: u64, prefetches: bool) -> Ran {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut batch = engine.begin_batch().unwrap();
    let mut found = Vec::new();
    let mut known = 0;
    let first = random.random_range(0..KEYS);
    let numbers = first..first + 32;
    let keys: Vec<_> = numbers.clone().map(u32::to_be_bytes).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    for txn in 0..24 {
        if prefetches && txn % 8 == 0 {
            batch.prefetch(TREES[0], &keys);
        }
        batch.begin_txn();
        let tree = TREES[usize::from(random.random_ratio(1, 5))];
        let number = random.random_range(numbers.clone());
        change(&mut batch, &mut random, tree, number);
        for key in &keys {
            let state = batch.tree(tree).unwrap().state;
            let place = batch.prefetched.place(&batch.pages, &state, key);
            known += usize::from(place.is_some());
            if let Some(entry) = batch.get(tree, key).unwrap() {
                found.push((entry.version, entry.value.to_vec().unwrap()));
            }
        }
        if random.random_ratio(1, 5) {
            batch.rollback_txn();
        } else {
            batch.commit_txn();
        }
    }
    let staged = batch.seal(1).unwrap().unwrap();
    engine.drop_staged();
    let record = staged.payload.bytes().to_vec();
    Ran {
        found,
        record,
        known,
    }
}

#[test]
fn prefetching_changes_no_result_through_splits_deletes_renames_and_rollbacks() {
    let engine = filled();
    let mut all_known = 0;
    for seed in 0..60 {
        let expected = run(&engine, seed, false);
        let ran = run(&engine, seed, true);
        assert!(ran.found == expected.found, "seed {seed}");
        assert!(ran.record == expected.record, "seed {seed}");
        all_known += ran.known;
    }
    assert!(all_known > 1000, "only {all_known} gets had a place");
}
