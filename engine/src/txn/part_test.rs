//! Ranges that are deleted in parts.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, Fault, SimDisk, Trouble};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::engine::Engine;
use crate::engine::rig_test::{append, check, commit, contents, create};
use crate::journal::Frame;
use crate::store::record::Record;

type PartModel = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(random: &mut SmallRng) -> Vec<u8> {
    format!("{:05}", random.random_range(0..1000)).into_bytes()
}

/// Most values are short; some need overflow pages.
fn value(random: &mut SmallRng) -> Vec<u8> {
    let length = [random.random_range(0..60), 3000, 9000, 60_000]
        [random.random_range(0..40_usize).saturating_sub(36)];
    vec![random.random(); length]
}

fn put_some(
    engine: &Engine,
    map: &mut PartModel,
    random: &mut SmallRng,
    count: usize,
) -> Option<Frame> {
    commit(engine, |txn| {
        txn.create_tree("t").expect("works");
        for _ in 0..count {
            let key = key(random);
            let value = value(random);
            txn.put("t", &key, &value).expect("fits");
            map.insert(key, value);
        }
    })
}

fn follow(follower: &Engine, frame: Option<Frame>) {
    let Some(frame) = frame else { return };
    append(follower, vec![frame.clone()]);
    follower.apply(&frame).expect("applies");
}

#[test]
fn a_range_is_deleted_in_parts_between_other_writes() {
    for seed in 0..6 {
        let mut random = SmallRng::seed_from_u64(seed);
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
        let engine = create(&disk, Path::new("/n1"), 1);
        let follower = create(&disk, Path::new("/n2"), 2);
        let mut map = PartModel::new();
        for _ in 0..4 {
            follow(&follower, put_some(&engine, &mut map, &mut random, 100));
        }
        engine.checkpoint().expect("works");
        let one = key(&mut random);
        let other = key(&mut random);
        let start = one.clone().min(other.clone());
        let end = one.max(other);
        let keys = [3, 9, 100, u64::MAX][random.random_range(0..4)];
        let pages = [3, 9, 40][random.random_range(0..3)];
        let mut rest = Some(start);
        while let Some(from) = rest {
            let mut deleted = 0;
            let mut next = None;
            let frame = commit(&engine, |txn| {
                let part = txn.delete_range_part(
                    "t",
                    Bound::Included(&from),
                    Bound::Excluded(&end),
                    keys,
                    pages,
                );
                (deleted, next) = part.expect("works");
            });
            follow(&follower, frame);
            let to = next.clone().unwrap_or_else(|| end.clone());
            let gone: Vec<Vec<u8>> = map
                .range(from..to.clone())
                .map(|(key, _)| key.clone())
                .collect();
            assert_eq!(deleted, gone.len() as u64, "seed {seed}");
            assert!(
                deleted <= keys && (deleted > 0 || next.is_none()),
                "seed {seed}: {deleted}, and more"
            );
            gone.iter().for_each(|key| drop(map.remove(key)));
            assert!(
                next.is_none() || map.contains_key(&to),
                "seed {seed}: the next part begins at a key"
            );
            assert!(contents(&engine, "t") == map, "seed {seed}");
            follow(&follower, put_some(&engine, &mut map, &mut random, 3));
            rest = next;
        }
        check(&engine);
        check(&follower);
        assert_eq!(
            engine.applied().digest,
            follower.applied().digest,
            "seed {seed}"
        );
    }
}

#[test]
fn a_part_is_bounded_by_the_pages_of_its_keys() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let engine = create(&disk, Path::new("/n1"), 1);
    for first in [0_u8, 5] {
        commit(&engine, |txn| {
            txn.create_tree("t").expect("works");
            for key in first..first + 5 {
                txn.put("t", &[key], &[7; 80_000]).expect("fits");
            }
        });
    }
    let frame = commit(&engine, |txn| {
        let (deleted, next) = txn
            .delete_range_part("t", Bound::Unbounded, Bound::Unbounded, u64::MAX, 15)
            .expect("works");
        assert_eq!((deleted, next), (2, Some(vec![2])), "10 pages each");
    });
    let touched = Record::pages_touched(frame.expect("it changed something").payload().bytes());
    assert!((20..30).contains(&touched), "{touched}");
}

/// A large deletion frees mostly overflow pages.
#[test]
fn freeing_a_page_written_by_this_process_needs_no_read() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let engine = create(&disk, Path::new("/n1"), 1);
    commit(&engine, |txn| {
        txn.create_tree("t").expect("works");
        txn.put("t", b"k", &[7; 80_000]).expect("fits");
    });
    let store = engine.core.store();
    let applied = engine.applied().txn_id;
    let checksums = || {
        (2..10)
            .map(|page| store.checksum_at(calamus_disk::ids::PageNumber(page), applied))
            .collect::<Result<Vec<_>, _>>()
    };
    let before = checksums().expect("in memory");
    engine.checkpoint().expect("works");
    sim.plan(Trouble::new(Fault::FailRead).of("data"));
    assert_eq!(checksums().expect("nothing is read"), before);
}
