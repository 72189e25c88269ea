//! Named counters that many threads increment without losing an update.
//!
//!     cargo run -p calamus-engine --example counters [DIRECTORY]
//!
//! An increment reads and writes in one transaction. Transactions run one after the other, and
//! concurrent transactions share a sync. The closure returns an error of the application to roll
//! back.

use std::error::Error;
use std::path::Path;

use calamus_engine::{Database, ReadError, WriteError};

const TREE: &str = "counters";

/// Counters in a directory.
struct Counters {
    database: Database,
}

/// Why a counter was not changed.
#[derive(Debug, thiserror::Error)]
enum AddError {
    #[error("a counter goes from 0 to {}", u64::MAX)]
    OutOfRange,
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The commit failed, or its outcome is unknown.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Counters {
    fn open(directory: &Path) -> Result<Self, Box<dyn Error>> {
        let database = Database::open(directory)?;
        database.transact(|txn| txn.create_tree(TREE))?;
        Ok(Self { database })
    }

    /// Durably adds to a counter, which starts at 0, and returns the new value.
    fn add(&self, name: &str, change: i64) -> Result<u64, AddError> {
        let committed = self.database.transact(|txn| {
            let before = match txn.tree(TREE)?.get(name)? {
                Some(entry) => decode(&entry.value.to_vec()?),
                None => 0,
            };
            let sum = before
                .checked_add_signed(change)
                .ok_or(AddError::OutOfRange)?;
            txn.put(TREE, name, sum.to_be_bytes())?;
            Ok(sum)
        });
        committed.map(|committed| committed.value)
    }

    /// The counters whose names start with `prefix`, sorted by name.
    fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, Box<dyn Error>> {
        let snapshot = self.database.snapshot();
        let mut found = Vec::new();
        for entry in snapshot.tree(TREE)?.prefix(prefix)? {
            let entry = entry?;
            let name = String::from_utf8_lossy(entry.key()).into_owned();
            let count = decode(&entry.value().to_vec()?);
            found.push((name, count));
        }
        Ok(found)
    }
}

fn decode(bytes: &[u8]) -> u64 {
    let bytes = bytes
        .try_into()
        .expect("a counter has 8 bytes: only `add` writes them");
    u64::from_be_bytes(bytes)
}

/// Counts each visit twice: for its page, and for all pages.
fn visit(counters: &Counters, page: u64, visits: u64) -> Result<(), AddError> {
    for _ in 0..visits {
        counters.add("visits/all", 1)?;
        counters.add(&format!("visits/page {page}"), 1)?;
    }
    Ok(())
}

fn run(directory: &Path) -> Result<(), Box<dyn Error>> {
    const THREADS: u64 = 4;
    const VISITS: u64 = 50;
    let counters = Counters::open(directory)?;
    let before = counters
        .list("visits/all")?
        .first()
        .map_or(0, |(_, count)| *count);
    std::thread::scope(|scope| {
        let counters = &counters;
        let mut threads = Vec::new();
        for page in 0..THREADS {
            threads.push(scope.spawn(move || visit(counters, page, VISITS)));
        }
        for thread in threads {
            thread.join().expect("no panic")?;
        }
        Ok::<(), AddError>(())
    })?;
    assert!(
        matches!(
            counters.add("visits/all", i64::MIN),
            Err(AddError::OutOfRange)
        ),
        "a counter is never below 0"
    );

    drop(counters);
    let counters = Counters::open(directory)?;
    for (name, count) in counters.list("visits/")? {
        println!("{name}: {count}");
    }
    let all = counters.list("visits/all")?[0].1;
    assert_eq!(
        all,
        before + THREADS * VISITS,
        "every visit counts, after reopening too"
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    match std::env::args_os().nth(1) {
        Some(directory) => run(directory.as_ref()),
        None => run(tempfile::tempdir()?.path()),
    }
}

#[test]
fn it_runs_twice_in_one_directory() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path()).unwrap();
    run(directory.path()).unwrap();
}
