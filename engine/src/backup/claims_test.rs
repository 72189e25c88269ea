//! A backup holds every commit up to the time that it claims, and nothing that is not committed.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_disk::ids::{LogId, TxnId};
use parking_lot::Mutex;

use super::crash_test::as_disk;
use super::history::has_diverged;
use super::rig_test::{BackupWorkload, MapStore, TestClock, ignore_progress, new_engine, small};
use super::sketch_test::{append_txn, commit_txn};
use super::{BackupOptions, Backups, Clock, Followed, Position};
use crate::engine::Engine;

const HOUR: Duration = Duration::from_secs(3600);

/// The clock of a node that has every commit only up to a moment ago.
struct BusyNode {
    time: TestClock,
    engine: Engine,
    /// The date and the id of each commit, including those that the node has not got.
    commits: Mutex<Vec<(u64, TxnId)>>,
    /// After so many readings, a transaction commits just before each further one.
    quiet_readings: Mutex<usize>,
    /// The time at which the node was cut off.
    cut_off_micros: Mutex<Option<u64>>,
}

impl BusyNode {
    fn commit(&self, bytes: usize) {
        let commit = commit_txn(&self.engine, &self.time, bytes);
        self.commits.lock().push(commit);
    }

    /// The other nodes commit a transaction that this one does not get.
    fn cut_off(&self) {
        let now_micros = self.time.wall_micros();
        *self.cut_off_micros.lock() = Some(now_micros);
        let missed = self.engine.applied().txn_id.next();
        self.commits.lock().push((now_micros + 1, missed));
        self.time.pass(HOUR);
    }
}

impl Clock for BusyNode {
    fn elapsed(&self) -> Duration {
        self.time.elapsed()
    }

    fn wall_micros(&self) -> u64 {
        self.time.wall_micros()
    }

    fn complete_micros(&self) -> u64 {
        let mut quiet_readings = self.quiet_readings.lock();
        if *quiet_readings == 0 {
            self.commit(1);
        } else {
            *quiet_readings -= 1;
        }
        self.cut_off_micros
            .lock()
            .unwrap_or(self.time.wall_micros())
    }

    fn sleep(&self, duration: Duration) {
        self.time.sleep(duration);
    }

    fn draw(&self) -> u128 {
        self.time.draw()
    }
}

/// A node with a full backup that is large enough for some increments, and a commit after it.
fn backed_up_node() -> (Arc<BusyNode>, Backups) {
    let node = Arc::new(BusyNode {
        time: TestClock::default(),
        engine: new_engine(&as_disk(&SimDisk::new(1)), 9),
        commits: Mutex::default(),
        quiet_readings: Mutex::new(usize::MAX),
        cut_off_micros: Mutex::default(),
    });
    let options = BackupOptions {
        compress: false,
        ..small()
    };
    let backups = Backups::with(Arc::new(MapStore::default()), node.clone(), options);
    node.commit(60_000);
    backups.full(&node.engine, &mut ignore_progress).unwrap();
    node.commit(1);
    (node, backups)
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Full,
    Incremental,
    /// A continuous backup that ends after so many steps.
    Continuous(usize),
}

const KINDS: [Kind; 5] = [
    Kind::Full,
    Kind::Incremental,
    Kind::Continuous(1),
    Kind::Continuous(2),
    Kind::Continuous(3),
];

fn back_up(backups: &Backups, engine: &Engine, kind: Kind) {
    match kind {
        Kind::Full => drop(backups.full(engine, &mut ignore_progress).unwrap()),
        Kind::Incremental => {
            let report = backups.incremental(engine, &mut ignore_progress).unwrap();
            assert_eq!(report.full_because, None);
        }
        Kind::Continuous(steps) => {
            let mut follower = backups.follow(engine, 2 * HOUR).unwrap().unwrap();
            for _ in 0..steps {
                assert_eq!(follower.step(Duration::ZERO).unwrap(), Followed::Nothing);
            }
            follower.end().unwrap();
        }
    }
}

#[track_caller]
fn assert_claims_hold(node: &BusyNode, backups: &Backups, kind: Kind) {
    let catalog = backups.list().unwrap();
    assert!(catalog.manifests().count() > 1);
    for manifest in catalog.manifests() {
        for (micros, txn_id) in node.commits.lock().iter() {
            let is_claimed = *micros <= manifest.as_of_micros;
            let is_held = txn_id.0 <= manifest.end.txn_id;
            assert!(is_held || !is_claimed, "{kind:?} lacks txn {txn_id}");
        }
    }
}

#[test]
fn a_commit_just_before_a_reading_of_the_clock_is_held_or_not_claimed() {
    for kind in KINDS {
        for quiet_readings in 0..3 {
            let (node, backups) = backed_up_node();
            *node.quiet_readings.lock() = quiet_readings;
            back_up(&backups, &node.engine, kind);
            assert_claims_hold(&node, &backups, kind);
        }
    }
}

#[test]
fn a_node_that_is_cut_off_claims_no_later_time() {
    for kind in KINDS {
        let (node, backups) = backed_up_node();
        node.commit(1);
        node.cut_off();
        back_up(&backups, &node.engine, kind);
        assert_claims_hold(&node, &backups, kind);
    }
}

#[test]
fn a_durable_frame_that_is_not_applied_is_in_no_backup() {
    for kind in KINDS {
        let (node, backups) = backed_up_node();
        append_txn(&node.engine, &node.time, 1);
        back_up(&backups, &node.engine, kind);
        let applied = Position::of(&node.engine.applied());
        let catalog = backups.list().unwrap();
        for chain in &catalog.chains {
            assert_eq!(chain.newest().manifest.end, applied, "{kind:?}");
        }
    }
}

#[test]
fn the_end_of_a_backup_shows_another_history_by_the_table() {
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&as_disk(&SimDisk::new(1)), 9), 5);
    let engine = workload.engine.clone();
    let has_purged_two = || engine.oldest_frame().0 >= 2;
    for changes in 0.. {
        if has_purged_two() {
            break;
        }
        assert!(changes < 10_000, "the journal is never purged");
        workload.change(1, &time);
    }
    let _journal = engine.pin("test", engine.oldest_frame(), u64::MAX).unwrap();
    workload.change(2, &time);
    let own = Position::of(&engine.applied());
    // The verdicts for a lower term, the same term and a higher one.
    let by_term = |near: LogId, index: u64, chain| {
        [near.term.0 - 1, near.term.0, near.term.0 + 1].map(|term| {
            let end = Position {
                term: Some(term),
                index: Some(index),
                chain,
                ..own
            };
            has_diverged(&engine, &end)
        })
    };

    let applied = own.log_id().unwrap();
    assert_eq!(
        by_term(applied, applied.index.0 + 1, 0),
        [true, false, false]
    );
    for index in [applied.index, engine.oldest_frame()] {
        let entry = engine.log_id(index).unwrap();
        let chain = engine.chain_at(index).unwrap();
        assert_eq!(by_term(entry, index.0, chain), [true, false, true]);
        assert_eq!(by_term(entry, index.0, !chain), [true; 3]);
    }
    let purged = engine.log_state().last_purged.unwrap();
    assert_eq!(by_term(purged, 0, 0), [false, false, true]);
}
