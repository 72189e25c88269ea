//! Threads that increment one counter through a `Database`, with all its background tasks.
//!
//! - No increment is lost, and one that is rolled back leaves no trace.
//! - A thread reads its own commit, and a durable commit survives a power cut.
//! - Every thread gets its outcome without a timeout, also after a failed sync.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::replica::JournalMode;
use calamus_engine::{Batch, BatchError, Database, Durability, EngineOptions, WriteError};
use rand::RngExt;
use rand::rngs::StdRng;
use shuttle::thread;

use crate::disk::{self, DIRECTORY, SwitchingDisk};
use crate::history::{History, TREE};
use crate::search::{explore, maybe_yield, pick};

const THREADS: usize = 3;
const TXNS_PER_THREAD: usize = 3;
const COUNTER: &[u8] = b"counter";

#[test]
fn no_increment_is_lost_and_no_thread_waits_for_ever() {
    explore(10, Workload::random, run);
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Durable,
    Deferred,
    /// Through a `WriteTxn`.
    Owned,
    /// Its closure returns an error.
    Failing,
    /// A `WriteTxn` that is dropped.
    Aborted,
}

struct Workload {
    image: SimDisk,
    threads: Vec<Vec<Kind>>,
    /// After how many turns a sync of the disk fails.
    failure: Option<usize>,
}

impl Workload {
    fn random(random: &mut StdRng) -> Self {
        use Kind::*;
        let mut kind = || {
            pick(
                random,
                &[Durable, Durable, Deferred, Owned, Failing, Aborted],
            )
        };
        let mut kinds = || (0..TXNS_PER_THREAD).map(|_| kind()).collect();
        let threads = (0..THREADS).map(|_| kinds()).collect();
        let turns = random.random_range(0..4);
        Self {
            image: History::random(random, 0).image,
            threads,
            failure: random.random_bool(0.3).then_some(turns),
        }
    }
}

fn open(disk: SwitchingDisk, options: EngineOptions) -> Database {
    Database::open_with(Arc::new(disk), Path::new(DIRECTORY), options).unwrap()
}

fn run(workload: &Workload) {
    let disk = SwitchingDisk::of(&workload.image);
    let sim = disk.sim.clone();
    let mut options = disk::options();
    options.journal.mode = JournalMode::Threaded;
    options.background = true;
    // A checkpoint is due after every few commits.
    options.checkpoint_journal_bytes = 1_000;
    let database = open(disk, options);

    let mut commits = thread::scope(|scope| {
        let database = &database;
        let spawn = |kinds| scope.spawn(move || increment_repeatedly(database, kinds, workload));
        let threads: Vec<_> = workload
            .threads
            .iter()
            .map(Vec::as_slice)
            .map(spawn)
            .collect();
        if let Some(turns) = workload.failure {
            (0..turns).for_each(|_| thread::yield_now());
            sim.fail_next_sync();
        }
        let joined = threads.into_iter().map(|thread| thread.join().unwrap());
        joined.flatten().collect::<Vec<_>>()
    });

    commits.sort_by_key(|(count, _)| *count);
    let counts: Vec<u8> = commits.iter().map(|(count, _)| *count).collect();
    let expected: Vec<u8> = (1..).take(counts.len()).collect();
    assert_eq!(counts, expected, "an increment is lost or repeated");
    assert_eq!(usize::from(count_in(&database)), counts.len());

    let after_cut = SwitchingDisk::of(&sim.crash(CrashChoice::LoseAll));
    let surviving = count_in(&open(after_cut, disk::options()));
    for (count, kind) in commits {
        let may_be_lost = kind == Kind::Deferred;
        assert!(
            count <= surviving || may_be_lost,
            "a durable commit is lost"
        );
    }
}

/// Returns the counts that this thread has committed.
fn increment_repeatedly(database: &Database, kinds: &[Kind], load: &Workload) -> Vec<(u8, Kind)> {
    let mut commits = Vec::new();
    for kind in kinds {
        match transact(database, *kind) {
            Ok(Some(count)) => {
                assert!(count_in(database) >= count, "a commit is not visible");
                commits.push((count, *kind));
            }
            Ok(None) => {}
            Err(error) => assert!(load.failure.is_some(), "{error}"),
        }
        maybe_yield();
    }
    commits
}

/// Returns the new count, if the transaction is meant to commit.
fn transact(database: &Database, kind: Kind) -> Result<Option<u8>, WriteError> {
    match kind {
        Kind::Durable => Ok(Some(database.write(increment)?.value)),
        Kind::Deferred => {
            let deferred = database.with_durability(Durability::Deferred);
            Ok(Some(deferred.write(increment)?.value))
        }
        Kind::Failing => {
            let outcome = database.write(|txn| {
                increment(txn)?;
                txn.put("no such tree", b"key", b"value")
            });
            assert!(outcome.is_err());
            Ok(None)
        }
        Kind::Owned | Kind::Aborted => {
            let mut txn = database.begin_write()?;
            let count = increment(&mut txn)?;
            if kind == Kind::Aborted {
                return Ok(None);
            }
            txn.commit()?;
            Ok(Some(count))
        }
    }
}

fn increment(txn: &mut Batch) -> Result<u8, BatchError> {
    let count = match txn.tree(TREE)?.get(COUNTER)? {
        Some(entry) => entry.value.to_vec()?[0] + 1,
        None => 1,
    };
    txn.put(TREE, COUNTER, &[count])?;
    Ok(count)
}

fn count_in(database: &Database) -> u8 {
    let snapshot = database.read();
    let entry = snapshot.get(TREE, COUNTER).unwrap();
    entry.map_or(0, |entry| entry.value.to_vec().unwrap()[0])
}
