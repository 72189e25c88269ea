//! Several readers of different ages each see their own snapshot, whatever writes, checkpoints and
//! the other readers do to the page versions and to the cache.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::engine::rig_test::check;
use crate::engine::sim_rig_test::{SimNode, commit_staged, follow, small_options, stage};
use crate::tree::btree::TAIL_BYTES;
use crate::tree::page::PAGE_BYTES;
use crate::txn::{ReadTxn, Staged};

const KEYS: u8 = 4;
const MAX_READERS: usize = 4;
/// Values in a leaf, in one page of their own, and in two.
const LENGTHS: [usize; 4] = [50, 1_500, 5_000, 12_000];

type Model = BTreeMap<u8, Vec<u8>>;

fn tail_of(value: &[u8]) -> &[u8] {
    &value[value.len() - TAIL_BYTES..]
}

fn assert_sees(reader: &ReadTxn, model: &Model) {
    for key in 0..KEYS {
        let entry = reader.get("t", &[key]).unwrap();
        assert_eq!(entry.is_some(), model.contains_key(&key), "key {key}");
        if let Some(entry) = entry {
            assert_eq!(entry.value.tail().unwrap(), tail_of(&model[&key]));
            assert!(entry.value.to_vec().unwrap() == model[&key], "key {key}");
        }
    }
}

/// A leader and a follower, with the state that each snapshot and each staged batch must have.
struct Run {
    nodes: [SimNode; 2],
    applied: Model,
    staged: VecDeque<(Staged, Model)>,
    readers: Vec<([ReadTxn; 2], Model)>,
    random: StdRng,
}

impl Run {
    fn new(seed: u64, page_cache_bytes: Option<usize>) -> Self {
        let mut options = small_options();
        options.journal.segment_bytes = 256 << 10;
        options.page_cache_bytes = page_cache_bytes;
        let mut run = Self {
            nodes: [options; 2].map(SimNode::create),
            applied: Model::new(),
            staged: VecDeque::new(),
            readers: Vec::new(),
            random: StdRng::seed_from_u64(seed),
        };
        run.stage_change();
        run.commit_oldest();
        run
    }

    fn stage_change(&mut self) {
        let newest = self.staged.back().map(|(_, model)| model);
        let mut model = newest.unwrap_or(&self.applied).clone();
        let key = self.random.random_range(0..KEYS);
        let deletes = model.contains_key(&key) && self.random.random_ratio(1, 4);
        let length = LENGTHS[self.random.random_range(0..LENGTHS.len())];
        let byte: u8 = self.random.random();
        let staged = stage(&self.nodes[0].engine, |batch| {
            if deletes {
                batch.delete("t", &[key]).unwrap();
                model.remove(&key);
            } else {
                batch.put("t", &[key], &vec![byte; length]).unwrap();
                model.insert(key, vec![byte; length]);
            }
        });
        self.staged.push_back((staged, model));
    }

    fn commit_oldest(&mut self) {
        if let Some((staged, model)) = self.staged.pop_front() {
            let frame = commit_staged(&self.nodes[0].engine, &staged);
            follow(&self.nodes[1].engine, &[frame]);
            self.applied = model;
        }
    }

    fn step(&mut self) {
        match self.random.random_range(0..12) {
            0..3 => {
                self.stage_change();
                self.commit_oldest();
            }
            3 => self.stage_change(),
            4 => {
                self.nodes[0].engine.drop_staged();
                self.staged.clear();
            }
            5..8 if self.readers.len() < MAX_READERS => {
                let readers = self.nodes.each_ref().map(|node| node.engine.read());
                self.readers.push((readers, self.applied.clone()));
            }
            5..10 if !self.readers.is_empty() => {
                let place = self.random.random_range(0..self.readers.len().min(2));
                self.readers.remove(place);
            }
            _ => {
                for node in &self.nodes {
                    node.engine.checkpoint().unwrap();
                }
            }
        }
    }

    /// A read fills the cache and completes patches, so each reader sometimes leaves a step out.
    fn read(&mut self) {
        for (readers, model) in &self.readers {
            if self.random.random_ratio(1, 2) {
                assert_sees(&readers[0], model);
                assert_sees(&readers[1], model);
            }
        }
        if self.random.random_ratio(1, 2) {
            for node in &self.nodes {
                assert_sees(&node.engine.read(), &self.applied);
            }
        }
    }
}

fn compare_with_the_model(page_cache_bytes: Option<usize>) {
    for seed in 0..2 {
        println!("seed {seed}");
        let mut run = Run::new(seed, page_cache_bytes);
        for _ in 0..300 {
            run.step();
            run.read();
        }

        run.readers.clear();
        for node in &run.nodes {
            node.engine.drop_staged();
            node.engine.checkpoint().unwrap();
            assert_eq!(node.engine.status().version_bytes, 0);
            assert_eq!(node.engine.damage_counts().found, 0);
            check(&node.engine);
        }
        assert!(run.nodes[0].durable_data() == run.nodes[1].durable_data());
    }
}

#[test]
fn readers_without_a_cache_agree_with_a_model() {
    compare_with_the_model(None);
}

#[test]
fn readers_of_a_cache_that_evicts_agree_with_a_model() {
    compare_with_the_model(Some(24 * PAGE_BYTES));
}

#[test]
fn readers_of_a_cache_that_keeps_every_page_agree_with_a_model() {
    compare_with_the_model(Some(1_024 * PAGE_BYTES));
}

/// A scan copies the tails of 32 values at a time, and a follower decodes 16 diffs at a time.
#[test]
fn a_scan_of_many_long_values_has_the_tails_of_its_snapshot() {
    const VALUES: u8 = 70;
    let mut options = small_options();
    options.journal.segment_bytes = 1 << 20;
    options.page_cache_bytes = Some(1_024 * PAGE_BYTES);
    let [leader, follower] = [options; 2].map(SimNode::create);
    let value = |key: u8, round: u8| [vec![key; 4_999], vec![round]].concat();

    let mut readers = Vec::new();
    for round in 0..3 {
        let staged = stage(&leader.engine, |batch| {
            for key in 0..VALUES {
                batch.put("t", &[key], &value(key, round)).unwrap();
            }
        });
        follow(&follower.engine, &[commit_staged(&leader.engine, &staged)]);
        readers.push((follower.engine.read(), round));
        follower.engine.checkpoint().unwrap();

        for (reader, round) in &readers {
            let cursor = reader.cursor("t").unwrap().unwrap();
            let mut scan = cursor.into_scan(Bound::Unbounded, usize::from(VALUES));
            for key in 0..VALUES {
                assert!(scan.next().unwrap());
                assert_eq!(scan.value().tail().unwrap(), tail_of(&value(key, *round)));
            }
        }
    }
}
