//! Pages whose changes wait in a backlog: their memory, damage under them, and a wrong patch.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, PageNumber};
use calamus_disk::{Disk, Fault, RealDisk, SimDisk, Trouble};

use super::backlog::Entry;
use super::offset_of;
use super::patch::Patch;
use super::rebuild::UNREADABLE_ATTEMPTS;
use crate::engine::rig_test::{append, check, commit, contents, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::tree::btree::{self, PageSource, ReadError, ValueLocation};
use crate::tree::page::{PAGE_BYTES, Page};

const KEYS: u32 = 6_000;
const FOLLOWERS_DATA: &str = "/n2/g1/data";

struct Pair {
    leader: Engine,
    follower: Engine,
}

impl Pair {
    /// Both defer all that they can, and have all keys in their data files.
    fn on(disk: Arc<dyn Disk>, home: &Path) -> Self {
        let options = EngineOptions {
            defer_from_bytes: Some(0),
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

    fn simulated() -> (SimDisk, Self) {
        let sim = SimDisk::new(1);
        (sim.clone(), Self::on(Arc::new(sim), Path::new("/")))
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
fn scattered_puts_take_a_fraction_of_their_pages_and_no_read_on_a_follower() {
    let (sim, pair) = Pair::simulated();
    // This brings page 0 into memory.
    pair.put([0], 1);
    sim.plan(Trouble::new(Fault::FailRead).of("n2"));
    pair.put((0..KEYS).step_by(60), 2);
    assert_eq!(sim.faults_happened(), 0);
    sim.forget_troubles();

    for engine in [&pair.leader, &pair.follower] {
        assert!(engine.status().version_bytes < 100 * PAGE_BYTES / 8);
    }
    pair.assert_sound();
}

#[test]
fn a_busy_page_ends_its_backlog_and_an_old_reader_keeps_it() {
    let (_, pair) = Pair::simulated();
    pair.put([0], 1);
    let reader = pair.follower.read();
    (2..200).for_each(|byte| pair.put([0], byte));
    assert!(pair.follower.status().version_bytes < 7 * PAGE_BYTES);

    let entry = reader.get("t", &[0; 4]).unwrap().unwrap();
    assert_eq!(entry.value.to_vec().unwrap(), [1; 250]);
}

#[test]
fn rot_under_a_backlog_is_never_served_and_a_peer_that_has_moved_on_repairs_it() {
    for checkpoints_first in [false, true] {
        let (sim, pair) = Pair::simulated();
        let leaf = pair.leaf();
        sim.flip_bit(Path::new(FOLLOWERS_DATA), offset_of(leaf) + 3_000, 1);
        pair.put([0], 1);
        if checkpoints_first {
            pair.follower.checkpoint().unwrap();
            assert_eq!(pair.follower.damaged().len(), 1);
        }
        pair.put([1], 2);
        pair.leader.checkpoint().unwrap();
        assert!(matches!(
            pair.followers_error(),
            Some(StorageError::DamagedPage { .. })
        ));
        assert!(!pair.follower.has_outdated_damage());
        assert!(pair.follower.repair_page(leaf, &[0; PAGE_BYTES]).is_err());

        let copy = pair.leader.copies_of_page(leaf).unwrap().remove(0);
        pair.put([2], 3);
        pair.follower.repair_page(leaf, copy.bytes()).unwrap();
        assert!(pair.followers_error().is_none() && pair.follower.has_outdated_damage());
        pair.assert_sound();
    }
}

#[test]
fn a_passing_read_error_in_a_checkpoint_loses_nothing() {
    let (sim, pair) = Pair::simulated();
    pair.put([0, 3_000], 1);
    let before = pair.follower.checkpointed();
    sim.plan(Trouble::new(Fault::FailRead).of("data").times(100));
    assert!(pair.follower.checkpoint().is_err());
    assert_eq!(pair.follower.checkpointed(), before);
    sim.forget_troubles();
    pair.assert_sound();
}

#[test]
fn a_page_that_stays_unreadable_does_not_stop_checkpoints_for_ever() {
    let (sim, pair) = Pair::simulated();
    let leaf = pair.leaf();
    pair.put([0], 1);
    sim.plan(Trouble::new(Fault::FailRead).of("data").times(10_000));
    let failures = (0..100)
        .take_while(|_| pair.follower.checkpoint().is_err())
        .count();
    assert_eq!(failures, UNREADABLE_ATTEMPTS as usize);
    sim.forget_troubles();
    assert!(matches!(
        pair.followers_error(),
        Some(StorageError::DamagedPage { .. })
    ));

    let copy = pair.leader.copies_of_page(leaf).unwrap().remove(0);
    pair.follower.repair_page(leaf, copy.bytes()).unwrap();
    pair.assert_sound();
}

#[test]
fn the_scrub_finds_rot_under_a_backlog() {
    let (sim, pair) = Pair::simulated();
    pair.put([0], 1);
    assert_eq!(pair.follower.scrub_now().unwrap().found, 0);
    sim.flip_bit(Path::new(FOLLOWERS_DATA), offset_of(pair.leaf()) + 3_000, 1);
    assert_eq!(pair.follower.scrub_now().unwrap().found, 1);
}

#[test]
fn a_patch_that_does_not_fit_an_intact_page_is_neither_served_nor_written() {
    let (_, pair) = Pair::simulated();
    pair.put([3_000], 1);
    let mut wrong = Page::zeroed();
    wrong.set_checksum(77);
    let entry = Entry {
        txn_id: pair.follower.applied().txn_id,
        checksum: 77,
        patch: Patch::of(&wrong, &[0..8, 16..20]),
    };
    let store = pair.follower.core.store();
    store.versions.defer(pair.leaf(), entry);

    let error = pair.followers_error().unwrap().to_string();
    assert!(
        error.contains("do not give the leader's checksum"),
        "{error}"
    );
    assert!(pair.follower.checkpoint().is_err());
    assert!(pair.follower.failure().is_some());
    let in_file = store.data.read_unverified(pair.leaf()).unwrap().unwrap();
    assert_ne!(in_file.checksum(), 77);
}

#[test]
#[ignore = "long"]
fn readers_rebuild_pages_while_checkpoints_write_them() {
    let home = tempfile::tempdir().unwrap();
    let pair = Pair::on(Arc::new(RealDisk::new()), home.path());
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
