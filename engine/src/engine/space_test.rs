//! Bounds the size of the data file relative to its live bytes, which are the bytes of keys and
//! values.
//!
//! Each test fills a database in random order. It then makes random changes that amount to ten
//! times the live bytes (three times if it only deletes), and runs a checkpoint. The only
//! compaction is that of the batches themselves.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::EngineOptions;
use crate::Database;

const TREE: &str = "t";

/// `delete` and `put` are the percentages of operations that delete a key and insert one. The rest
/// replace a value.
#[derive(Clone, Copy)]
struct SpaceWorkload {
    name: &'static str,
    entries: usize,
    /// A half-open range.
    value_bytes: (usize, usize),
    delete: u32,
    put: u32,
    seed: u64,
}

struct ChurnedDatabase {
    database: Database,
    directory: tempfile::TempDir,
    random: StdRng,
    keys: Vec<[u8; 16]>,
    values: BTreeMap<[u8; 16], (u8, usize)>,
}

impl ChurnedDatabase {
    fn new(seed: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            background: false,
            ..EngineOptions::default()
        };
        let database =
            Database::open_with(Arc::new(RealDisk::new()), directory.path(), options).unwrap();
        database.write(|batch| batch.create_tree(TREE)).unwrap();
        Self {
            database,
            directory,
            random: StdRng::seed_from_u64(seed),
            keys: Vec::new(),
            values: BTreeMap::new(),
        }
    }

    fn live_bytes(&self) -> u64 {
        self.values
            .values()
            .map(|(_, bytes)| 16 + *bytes as u64)
            .sum()
    }

    /// The length and the allocated size of the data file after a checkpoint, in bytes.
    fn file_bytes(&self) -> (u64, u64) {
        self.database.engine().checkpoint().unwrap();
        let generation = self.database.engine().status().generation;
        let path = self
            .directory
            .path()
            .join(format!("g{generation}"))
            .join("data");
        let metadata = path
            .metadata()
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        (metadata.len(), metadata.blocks() * 512)
    }

    /// Runs operations, 100 per transaction. Returns the bytes written and deleted.
    fn change(&mut self, workload: &SpaceWorkload, operations: usize) -> u64 {
        let mut bytes = 0;
        let mut left = operations;
        while left > 0 {
            let Self {
                database,
                random,
                keys,
                values,
                ..
            } = self;
            let now = left.min(100);
            left -= now;
            database
                .write(|batch| {
                    for _ in 0..now {
                        let roll = if keys.is_empty() {
                            workload.delete
                        } else {
                            random.random_range(0..100)
                        };
                        let at = random.random_range(0..keys.len().max(1));
                        if roll < workload.delete {
                            let key = keys.swap_remove(at);
                            batch.delete(TREE, &key)?;
                            bytes += values.remove(&key).unwrap().1 as u64 + 16;
                            continue;
                        }
                        let key = if roll < workload.delete + workload.put {
                            keys.push(random.random());
                            *keys.last().unwrap()
                        } else {
                            keys[at]
                        };
                        let byte = random.random();
                        let length =
                            random.random_range(workload.value_bytes.0..workload.value_bytes.1);
                        batch.put(TREE, &key, &vec![byte; length])?;
                        values.insert(key, (byte, length));
                        bytes += length as u64 + 16;
                    }
                    Ok(())
                })
                .unwrap();
        }
        bytes
    }

    /// Compares the contents with the model, and checks the directory.
    fn check(self) {
        {
            let snapshot = self.database.read();
            let mut cursor = snapshot.cursor(TREE).unwrap().unwrap();
            let mut on_entry = cursor.first().unwrap();
            for (key, (byte, length)) in &self.values {
                assert!(on_entry && cursor.key() == key, "key {key:02x?} is missing");
                assert_eq!(
                    cursor.value().to_vec().unwrap(),
                    vec![*byte; *length],
                    "the value of {key:02x?}"
                );
                on_entry = cursor.next().unwrap();
            }
            assert!(!on_entry);
        }
        let Self {
            database,
            directory,
            ..
        } = self;
        drop(database);
        assert_sound(directory.path());
    }
}

fn assert_sound(directory: &Path) {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let report = crate::offline::check_directory(&disk, directory, &mut |_| ()).unwrap();
    assert!(report.is_clean(), "{report:#?}");
}

fn check_space(workload: &SpaceWorkload) {
    let mut churned = ChurnedDatabase::new(workload.seed);
    churned.change(
        &SpaceWorkload {
            delete: 0,
            put: 100,
            ..*workload
        },
        workload.entries,
    );
    let loaded = churned.file_bytes().0 as f64 / churned.live_bytes() as f64;
    let mut written = 0;
    let times = if workload.delete == 100 { 3 } else { 10 };
    while written < times * churned.live_bytes() {
        written += churned.change(workload, 1000);
    }
    let (length, blocks) = churned.file_bytes();
    let live = churned.live_bytes();
    let ratio = length as f64 / live as f64;
    println!(
        "{}: {loaded:.2} when loaded, {ratio:.2} of {live} live bytes at the end",
        workload.name
    );
    assert!(
        ratio <= 1.6,
        "{}: {length} bytes for {live} live ones: {ratio:.2}",
        workload.name
    );
    assert!(
        blocks <= length + (64 << 10),
        "{}: {blocks} bytes of the disk for {length}",
        workload.name
    );
    churned.check();
}

const DEFAULT: SpaceWorkload = SpaceWorkload {
    name: "",
    entries: 10_000,
    value_bytes: (256, 257),
    delete: 25,
    put: 25,
    seed: 1,
};

#[test]
#[ignore = "long"]
fn puts_deletes_and_updates() {
    check_space(&SpaceWorkload {
        name: "a quarter deletes, a quarter puts",
        ..DEFAULT
    });
}

#[test]
#[ignore = "long"]
fn values_that_change_their_length() {
    check_space(&SpaceWorkload {
        name: "updates of any length",
        value_bytes: (0, 512),
        delete: 0,
        put: 0,
        seed: 2,
        ..DEFAULT
    });
    check_space(&SpaceWorkload {
        name: "everything, of any length",
        value_bytes: (0, 512),
        seed: 3,
        ..DEFAULT
    });
}

#[test]
#[ignore = "long"]
fn deletes_alone_give_space_back() {
    check_space(&SpaceWorkload {
        name: "deletes alone",
        entries: 20_000,
        delete: 100,
        put: 0,
        seed: 4,
        ..DEFAULT
    });
    check_space(&SpaceWorkload {
        name: "more deletes than puts",
        entries: 15_000,
        value_bytes: (0, 512),
        delete: 40,
        put: 20,
        seed: 5,
    });
}

/// Values of one to four pages, which need contiguous free runs.
#[test]
#[ignore = "long"]
fn long_values() {
    let workload = SpaceWorkload {
        entries: 300,
        value_bytes: (8_000, 32_000),
        seed: 6,
        ..DEFAULT
    };
    check_space(&SpaceWorkload {
        name: "long values",
        ..workload
    });
    check_space(&SpaceWorkload {
        name: "deletes of long values",
        entries: 600,
        delete: 25,
        put: 20,
        seed: 7,
        ..workload
    });
}
