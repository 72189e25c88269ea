//! Sorted loads that leave space in their leaves.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, SimDisk};

use crate::engine::Engine;
use crate::engine::rig_test::{check, commit, contents, create};

fn engine() -> Engine {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    create(&disk, Path::new("/n1"), 1)
}

fn pages(engine: &Engine, tree: &str) -> u64 {
    engine.read().tree_info(tree).unwrap().unwrap().pages
}

#[test]
fn later_keys_fit_between_the_loaded_ones() {
    let engine = engine();
    commit(&engine, |txn| {
        txn.create_tree("full").unwrap();
        txn.create_tree("spaced").unwrap();
        for key in (0..10_000_u32).step_by(2).map(u32::to_be_bytes) {
            txn.put("full", &key, &[7; 30]).unwrap();
            txn.put_leaving_space("spaced", &key, &[7; 30]).unwrap();
        }
    });
    let [full, spaced] = ["full", "spaced"].map(|tree| pages(&engine, tree));
    assert!(spaced * 100 <= full * 115, "{spaced} against {full}");

    commit(&engine, |txn| {
        for key in (1..10_000_u32).step_by(40).map(u32::to_be_bytes) {
            txn.put("full", &key, &[8; 30]).unwrap();
            txn.put("spaced", &key, &[8; 30]).unwrap();
        }
    });
    assert!(pages(&engine, "full") > spaced);
    assert_eq!(pages(&engine, "spaced"), spaced);
    assert!(contents(&engine, "spaced") == contents(&engine, "full"));
    check(&engine);
}

#[test]
fn long_keys_long_values_and_rollbacks_leave_a_sound_tree() {
    let engine = engine();
    let mut model = BTreeMap::new();
    for first in (0..2_000).step_by(200) {
        commit(&engine, |txn| {
            txn.create_tree("t").unwrap();
            for number in first..first + 200 {
                let key = format!("{number:0500}").into_bytes();
                let value = vec![number as u8; [0, 40, 9, 700, 3_000][number % 5]];
                let savepoint = txn.savepoint();
                txn.put_leaving_space("t", &key, &value).unwrap();
                if number % 17 == 0 {
                    txn.rollback_to(savepoint).unwrap();
                } else {
                    model.insert(key, value);
                }
            }
        });
    }
    assert!(contents(&engine, "t") == model);
    check(&engine);
}
