//! The fill factor after random changes. Without spilling before splits and dividing leaves between
//! siblings, the worst of these workloads leaves pages half empty.

use calamus_disk::ids::TxnId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::node::BODY_BYTES;
use super::rig_test::TestStore;
use super::{TreeState, insert, remove};

/// The percentages of removals and of inserts. All other operations replace a value.
#[derive(Clone, Copy)]
struct ChurnWorkload {
    remove: u32,
    put: u32,
    /// A half-open range.
    value_bytes: (usize, usize),
    operations: usize,
}

/// The fill factor of a tree after 5,000 inserts and then the workload.
fn fill(workload: ChurnWorkload, seed: u64) -> f64 {
    let mut random = StdRng::seed_from_u64(seed);
    let mut store = TestStore::new();
    let mut tree = TreeState::default();
    let mut entries: Vec<([u8; 16], usize)> = Vec::new();
    for index in 0..5_000 + workload.operations {
        let dice = if index < 5_000 {
            workload.remove
        } else {
            random.random_range(0..100)
        };
        let at = random.random_range(0..entries.len().max(1));
        if dice < workload.remove {
            let (key, _) = entries.swap_remove(at);
            assert!(remove(&mut store, &mut tree, &key).unwrap().is_some());
            continue;
        }
        let is_new = index < 5_000 || dice < workload.remove + workload.put;
        let length = random.random_range(workload.value_bytes.0..workload.value_bytes.1);
        let at = if is_new {
            entries.push((random.random(), length));
            entries.len() - 1
        } else {
            entries[at].1 = length;
            at
        };
        insert(
            &mut store,
            &mut tree,
            &entries[at].0,
            &vec![1; length],
            TxnId(1),
        )
        .unwrap();
    }
    store.assert_sound(&[("t", tree)]);
    let used: usize = entries.iter().map(|(_, length)| 2 + 12 + 16 + length).sum();
    used as f64 / (tree.pages as f64 * BODY_BYTES as f64)
}

#[test]
#[ignore = "long"]
fn pages_stay_full_enough_under_random_changes() {
    let workload = ChurnWorkload {
        remove: 25,
        put: 25,
        value_bytes: (256, 257),
        operations: 50_000,
    };
    let all = [
        (
            "puts alone",
            ChurnWorkload {
                operations: 0,
                ..workload
            },
        ),
        ("as many removals as puts", workload),
        (
            "updates of any length",
            ChurnWorkload {
                remove: 0,
                put: 0,
                value_bytes: (0, 512),
                ..workload
            },
        ),
        (
            "everything, of any length",
            ChurnWorkload {
                value_bytes: (0, 512),
                ..workload
            },
        ),
        (
            "removals alone",
            ChurnWorkload {
                remove: 100,
                operations: 4_000,
                ..workload
            },
        ),
        (
            "more removals than puts",
            ChurnWorkload {
                remove: 40,
                put: 20,
                operations: 20_000,
                ..workload
            },
        ),
    ];
    for (name, workload) in all {
        let fill = fill(workload, 1);
        println!("{name}: {:.1} % full", fill * 100.0);
        assert!(fill > 0.68, "{name}: {fill:.3}");
    }
}
