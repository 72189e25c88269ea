//! Puts that patch their page in place, and all who must not notice it.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::DatabaseId;
use calamus_disk::{Disk, SimDisk};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Batch, ReadTxn, Staged};
use crate::engine::rig_test::{append, check, commit, frame_of, identity, options};
use crate::engine::{Engine, EngineOptions};

const KEYS: usize = 200;
const VALUE_BYTES: usize = 250;

struct Pair {
    leader: Engine,
    follower: Engine,
}

impl Pair {
    /// Every key has a value of zeros.
    fn new() -> Self {
        Self::caching(None)
    }

    fn caching(page_cache_bytes: Option<usize>) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let options = EngineOptions {
            page_cache_bytes,
            ..options()
        };
        let [leader, follower] = [(1, "/n1"), (2, "/n2")].map(|(id, home)| {
            Engine::create(
                disk.clone(),
                Path::new(home),
                &identity(id),
                DatabaseId(9),
                options,
            )
            .unwrap()
        });
        let frame = commit(&leader, |txn| {
            txn.create_tree("t").unwrap();
            (0..KEYS).for_each(|key| put(txn, key, 0));
        });
        let frame = frame.unwrap();
        append(&follower, vec![frame.clone()]);
        follower.apply(&frame).unwrap();
        Self { leader, follower }
    }

    fn both(&self) -> [&Engine; 2] {
        [&self.leader, &self.follower]
    }

    fn stage(&self, work: impl FnOnce(&mut Batch)) -> Staged {
        let mut batch = self.leader.begin_batch().unwrap();
        batch.begin_txn();
        work(&mut batch);
        batch.commit_txn();
        batch.seal(1).unwrap().unwrap()
    }

    fn apply(&self, staged: &Staged) {
        let frame = frame_of(&self.leader, staged);
        for engine in self.both() {
            append(engine, vec![frame.clone()]);
            engine.apply(&frame).unwrap();
        }
    }
}

fn put(txn: &mut Batch, key: usize, byte: u8) {
    txn.put("t", &key.to_be_bytes(), &[byte; VALUE_BYTES])
        .unwrap();
}

fn byte_of(snapshot: &ReadTxn, key: usize) -> u8 {
    let entry = snapshot.get("t", &key.to_be_bytes()).unwrap().unwrap();
    let value = entry.value.to_vec().unwrap();
    assert_eq!(value, [value[0]; VALUE_BYTES]);
    value[0]
}

fn address_of(engine: &Engine, key: usize) -> usize {
    let snapshot = engine.read();
    let entry = snapshot.get("t", &key.to_be_bytes()).unwrap().unwrap();
    entry.value.as_slice().unwrap().as_ptr().addr()
}

#[test]
fn a_page_is_copied_only_for_a_reader() {
    let pair = Pair::new();
    let addresses = || pair.both().map(|engine| address_of(engine, 7));
    let before = addresses();
    pair.apply(&pair.stage(|txn| put(txn, 7, 1)));
    assert_eq!(addresses(), before);

    let readers = pair.both().map(|engine| engine.read());
    pair.apply(&pair.stage(|txn| put(txn, 7, 2)));
    assert_eq!(readers.each_ref().map(|reader| byte_of(reader, 7)), [1, 1]);
    assert_eq!(pair.both().map(|engine| byte_of(&engine.read(), 7)), [2, 2]);
}

#[test]
fn a_cached_page_is_patched_without_a_copy() {
    let pair = Pair::caching(Some(16 << 20));
    let addresses = || pair.both().map(|engine| address_of(engine, 7));
    let before = addresses();
    for engine in pair.both() {
        engine.checkpoint().unwrap();
    }
    let staged = pair.stage(|txn| put(txn, 7, 1));
    assert_eq!(byte_of(&pair.leader.read(), 7), 0);
    pair.apply(&staged);
    assert_eq!(addresses(), before);
}

#[test]
fn a_patch_and_a_copy_give_the_same_record() {
    let pair = Pair::new();
    for key in 0..KEYS {
        let patched = pair.stage(|txn| put(txn, key, 1));
        pair.leader.drop_staged();
        let copied = pair.stage(|txn| {
            put(txn, key, 1);
            txn.get("t", &key.to_be_bytes()).unwrap();
        });
        pair.leader.drop_staged();
        assert_eq!(patched.payload.bytes(), copied.payload.bytes(), "key {key}");
    }
}

#[test]
#[ignore = "long"]
fn patches_agree_with_a_model_through_rollbacks_readers_and_checkpoints() {
    for seed in 0..45 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let pair = Pair::caching([None, Some(1 << 20), Some(100_000)][seed as usize % 3]);
        let mut applied = [0; KEYS];
        let mut staged: Vec<(Staged, [u8; KEYS])> = Vec::new();
        let mut readers = Vec::new();
        for _ in 0..300 {
            let engine = pair.both()[random.random_range(0..2)];
            match random.random_range(0..20) {
                0 => {
                    pair.leader.drop_staged();
                    staged.clear();
                }
                1 => _ = engine.checkpoint().unwrap(),
                2 => readers.push((engine.read(), applied)),
                3..6 => {
                    let (reader, expected) = readers.pop().unwrap_or((engine.read(), applied));
                    assert_eq!(std::array::from_fn(|key| byte_of(&reader, key)), expected);
                }
                6..14 if !staged.is_empty() => {
                    let (batch, state) = staged.remove(0);
                    pair.apply(&batch);
                    applied = state;
                }
                _ => {
                    let mut state = staged.last().map_or(applied, |(_, state)| *state);
                    let batch = pair.stage(|txn| put_and_undo(txn, &mut state, &mut random));
                    staged.push((batch, state));
                }
            }
        }

        readers.clear();
        pair.leader.drop_staged();
        for engine in pair.both() {
            check(engine);
            engine.checkpoint().unwrap();
            assert_eq!(engine.status().version_bytes, 0);
            check(engine);
        }
    }
}

/// Makes a few puts that stay, each followed by one that is rolled back.
fn put_and_undo(txn: &mut Batch, state: &mut [u8; KEYS], random: &mut SmallRng) {
    for _ in 0..random.random_range(1..4) {
        let key = random.random_range(0..KEYS);
        state[key] = random.random();
        put(txn, key, state[key]);
        let savepoint = txn.savepoint();
        put(txn, random.random_range(0..KEYS), random.random());
        txn.rollback_to(savepoint).unwrap();
    }
}

#[test]
fn a_patched_page_that_is_damaged_in_memory_is_not_written() {
    let pair = Pair::new();
    pair.apply(&pair.stage(|txn| put(txn, 7, 1)));
    pair.follower
        .core
        .store()
        .versions
        .damage_patched_pages(4_000);

    let before = pair.follower.checkpointed();
    let error = pair.follower.checkpoint().unwrap_err().to_string();
    assert!(error.contains("was damaged in memory"), "{error}");
    assert_eq!(pair.follower.checkpointed(), before);
    pair.leader.checkpoint().unwrap();
}

#[test]
fn a_leader_makes_no_diff_from_a_page_that_is_damaged_in_memory() {
    let pair = Pair::new();
    pair.apply(&pair.stage(|txn| put(txn, 7, 1)));
    pair.leader
        .core
        .store()
        .versions
        .damage_patched_pages(4_000);

    let mut batch = pair.leader.begin_batch().unwrap();
    batch.begin_txn();
    batch.delete("t", &7_usize.to_be_bytes()).unwrap();
    batch.commit_txn();
    let error = batch.seal(1).unwrap_err().to_string();
    assert!(error.contains("was damaged in memory"), "{error}");
}
