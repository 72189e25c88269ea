//! Paced checkpoints with concurrent commits, on real files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use calamus_disk::{CountingDisk, RealDisk};
use calamus_kernel::simulated;

use super::EngineOptions;
use crate::Database;
use crate::engine::checkpoint::Speed;

const TREE: &str = "t";
/// The simulated time between two commits. The journal never looks idle.
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

fn open(directory: &Path, options: EngineOptions) -> (CountingDisk, Database) {
    let disk = CountingDisk::new(Arc::new(RealDisk::new()));
    let database = Database::open_with(Arc::new(disk.clone()), directory, options).unwrap();
    database.write(|txn| txn.create_tree(TREE)).unwrap();
    (disk, database)
}

/// Puts values of 1,000 bytes under keys that are spread over the tree.
fn put(database: &Database, from: u64, count: u64) {
    let put_all = |txn: &mut crate::Batch| {
        (from..from + count).try_for_each(|number| {
            let key = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
            txn.put(TREE, &key, &[number as u8; 1_000]).map(drop)
        })
    };
    database.write(put_all).unwrap();
}

#[simulated]
fn commits_continue_during_checkpoints() {
    let directory = tempfile::tempdir().unwrap();
    let options = EngineOptions {
        checkpoint_journal_bytes: 2 << 20,
        ..EngineOptions::default()
    };
    let (_, database) = open(directory.path(), options);
    let mut commits = 0_u64;
    let mut during = 0_u64;
    let began = Instant::now();
    while database.engine().status().checkpoints < 3 {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "{commits} commits, {during} of them during a checkpoint"
        );
        put(&database, commits * 4 % 4_000, 4);
        commits += 1;
        std::thread::sleep(COMMIT_INTERVAL);
        during += u64::from(database.engine().is_checkpointing());
    }
    // A paced checkpoint takes three quarters of the interval. At full speed it would overlap only
    // a few commits.
    assert!(
        during > commits / 10,
        "{during} of {commits} commits during a checkpoint"
    );
}

#[simulated]
#[ignore = "long"]
fn an_explicit_checkpoint_speeds_up_a_paced_one() {
    let directory = tempfile::tempdir().unwrap();
    // The journal never reaches this size, so an undisturbed checkpoint would take a minute.
    let options = EngineOptions {
        checkpoint_journal_bytes: 1 << 40,
        background: false,
        ..EngineOptions::default()
    };
    let (_, database) = open(directory.path(), options);
    for part in 0..20 {
        put(&database, part * 500, 500);
    }
    let stop = AtomicBool::new(false);
    let took = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut number = 0;
            while !stop.load(Ordering::Relaxed) {
                put(&database, number % 1_000, 1);
                number += 1;
                std::thread::sleep(COMMIT_INTERVAL);
            }
        });
        let spread = scope.spawn(|| database.engine().core.checkpoint_at(Speed::Spread).unwrap());
        while !database.engine().is_checkpointing() && !spread.is_finished() {
            std::thread::yield_now();
        }
        let began = Instant::now();
        database.engine().checkpoint().unwrap();
        let took = began.elapsed();
        assert!(spread.join().unwrap().pages > 500);
        stop.store(true, Ordering::Relaxed);
        took
    });
    assert!(took < Duration::from_secs(20), "{took:?}");
}

/// A single sync of all pages would stall the journal for its whole duration.
#[test]
#[ignore = "long"]
fn a_checkpoint_syncs_in_pieces() {
    let directory = tempfile::tempdir().unwrap();
    let options = EngineOptions {
        background: false,
        ..EngineOptions::default()
    };
    let (disk, database) = open(directory.path(), options);
    for (speed, pages_per_sync) in [(Speed::Full, 512), (Speed::Spread, 128)] {
        for part in 0..20 {
            put(&database, part * 500, 500);
        }
        let before = disk.snapshot();
        let pages = database.engine().core.checkpoint_at(speed).unwrap().pages as u64;
        let data = (disk.snapshot() - before).data;
        assert!(pages > 1_024, "{pages} pages");
        assert_eq!(
            data.syncs,
            pages / pages_per_sync + 1,
            "{speed:?}, {pages} pages"
        );
    }
}
