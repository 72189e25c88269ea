//! Random transactions on a few keys, their frames, and the state after each.
//!
//! Short values share a leaf, which is patched in place. Long ones take and free pages of their own,
//! so pages are reused, and the data file grows and shrinks.

use std::collections::BTreeMap;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::replica::{Engine, Frame, FrameKind, LogId};
use calamus_engine::{Batch, TxnId};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::disk;
use crate::search::pick;

pub const TREE: &str = "t";
pub const KEYS: u8 = 3;
const SHORT_BYTES: usize = 50;
const ONE_PAGE_BYTES: usize = 6_000;
const TWO_PAGES_BYTES: usize = 12_000;

pub type State = BTreeMap<u8, Vec<u8>>;
/// Keys with their new values. `None` deletes a key.
pub type Changes = Vec<(u8, Option<Vec<u8>>)>;

pub struct History {
    /// A closed database, whose data file holds the first of `states`.
    pub image: SimDisk,
    /// The transactions that follow it.
    pub txns: Vec<(Changes, Frame)>,
    pub states: BTreeMap<TxnId, State>,
}

impl History {
    pub fn random(random: &mut StdRng, txns: u8) -> Self {
        let (sim, engine) = disk::create();
        let mut states = BTreeMap::new();
        let mut state = State::new();
        let mut commit = |changes: Changes| {
            let frame = stage(&engine, engine.begin_batch().unwrap(), &changes);
            append_and_apply(&engine, &frame);
            for (key, value) in changes.clone() {
                match value {
                    Some(value) => state.insert(key, value),
                    None => state.remove(&key),
                };
            }
            states.insert(engine.applied().txn_id, state.clone());
            (changes, frame)
        };

        commit((0..KEYS).map(|key| put(random, key, 0)).collect());
        engine.checkpoint().unwrap();
        engine.sync_journal().unwrap();
        let image = sim.crash(CrashChoice::KeepAll);
        let txns = (1..=txns).map(|round| commit(changes(random, round)));
        let txns = txns.collect();
        Self {
            image,
            txns,
            states,
        }
    }
}

/// No two values of a history have the same bytes.
fn put(random: &mut StdRng, key: u8, round: u8) -> (u8, Option<Vec<u8>>) {
    let lengths = [SHORT_BYTES, SHORT_BYTES, ONE_PAGE_BYTES, TWO_PAGES_BYTES];
    let byte = 1 + round * KEYS + key;
    (key, Some(vec![byte; pick(random, &lengths)]))
}

fn changes(random: &mut StdRng, round: u8) -> Changes {
    let key = random.random_range(0..KEYS);
    let mut changes = vec![put(random, key, round)];
    if random.random_bool(0.3) {
        changes.push(((key + 1) % KEYS, None));
    }
    changes
}

/// Runs a transaction as a leader does, and returns its frame.
pub fn stage(engine: &Engine, mut batch: Batch, changes: &Changes) -> Frame {
    batch.begin_txn();
    batch.create_tree(TREE).unwrap();
    for (key, value) in changes {
        match value {
            Some(value) => drop(batch.put(TREE, &[*key], value).unwrap()),
            None => drop(batch.delete(TREE, &[*key]).unwrap()),
        }
    }
    batch.commit_txn();
    let staged = batch.seal(1).unwrap().expect("a value has changed");

    let end = engine.applied().log_end();
    let log_id = LogId::new(1, end.next_index().0);
    let commit = end.previous.map(|previous| previous.index);
    Frame::encode(FrameKind::Record, log_id, commit, end.chain, staged.payload)
}

/// The frame is not written before a checkpoint needs it, which saves steps.
pub fn append_and_apply(engine: &Engine, frame: &Frame) {
    engine.append_lazily(vec![frame.clone()]).unwrap();
    engine.apply(frame).unwrap();
}
