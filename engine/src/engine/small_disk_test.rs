//! An embedded database with default options fits a small disk.

use std::sync::Arc;

use calamus_disk::{Disk, LosingDisk};

use crate::journal::JournalMode;
use crate::space::SpaceLevel;
use crate::{BatchError, Database, EngineOptions, WriteError};

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 256 << 10;

fn open(capacity: u64, options: EngineOptions) -> (tempfile::TempDir, LosingDisk, Database) {
    let folder = tempfile::tempdir().unwrap();
    let disk = LosingDisk::new();
    disk.set_space_limit(Some(capacity));
    let database = Database::open_with(Arc::new(disk.clone()), folder.path(), options).unwrap();
    database.write(|txn| txn.create_tree("t")).unwrap();
    (folder, disk, database)
}

fn put(database: &Database, key: u32, round: u8) -> Result<(), WriteError> {
    database
        .write(|txn| txn.put("t", &key.to_be_bytes(), &vec![round; VALUE_BYTES]))
        .map(drop)
}

/// The reserve and the marks of a server.
fn with_marks() -> EngineOptions {
    let mut options = EngineOptions::default();
    (
        options.space.reserve_bytes,
        options.space.low_bytes,
        options.space.high_bytes,
    ) = (256 * MIB, 128 * MIB, 512 * MIB);
    (
        options.fitted.reserve,
        options.fitted.low,
        options.fitted.high,
    ) = (true, true, true);
    options
}

#[test]
fn an_empty_database_takes_little_of_a_large_disk() {
    for (options, most) in [
        (EngineOptions::default(), 8 * MIB),
        (with_marks(), 32 * MIB),
    ] {
        let (folder, disk, database) = open(512 * MIB, options);
        database.engine().manage_space().unwrap();
        let taken = 512 * MIB - disk.free_bytes(folder.path()).unwrap();
        assert!(taken <= most, "it takes {taken} bytes");
    }
}

#[test]
#[ignore = "long"]
fn half_of_a_small_disk_is_rewritten_again_and_again() {
    for options in [EngineOptions::default(), with_marks()] {
        let (_folder, _disk, database) = open(64 * MIB, options);
        for round in 1..=3 {
            for key in 0..128 {
                put(&database, key, round)
                    .unwrap_or_else(|error| panic!("round {round}, key {key}: {error}"));
            }
        }
    }
}

#[test]
fn a_full_small_disk_takes_deletes_and_then_puts() {
    let (_folder, _disk, database) = open(48 * MIB, with_marks());
    let (stored, error) = (0..)
        .find_map(|key| Some((key, put(&database, key, 1).err()?)))
        .unwrap();
    assert!(
        matches!(error, WriteError::Batch(BatchError::DiskFull(_))),
        "{error}"
    );
    assert!(stored >= 96, "only {stored} values fit");
    for key in stored / 2..stored {
        database
            .write(|txn| txn.delete("t", &key.to_be_bytes()))
            .unwrap();
    }
    database.engine().checkpoint().unwrap();
    assert_eq!(database.engine().space().level, SpaceLevel::Normal);
    put(&database, stored, 2).unwrap();
}

/// A database on a large disk, of which another program has just left only `free_bytes`. It has no
/// background thread that could notice the change first.
fn filled_by_another_program(free_bytes: u64) -> (tempfile::TempDir, Database) {
    let mut options = with_marks();
    options.background = false;
    options.journal.mode = JournalMode::Inline;
    let (folder, disk, database) = open(4_096 * MIB, options);
    put(&database, 0, 1).unwrap();
    database.engine().manage_space().unwrap();
    disk.set_space_limit(Some(free_bytes));
    (folder, database)
}

#[test]
fn a_delete_is_accepted_as_soon_as_another_program_has_filled_the_disk() {
    let (_folder, database) = filled_by_another_program(0);
    assert_eq!(database.engine().space().level, SpaceLevel::DeletesOnly);
    database
        .write(|txn| txn.delete("t", &0_u32.to_be_bytes()))
        .unwrap();
}

#[test]
fn the_marks_shrink_as_soon_as_the_disk_does() {
    let (_folder, database) = filled_by_another_program(100 * MIB);
    assert_eq!(database.engine().short_of_space(0), None);
}

#[test]
fn a_follower_counts_on_small_segments_as_soon_as_the_disk_is_full() {
    let (_folder, database) = filled_by_another_program(0);
    let engine = database.engine();
    assert!(engine.has_space_for(3 * MIB));
    assert!(!engine.has_space_for(16 * MIB));
}

#[test]
fn sizes_that_a_program_has_set_are_kept() {
    let options = EngineOptions {
        retention_bytes: 100 * MIB,
        checkpoint_journal_bytes: 90 * MIB,
        ..Default::default()
    };
    let (_folder, _disk, database) = open(64 * MIB, options);
    let sizes = database.engine().core.sizes();
    assert_eq!(
        (sizes.retention_bytes, sizes.checkpoint_bytes),
        (100 * MIB, 90 * MIB)
    );
}
