//! When spares are zeroed, and what a failed sync of the directory leaves behind.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::sim::{Fault, Trouble};
use calamus_disk::{CountingDisk, CrashChoice, Disk, RealDisk, SimDisk};

use crate::journal::journal_test::{EMPTY, append, done, end_of, frames_after, small};
use crate::journal::spare::{self, KEPT_SPARES};
use crate::journal::stop_test::until;
use crate::journal::{Journal, JournalMode, JournalOptions, LogEnd};

const DIRECTORY: &str = "/db/journal";

fn create(disk: &SimDisk) -> Journal {
    let options = small(JournalMode::Inline);
    Journal::create(Arc::new(disk.clone()), Path::new(DIRECTORY), EMPTY, options).unwrap()
}

fn add_segments(journal: &Journal, count: usize) {
    let wanted = journal.stats().segments + count;
    while journal.stats().segments < wanted {
        let end = LogEnd {
            previous: journal.last(),
            chain: journal.last_chain(),
        };
        journal
            .append(frames_after(end, 1, &[3000]), Box::new(drop))
            .unwrap();
    }
}

#[track_caller]
fn assert_no_stray_file(disk: &SimDisk, journal: &Journal) {
    let spares = journal.shared().state.lock().spares.ready();
    let names = disk.list_dir(Path::new(DIRECTORY)).unwrap();
    assert_eq!(names.len(), journal.stats().segments + spares, "{names:?}");
}

#[test]
fn purged_segments_go_after_a_failed_sync() {
    // The first segments become spares, and the last ones are deleted.
    let purged = KEPT_SPARES + 2;
    for good_syncs in 0..purged as u64 {
        let disk = SimDisk::new(good_syncs);
        let journal = create(&disk);
        add_segments(&journal, purged);
        disk.plan(Trouble::new(Fault::FailSyncDirectory).after(good_syncs));
        journal.purge(journal.last().unwrap().index).unwrap_err();

        // A new segment ends the pause before the retry.
        add_segments(&journal, 1);
        spare::housekeep_all(journal.shared()).unwrap();
        assert_no_stray_file(&disk, &journal);
        let durable = Arc::new(disk.crash(CrashChoice::LoseAll));
        let options = small(JournalMode::Inline);
        let (_, scan) = Journal::open(durable, Path::new(DIRECTORY), options).unwrap();
        assert_eq!((scan.damage, scan.last.previous), (None, journal.last()));
    }
}

#[test]
fn a_writer_that_cannot_retire_a_segment_fails_its_append() {
    let disk = SimDisk::new(1);
    let journal = create(&disk);
    append(&journal, 1, &[40_000]);
    append(&journal, 1, &[40_000]);
    let acknowledged = journal.last();
    disk.plan(Trouble::new(Fault::FailSyncDirectory).times(2));
    journal.purge(acknowledged.unwrap().index).unwrap_err();

    // This frame needs a new segment, so the writer first retries the purge.
    let (callback, outcome) = done();
    let frames = frames_after(end_of(&journal), 1, &[40_000]);
    let appended = journal
        .append(frames, callback)
        .and_then(|()| outcome.recv().unwrap());
    let error = appended.unwrap_err();
    assert!(error.to_string().contains("sync directory"), "{error}");
    assert!(journal.poisoned().is_some());

    let durable = Arc::new(disk.crash(CrashChoice::LoseAll));
    let options = small(JournalMode::Inline);
    let (_, scan) = Journal::open(durable, Path::new(DIRECTORY), options).unwrap();
    assert_eq!((scan.damage, scan.last.previous), (None, acknowledged));
}

#[test]
fn a_new_spare_is_removed_after_a_failed_sync() {
    let disk = SimDisk::new(1);
    let journal = create(&disk);
    disk.plan(Trouble::new(Fault::FailSyncDirectory));
    journal.shared().state.lock().spares.want();
    spare::housekeep_all(journal.shared()).unwrap_err();
    assert_no_stray_file(&disk, &journal);
}

#[test]
fn only_small_groups_get_zeroed_segments() {
    const SEGMENT_BYTES: u64 = 4 << 20;
    let folder = tempfile::tempdir().unwrap();
    let disk = Arc::new(CountingDisk::new(Arc::new(RealDisk::new())));
    let options = JournalOptions {
        segment_bytes: SEGMENT_BYTES,
        ..JournalOptions::default()
    };
    let journal = Journal::create(disk.clone(), folder.path(), EMPTY, options).unwrap();
    let write_groups = |count: usize, bytes: usize| {
        for frame in frames_after(end_of(&journal), 1, &vec![bytes; count]) {
            let (callback, outcome) = done();
            journal.append(vec![frame], callback).unwrap();
            outcome.recv().unwrap().unwrap();
        }
    };
    let at_first = disk.snapshot().spare.bytes;

    write_groups(12, 1 << 20);
    assert!(journal.stats().segments > 3);
    assert_eq!(disk.snapshot().spare.bytes, at_first);

    write_groups(8, 100);
    until("a spare is ready", || journal.stats().spares == 1);
    assert_eq!(disk.snapshot().spare.bytes, at_first + SEGMENT_BYTES);
}
