//! The journal writes, rewrites, searches and reads in pieces of constant sizes. These tests exceed
//! each of them.

use std::path::Path;
use std::sync::{Arc, mpsc};

use calamus_disk::ids::LogIndex;
use calamus_disk::sim::LARGE_SECTOR_BYTES;
use calamus_disk::{CrashChoice, Disk, SimDisk};

use crate::journal::format::segment_path;
use crate::journal::high_water::{HighWater, StoredMark, mark_path};
use crate::journal::journal_test::{EMPTY, append, done, end_of, frames_after, small};
use crate::journal::{Frame, Journal, JournalMode, JournalOptions, LogEnd, Scan};

const MIB: usize = 1 << 20;

fn directory() -> &'static Path {
    Path::new("/db/journal")
}

/// One segment and one group hold everything, and nothing is cached.
fn large() -> JournalOptions {
    JournalOptions {
        segment_bytes: 6 << 20,
        first_segment_bytes: 6 << 20,
        cache_bytes: 0,
        mode: JournalMode::Inline,
        ..JournalOptions::default()
    }
}

fn create(options: JournalOptions) -> (SimDisk, Journal) {
    let disk = SimDisk::with_unit(1, LARGE_SECTOR_BYTES);
    let journal = Journal::create(Arc::new(disk.clone()), directory(), EMPTY, options).unwrap();
    (disk, journal)
}

fn open(disk: &SimDisk, options: JournalOptions) -> (Journal, Scan) {
    Journal::open(Arc::new(disk.clone()), directory(), options).unwrap()
}

#[test]
fn an_append_of_several_groups_is_acknowledged_after_the_last() {
    let by_size = small(JournalMode::Inline);
    let by_count = JournalOptions {
        max_group_bytes: MIB,
        ..by_size
    };
    // A group ends after 340 frames, at its size limit, or at the end of its segment.
    let cases = [
        (by_count, 340, 0),
        (by_count, 341, 0),
        (by_count, 700, 0),
        (by_size, 3, 7_000),
        (by_count, 3, 25_000),
    ];
    for (options, count, length) in cases {
        let (disk, journal) = create(options);
        let frames = frames_after(EMPTY, 1, &vec![length; count]);
        let (sender, images) = mpsc::channel();
        let callback = Box::new(move |_| sender.send(disk.crash(CrashChoice::LoseAll)).unwrap());
        journal.append(frames, callback).unwrap();

        let (_, scan) = open(&images.recv().unwrap(), options);
        assert_eq!(scan.last, end_of(&journal), "{count} x {length}");
        assert_eq!(scan.highest_commit, Some(LogIndex(count as u64 - 2)));
    }
}

/// Opening rewrites the last group, a megabyte at a time.
#[test]
fn a_large_group_whose_sync_has_failed_is_durable_once_it_is_found() {
    let (disk, journal) = create(large());
    append(&journal, 1, &[5_000]);
    let frames = frames_after(end_of(&journal), 1, &[MIB, 100, MIB + MIB / 2]);
    disk.fail_next_sync_of(&segment_path(directory(), 1));
    let (callback, outcome) = done();
    journal.append(frames, callback).unwrap();
    outcome.recv().unwrap().unwrap_err();

    let restarted = disk.kill();
    let (_journal, found) = open(&restarted, large());
    assert_eq!(found.frames, 4);
    let (_, durable) = open(&restarted.crash(CrashChoice::LoseAll), large());
    assert_eq!((durable.last, durable.damage), (found.last, None));
}

/// The search for a witness reads a megabyte at a time.
#[test]
fn a_witness_is_found_however_far_it_is_from_the_damage() {
    for length in [MIB - 5_000, 2 * MIB + 100] {
        let (disk, journal) = create(large());
        append(&journal, 1, &[length]);
        append(&journal, 1, &[100]);

        let image = disk.crash(CrashChoice::LoseAll);
        image.remove_file(&mark_path(directory())).unwrap();
        // This byte is in the block of the first group, which says where the second one starts.
        image.flip_bit(&segment_path(directory(), 1), 4_096 + 9, 0);
        let (_, scan) = open(&image, large());
        assert_eq!(scan.damage.map(|damage| damage.index), Some(LogIndex(0)));
    }
}

/// One read from the disk has at most 4 MiB.
#[test]
fn a_read_returns_exactly_the_frames_within_its_range_and_its_limit() {
    let large_frames = [MIB, 10, 2 * MIB, MIB - 500, 300, MIB];
    let mut cached = small(JournalMode::Inline);
    cached.cache_bytes = 30_000;
    let cases = [(large(), large_frames), (cached, [14_000; 6])];
    for (options, lengths) in cases {
        let (_, journal) = create(options);
        let frames = append(&journal, 1, &lengths);
        for from in 0..2 {
            for until in [3, 5, 6] {
                let expected = &frames[from..until];
                let bytes: usize = expected.iter().map(Frame::frame_bytes).sum();
                let read = |until: usize, max_bytes| {
                    let range = (LogIndex(from as u64), LogIndex(until as u64));
                    journal.read(range.0, range.1, max_bytes).unwrap()
                };
                assert!(read(until, usize::MAX) == expected, "{from}..{until}");
                assert!(read(99, bytes) == expected, "{from}..{until}");
                assert_eq!(read(99, bytes - 1).len(), expected.len() - 1);
            }
        }
    }
}

#[test]
fn the_mark_is_durable_after_a_new_segment_a_truncation_and_a_start() {
    let options = small(JournalMode::Inline);
    let durable_mark = |disk: &SimDisk| {
        let image = disk.crash(CrashChoice::LoseAll);
        StoredMark::read(&image, directory()).unwrap().valid()
    };
    let (disk, journal) = create(options);
    assert_eq!(durable_mark(&disk), Some(HighWater::new(0, EMPTY)));

    append(&journal, 1, &[40_000]);
    append(&journal, 1, &[40_000]);
    let kept = end_of(&journal);
    assert_eq!(durable_mark(&disk), Some(HighWater::new(0, kept)));

    append(&journal, 1, &[100]);
    journal.cut_after(kept.previous, Box::new(drop)).unwrap();
    assert_eq!(durable_mark(&disk), Some(HighWater::new(1, kept)));

    append(&journal, 2, &[100]);
    let image = disk.crash(CrashChoice::LoseAll);
    let (_journal, scan) = open(&image, options);
    assert_eq!(durable_mark(&image), Some(HighWater::new(2, scan.last)));
}

#[test]
fn the_mark_is_beyond_exactly_the_ends_that_have_lost_something() {
    let frames = frames_after(EMPTY, 1, &[1, 2, 3]);
    let [shorter, same, longer] = [0, 1, 2].map(|place| LogEnd::after(&frames[place]));
    let other = LogEnd::after(&frames_after(shorter, 2, &[2])[0]);
    let mark = HighWater::new(5, same);
    let cases = [
        (4, shorter, true),
        (4, same, false),
        (4, other, true),
        (4, longer, true),
        (5, shorter, true),
        (5, same, false),
        (5, longer, false),
        (6, shorter, false),
    ];
    for (epoch, end, expected) in cases {
        assert_eq!(mark.is_beyond(epoch, end), expected, "{epoch}, {end:?}");
    }
}
