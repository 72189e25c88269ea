//! An idle journal attests with one write, and still notices the loss of any one disk block.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{BLOCK_BYTES, CountingDisk, CrashChoice, Disk, OpenMode, SimDisk};

use crate::journal::damage_test::{append, create, directory, open, place};
use crate::journal::format::{FIRST_SEGMENT, segment_path};
use crate::journal::journal_test::{EMPTY, small};
use crate::journal::walk::Walker;
use crate::journal::{Journal, JournalMode};

fn zero_block(disk: &SimDisk, path: &Path, offset: u64) {
    let file = disk.open(path, OpenMode::Write).unwrap();
    let zeros = [0; BLOCK_BYTES as usize];
    file.write_at(&[IoSlice::new(&zeros)], offset).unwrap();
}

fn append_and_attest(journal: &Journal) {
    append(journal, &[&[100]]);
    journal.attest().unwrap();
}

#[test]
fn the_loss_of_any_block_of_an_idle_segment_is_damage() {
    let disk = SimDisk::new(1);
    let journal = create(&disk);
    append(&journal, &[&[60_000]]);
    for groups in 1..=3 {
        append(&journal, &[&[5000]]);
        journal.attest().unwrap();
        assert_eq!(journal.stats().segments, 2);

        let killed = || disk.crash(CrashChoice::KeepAll);
        let (_, scan) = open(&killed());
        assert_eq!(scan.damage, None);
        let mut walker = Walker::new(Arc::new(killed()), directory()).unwrap();
        while walker.next_frame().unwrap().is_some() {}
        assert_eq!(walker.attested_at_end().unwrap(), scan.end);

        let (path, end) = place(scan.end);
        for offset in (0..end).step_by(BLOCK_BYTES as usize) {
            let damaged = killed();
            zero_block(&damaged, &path, offset);
            let (_, scan) = open(&damaged);
            assert!(scan.damage.is_some(), "{groups} groups, at {offset}");
        }
    }
}

#[test]
fn an_attest_is_one_write_from_memory() {
    let disk = SimDisk::new(1);
    let counting = CountingDisk::new(Arc::new(disk.clone()));
    let options = small(JournalMode::Inline);
    let journal = Journal::create(Arc::new(counting.clone()), directory(), EMPTY, options).unwrap();
    append_and_attest(&journal);

    // A writer that read the header would write these zeros back.
    zero_block(&disk, &segment_path(directory(), FIRST_SEGMENT), 0);
    let before = counting.snapshot();
    for _ in 0..10 {
        append_and_attest(&journal);
    }
    assert_eq!((counting.snapshot() - before).journal.writes, 20);
    let (_, scan) = open(&disk.crash(CrashChoice::KeepAll));
    assert_eq!((scan.damage, scan.frames), (None, 11));
}

#[test]
fn an_attest_does_not_undo_the_repair_of_a_header() {
    let disk = SimDisk::new(1);
    let journal = create(&disk);
    let path = segment_path(directory(), FIRST_SEGMENT);
    // The second flip is the repair.
    for _ in 0..2 {
        disk.flip_bit(&path, 20, 0);
        append_and_attest(&journal);
        append(&journal, &[&[100]]);
    }
    let (_, scan) = open(&disk.crash(CrashChoice::KeepAll));
    assert_eq!((scan.damage, scan.frames), (None, 4));
}
