//! Random lives of a leader and a follower. `CALAMUS_SEED` sets the first seed, and `CALAMUS_CASES`
//! the number of lives.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::sim::{LARGE_SECTOR_BYTES, SECTOR_BYTES};
use calamus_disk::{CrashChoice, RealDisk, SimDisk};
use calamus_engine::journal::FrameKind;
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::engine_driver::{Failure, caught, env_number, small_options};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[test]
#[ignore = "long"]
fn lives_agree_with_the_model() {
    run_lives("lives_agree", 60, false);
}

/// Real files have no power cuts, but their memory map shows a reader every write of a checkpoint.
#[test]
#[ignore = "long"]
fn lives_on_real_files_agree_with_the_model() {
    run_lives("lives_on_real_files", 48, true);
}

fn run_lives(test: &str, default_cases: u64, real_files: bool) {
    let first = env_number("CALAMUS_SEED").unwrap_or(1);
    let cases = env_number("CALAMUS_CASES").unwrap_or(default_cases);
    let started = std::time::Instant::now();
    let mut tally = Tally::new();
    for seed in first..first + cases {
        let home = real_files.then(|| tempfile::tempdir().expect("a temporary directory"));
        let mut trace = Vec::new();
        let result = caught(|| {
            Life::begin(
                seed,
                home.as_ref().map(AsRef::as_ref),
                &mut tally,
                &mut trace,
            )?
            .run()
        });
        if let Err(what) = result {
            let last = &trace[trace.len().saturating_sub(30)..];
            panic!(
                "the life of seed {seed} failed: {what}\nthe last steps were: {last:#?}\nrun it \
                 again: CALAMUS_SEED={seed} CALAMUS_CASES=1 tests/run --all tests {test}"
            );
        }
    }
    println!(
        "model: {cases} cases from seed {first} agree, in {:.1?}: {tally:?}",
        started.elapsed()
    );
}

/// How often each event happened.
type Tally = BTreeMap<&'static str, usize>;

struct Life<'a> {
    random: StdRng,
    max_value_bytes: u32,
    real_files: bool,
    pair: Pair,
    needs_leader: bool,
    /// The log length after a batch that was staged on a broken chain. It must be applied before
    /// the next is staged.
    barrier: usize,
    tally: &'a mut Tally,
    trace: &'a mut Vec<String>,
}

