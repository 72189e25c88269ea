use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};

use crate::database::Database;
use crate::engine::rig_test::{check, contents, options};

const KEYS: u8 = 16;
/// Such a value has one overflow page, so consecutive keys have consecutive pages.
const VALUE_BYTES: usize = 6_000;

fn open(directory: &Path) -> Database {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    Database::open_with(disk, directory, options()).expect("opens")
}

/// Deletes some keys between two checkpoints, and checks the other keys and the free pages after a
/// restart. Up to four deletes do not start the compaction, which would fill their pages.
fn delete_and_restart(deleted: &[u8]) {
    let home = tempfile::tempdir().expect("a temporary directory");
    let database = open(home.path());
    let mut expected = BTreeMap::new();
    database
        .write(|txn| txn.create_tree("t"))
        .expect("committed");
    for key in 0..KEYS {
        let value = vec![key + 1; VALUE_BYTES];
        database
            .write(|txn| txn.put("t", &[key], &value))
            .expect("committed");
        expected.insert(vec![key], value);
    }
    // The next checkpoint has no reason to write the values that stay.
    database.engine().checkpoint().expect("works");

    for key in deleted {
        database
            .write(|txn| txn.delete("t", &[*key]))
            .expect("committed");
        expected.remove(&vec![*key]);
    }
    database.engine().checkpoint().expect("works");
    drop(database);

    let database = open(home.path());
    let found = contents(database.engine(), "t");
    assert!(found == expected, "after deleting {deleted:?}");
    check(database.engine());
}

#[test]
fn a_checkpoint_keeps_one_used_page_between_freed_pages() {
    delete_and_restart(&[4, 6]);
}

#[test]
fn a_checkpoint_zeroes_freed_pages_that_are_adjacent_or_far_apart() {
    delete_and_restart(&[4, 5, 8, 12]);
}
