//! Engines with a page cache: the reads that it saves, its limit, and damage under it and in it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, PageNumber};
use calamus_disk::{Disk, Fault, RealDisk, SimDisk, Trouble};

use super::offset_of;
use crate::engine::rig_test::{append, check, commit, contents, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::tree::btree::{self, PageSource, ReadError, ValueLocation};
use crate::tree::page::PAGE_BYTES;

const KEYS: u32 = 6_000;
/// Caches for all pages, and for a third of them.
const LARGE_BYTES: usize = 8_192 * PAGE_BYTES;
const SMALL_BYTES: usize = 64 * PAGE_BYTES;
const FOLLOWERS_DATA: &str = "/n2/g1/data";

struct Pair {
    leader: Engine,
    follower: Engine,
}

impl Pair {
    /// Both have all keys in their data files.
    fn on(disk: Arc<dyn Disk>, home: &Path, cache_bytes: usize) -> Self {
        let options = EngineOptions {
            page_cache_bytes: Some(cache_bytes),
            ..options()
        };
        let [leader, follower] = [1, 2].map(|id| {
            let directory = home.join(format!("n{id}"));
            Engine::create(
                disk.clone(),
                &directory,
                &identity(id),
                DatabaseId(9),
                options,
            )
            .unwrap()
        });
        let pair = Self { leader, follower };
        for first in (0..KEYS).step_by(1_000) {
            pair.put(first..first + 1_000, 0);
        }
        pair.leader.checkpoint().unwrap();
        pair.follower.checkpoint().unwrap();
        pair
    }

    fn simulated(cache_bytes: usize) -> (SimDisk, Self) {
        let sim = SimDisk::new(1);
        (
            sim.clone(),
            Self::on(Arc::new(sim), Path::new("/"), cache_bytes),
        )
    }

    fn put(&self, keys: impl IntoIterator<Item = u32>, byte: u8) {
        let frame = commit(&self.leader, |txn| {
            txn.create_tree("t").unwrap();
            for key in keys {
                txn.put("t", &key.to_be_bytes(), &[byte; 250]).unwrap();
            }
        });
        let frame = frame.unwrap();
        append(&self.follower, vec![frame.clone()]);
        self.follower.apply(&frame).unwrap();
    }

    /// The leaf of key 0.
    fn leaf(&self) -> PageNumber {
        let snapshot = self.leader.read();
        let tree = snapshot.tree("t").unwrap().unwrap();
        match btree::locate(&snapshot, &tree, &[0; 4]).unwrap() {
            Some((_, ValueLocation::Inline { page, .. })) => page,
            other => panic!("{other:?}"),
        }
    }

    fn followers_error(&self) -> Option<StorageError> {
        match self.follower.read().page(self.leaf()) {
            Ok(_) => None,
            Err(ReadError::Storage(error)) => Some(error),
            Err(other) => panic!("{other}"),
        }
    }

    fn assert_sound(&self) {
        self.follower.checkpoint().unwrap();
        assert_eq!(self.follower.status().version_bytes, 0);
        assert!(self.follower.scrub_now().unwrap().proven);
        assert_eq!(self.follower.damaged(), []);
        check(&self.follower);
        assert!(contents(&self.follower, "t") == contents(&self.leader, "t"));
    }
}

#[test]
fn pages_that_a_checkpoint_has_written_are_not_read_again() {
    let (sim, pair) = Pair::simulated(LARGE_BYTES);
    sim.plan(Trouble::new(Fault::FailRead).of("data"));
    pair.put((0..KEYS).step_by(60), 2);
    assert!(contents(&pair.follower, "t") == contents(&pair.leader, "t"));
    assert_eq!(sim.faults_happened(), 0);
    sim.forget_troubles();
    pair.assert_sound();
}

#[test]
fn a_checkpoint_does_not_compare_a_block_that_has_changed() {
    let (sim, pair) = Pair::simulated(LARGE_BYTES);
    // These give whole images, and diffs.
    pair.put(0..500, 2);
    pair.put((500..1_000).step_by(5), 2);
    sim.plan(Trouble::new(Fault::FailRead).of("data").times(1_000));
    pair.leader.checkpoint().unwrap();
    pair.follower.checkpoint().unwrap();
    // Only the superblock and a few other pages keep their second block, and over 30 leaves do not.
    let reads = sim.faults_happened();
    assert!((2..10).contains(&reads), "{reads}");
}

#[test]
fn cached_pages_yield_to_versions() {
    let (_, pair) = Pair::simulated(SMALL_BYTES);
    contents(&pair.follower, "t");
    assert!(pair.follower.status().cached_bytes > SMALL_BYTES * 9 / 10);
    pair.put((0..KEYS).step_by(150), 1);
    let status = pair.follower.status();
    assert!(status.version_bytes > SMALL_BYTES / 2);
    assert!(status.cached_bytes + status.version_bytes <= SMALL_BYTES);
    pair.assert_sound();
}

#[test]
fn a_page_that_an_old_reader_has_cached_does_not_outlive_the_checkpoint() {
    for is_freed in [false, true] {
        let (_, pair) = Pair::simulated(LARGE_BYTES);
        let leaf = pair.leaf();
        let checksum = || pair.leader.read().page(leaf).unwrap().checksum();
        let old = checksum();
        let reader = pair.leader.read();
        if is_freed {
            commit(&pair.leader, |txn| _ = txn.drop_tree("t").unwrap()).unwrap();
        } else {
            pair.put([0], 1);
        }
        let new = checksum();
        assert_ne!(new, old);
        assert_eq!(reader.page(leaf).unwrap().checksum(), old);
        drop(reader);
        pair.leader.checkpoint().unwrap();
        assert_eq!(checksum(), new);
    }
}

#[test]
fn the_scrub_finds_rot_under_a_cached_page_and_repairs_it_without_a_peer() {
    let (sim, pair) = Pair::simulated(LARGE_BYTES);
    sim.flip_bit(Path::new(FOLLOWERS_DATA), offset_of(pair.leaf()) + 3_000, 1);
    assert!(pair.followers_error().is_none());
    assert_eq!(pair.follower.scrub_now().unwrap().found, 1);
    assert_eq!(pair.follower.damaged(), []);
    pair.follower.core.store().data.forget_verified();
    pair.assert_sound();
}

#[test]
fn a_page_is_verified_again_after_its_eviction() {
    let (sim, pair) = Pair::simulated(SMALL_BYTES);
    let leaf = pair.leaf();
    assert!(pair.followers_error().is_none());
    sim.flip_bit(Path::new(FOLLOWERS_DATA), offset_of(leaf) + 3_000, 1);
    pair.put((1_000..KEYS).step_by(30), 1);
    // A rejected page must not get into the cache either.
    for _ in 0..2 {
        assert!(matches!(
            pair.followers_error(),
            Some(StorageError::DamagedPage { .. })
        ));
    }

    let copy = pair.leader.copies_of_page(leaf).unwrap().remove(0);
    pair.follower.repair_page(leaf, copy.bytes()).unwrap();
    pair.assert_sound();
}

#[test]
fn a_checkpoint_overwrites_rot_in_the_half_of_a_cached_page_that_has_not_changed() {
    for offset in [3_000, 6_000] {
        for key in [0, 25] {
            let (sim, pair) = Pair::simulated(LARGE_BYTES);
            sim.flip_bit(
                Path::new(FOLLOWERS_DATA),
                offset_of(pair.leaf()) + offset,
                1,
            );
            pair.put([key], 1);
            pair.follower.checkpoint().unwrap();
            assert_eq!(pair.follower.scrub_now().unwrap().found, 0);
        }
    }
}

#[test]
fn a_bit_that_flips_in_the_leaders_cache_does_not_reach_the_log() {
    let (_, pair) = Pair::simulated(LARGE_BYTES);
    let leaf = pair.leaf();
    let store = pair.leader.core.store();
    let cache = store.data.cache().unwrap();
    let mut page = cache.get(leaf).unwrap();
    Arc::make_mut(&mut page).bytes_mut()[3_000] ^= 1;
    cache.insert(leaf, page);

    let mut batch = pair.leader.begin_batch().unwrap();
    batch.begin_txn();
    batch.put("t", &[0; 4], &[1; 250]).unwrap();
    batch.commit_txn();
    let error = batch.seal(1).unwrap_err().to_string();
    assert!(error.contains("was damaged in memory"), "{error}");
    pair.put([0], 1);
    pair.assert_sound();
}

#[test]
#[ignore = "long"]
fn readers_see_their_snapshot_while_checkpoints_fill_the_cache() {
    let home = tempfile::tempdir().unwrap();
    let pair = Pair::on(Arc::new(RealDisk::new()), home.path(), 4 << 20);
    let keys = || (0..KEYS).step_by(30);
    let is_over = AtomicBool::new(false);
    let read = || {
        let snapshot = pair.follower.read();
        let version = |key: u32| {
            snapshot
                .get("t", &key.to_be_bytes())
                .unwrap()
                .unwrap()
                .version
        };
        assert!(keys().all(|key| version(key) == snapshot.txn_id()));
    };
    let checkpoint = || _ = pair.follower.checkpoint().unwrap();
    let repeat = |step: &dyn Fn()| {
        while !is_over.load(Ordering::Relaxed) {
            step();
        }
    };

    pair.put(keys(), 1);
    std::thread::scope(|scope| {
        scope.spawn(|| repeat(&read));
        scope.spawn(|| repeat(&checkpoint));
        let written = scope
            .spawn(|| (2..100).for_each(|byte| pair.put(keys(), byte)))
            .join();
        is_over.store(true, Ordering::Relaxed);
        written.unwrap();
    });
    assert_eq!(pair.follower.damage_counts().found, 0);
    pair.assert_sound();
}