impl<'a> Life<'a> {
    /// Creates two nodes with random options, in `home` or on simulated disks.
    fn begin(
        seed: u64,
        home: Option<&Path>,
        tally: &'a mut Tally,
        trace: &'a mut Vec<String>,
    ) -> Result<Self, Failure> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut options = small_options();
        if random.random_ratio(1, 5) {
            // With this limit, readers expire and recovery runs checkpoints.
            options.version_bytes_limit = 256 << 10;
        }
        if random.random_ratio(1, 2) {
            options.retention_bytes = 100 << 10;
        }
        let mut create = |raft_id: u64| {
            let unit_bytes = if random.random() {
                SECTOR_BYTES
            } else {
                LARGE_SECTOR_BYTES
            };
            let mut node = Node::new(&SimDisk::with_unit(seed ^ raft_id, unit_bytes), options);
            node.sim.set_short_io(random.random());
            if random.random_ratio(3, 4) {
                node.options.split_percent = random.random_range(20..80);
            }
            if let Some(home) = home {
                // Only a real file can be mapped.
                node.options.page_cache_bytes = None;
                (node.disk, node.directory) =
                    (Arc::new(RealDisk::new()), home.join(raft_id.to_string()));
            }
            node.create(raft_id)
        };
        let pair = Pair::new([create(1)?, create(2)?]);
        let real_files = home.is_some();
        let max_value_bytes = if random.random_ratio(1, 4) {
            150_000
        } else {
            30_000
        };
        Ok(Self {
            random,
            max_value_bytes,
            real_files,
            pair,
            needs_leader: false,
            barrier: 0,
            tally,
            trace,
        })
    }

    fn count(&mut self, event: &'static str, times: usize) {
        *self.tally.entry(event).or_default() += times;
    }

    fn run(&mut self) -> Result<(), Failure> {
        for _ in 0..self.random.random_range(20..=70) {
            self.count("steps", 1);
            let done = if self.needs_leader {
                self.elect()
            } else {
                self.step()
            };
            self.recover_after(done)?;
            if self.real_files {
                self.pair
                    .nodes
                    .iter_mut()
                    .try_for_each(Node::check_readers)?;
            }
        }
        self.end()
    }

    /// Triggers the scheduled power cuts, then checks that the nodes converge.
    fn end(&mut self) -> Result<(), Failure> {
        for node in 0..2 {
            if self.pair.nodes[node].power_cut_scheduled() {
                self.power_cut(node)?;
            }
        }
        while self.needs_leader {
            let done = self.elect();
            self.recover_after(done)?;
        }
        self.trace.push("finish".into());
        let committed_log = self.pair.nodes[self.pair.leader].log.clone();
        self.count("entries", committed_log.len());
        self.count(
            "void_records",
            committed_log.iter().filter(|entry| entry.void).count(),
        );
        self.pair.finish()
    }

    /// Recovers the nodes that lost power. Only then is a failure of the step expected.
    fn recover_after(&mut self, done: Result<(), Failure>) -> Result<(), Failure> {
        let gone: Vec<usize> = (0..2)
            .filter(|node| self.pair.nodes[*node].power_is_gone())
            .collect();
        if gone.is_empty() {
            return done;
        }
        gone.into_iter().try_for_each(|node| self.power_cut(node))
    }

    fn power_cut(&mut self, node: usize) -> Result<(), Failure> {
        let choice = match self.random.random_range(0..6) {
            0 => CrashChoice::LoseAll,
            1 => CrashChoice::KeepAll,
            _ => CrashChoice::Seeded(self.random.random()),
        };
        let again = self
            .random
            .random_ratio(1, 4)
            .then(|| self.random.random_range(0..25));
        self.trace.push(format!(
            "power cut of {node}: {choice:?}, once more within recovery: {again:?}"
        ));
        self.count("power_cuts", 1);
        self.count("cuts_in_recovery", usize::from(again.is_some()));
        self.needs_leader |= node == self.pair.leader;
        self.pair.power_cut(node, choice, again)
    }

    fn elect(&mut self) -> Result<(), Failure> {
        let able: Vec<usize> = (0..2).filter(|node| self.pair.may_lead(*node)).collect();
        assert!(
            !able.is_empty(),
            "the previous leader has all committed entries"
        );
        let node = able[self.random.random_range(0..able.len())];
        self.trace.push(format!("{node} leads"));
        self.count("elections", 1);
        // The flag stays set if the power fails during the election.
        self.needs_leader = true;
        self.pair.elect(node)?;
        self.needs_leader = false;
        Ok(())
    }

    /// Stages a batch as the merger does: on an unbroken chain, or alone. A record that does not
    /// build on the applied state is void, and a record staged on top of a void one must never
    /// reach the log.
    fn stage(&mut self) -> Result<(), Failure> {
        let leader = self.pair.leader();
        let whole = leader.chain_is_whole();
        if !whole && leader.applied < self.barrier {
            return Ok(());
        }
        let staged = leader.stage_random(&mut self.random, self.max_value_bytes)?;
        self.count("batches", staged.into());
        if !whole {
            self.pair.send(true)?;
            self.barrier = self.pair.leader().log.len();
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Failure> {
        let node = self.random.random_range(0..2);
        let draw = self.random.random_range(0..100);
        self.trace.push(format!("{draw} on {node}"));
        match draw {
            0..30 => {
                for _ in 0..self.random.random_range(1..=3) {
                    self.stage()?;
                }
                if self.random.random_ratio(3, 4) {
                    self.pair.send(self.random.random())
                } else {
                    Ok(())
                }
            }
            30..42 => {
                let upto = self
                    .random
                    .random_range(self.pair.committed_log.len()..=self.pair.leader().log.len());
                self.pair.commit(upto);
                Ok(())
            }
            42..54 => {
                let most = if self.random.random() {
                    usize::MAX
                } else {
                    self.random.random_range(1..4)
                };
                self.pair.replicate(most)
            }
            54..68 => {
                let most = if self.random.random() {
                    usize::MAX
                } else {
                    self.random.random_range(1..4)
                };
                self.pair.apply(node, most)
            }
            68..75 => {
                self.count("checkpoints", 1);
                self.pair.nodes[node].checkpoint()
            }
            75..78 => {
                let engine = self.pair.nodes[node].engine();
                let checkpointed = engine
                    .checkpointed()
                    .log_id
                    .map_or(0, |id| id.index.0 as usize + 1);
                self.pair.nodes[node].purge(checkpointed)
            }
            78..81 => {
                self.count("rejections", 1);
                self.pair.leader().drop_staged();
                Ok(())
            }
            81..83 => self.elect(),
            83..85 => self.pair.send_other(FrameKind::Membership, vec![draw; 20]),
            85..88 => {
                self.pair.nodes[node].open_reader();
                Ok(())
            }
            88..90 => {
                let readers = &mut self.pair.nodes[node].readers;
                readers.drain(..readers.len().div_ceil(2));
                Ok(())
            }
            90..92 => {
                self.pair.nodes[node].check_readers()?;
                self.pair.nodes[node].check()
            }
            92..94 => self.reopen(node),
            94..95 => self.seed(),
            _ if self.real_files => {
                // Instead of a power cut, open a reader whose pages are all in the map.
                self.pair.nodes[node]
                    .checkpoint()
                    .map(|()| self.pair.nodes[node].open_reader())
            }
            _ => {
                let operations = self.random.random_range(0..60);
                self.trace.push(format!(
                    "the power of {node} fails after {operations} operations"
                ));
                self.pair.nodes[node].power_ends_after(operations);
                Ok(())
            }
        }
    }

    /// A restarted leader needs a new term.
    fn reopen(&mut self, node: usize) -> Result<(), Failure> {
        self.count("reopenings", 1);
        self.needs_leader |= node == self.pair.leader;
        self.pair.nodes[node].reopen()
    }

    /// Seeds the follower while the leader keeps writing. Half of the streams are interrupted and
    /// resumed.
    fn seed(&mut self) -> Result<(), Failure> {
        self.count("seedings", 1);
        let random = &mut self.random;
        let pieces = if random.random() {
            u32::MAX
        } else {
            random.random_range(2..6)
        };
        self.pair.seed(pieces, &mut |pair, chunk| {
            if chunk >= 6 || random.random() {
                return Ok(());
            }
            if pair.leader().chain_is_whole() {
                pair.leader().stage_random(random, self.max_value_bytes)?;
            }
            pair.settle()?;
            if random.random() {
                pair.leader().checkpoint()
            } else {
                Ok(())
            }
        })
    }
}
