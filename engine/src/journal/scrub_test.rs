//! Bytes that match their checksum but do not belong where they are, and repairs that fail.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::{DamagedPart, StorageError};
use calamus_disk::ids::LogIndex;
use calamus_disk::{Disk, Fault, OpenMode, SimDisk, Trouble};

use crate::engine::rig_test::edit_journal_header;
use crate::journal::format::{SECTOR_BYTES, segment_path};
use crate::journal::journal_test::{EMPTY, append, small};
use crate::journal::{BadPart, Frame, Journal, JournalMode, JournalOptions};

fn directory() -> &'static Path {
    Path::new("/journal")
}

/// An open journal without a cache. Its first segment has two frames of equal length, and its
/// second segment has one frame.
struct TwoSegments {
    disk: SimDisk,
    journal: Journal,
    frames: Vec<Frame>,
}

impl TwoSegments {
    fn new() -> Self {
        let disk = SimDisk::new(1);
        let options = JournalOptions {
            cache_bytes: 0,
            ..small(JournalMode::Inline)
        };
        let journal = Journal::create(Arc::new(disk.clone()), directory(), EMPTY, options).unwrap();
        let mut frames = Vec::new();
        for length in [20_000, 20_000, 40_000] {
            frames.extend(append(&journal, 1, &[length]));
        }
        assert_eq!(journal.stats().segments, 2);
        Self {
            disk,
            journal,
            frames,
        }
    }

    fn place_of(&self, index: u64) -> (PathBuf, u64) {
        let position = self.journal.position(LogIndex(index)).unwrap();
        let (segment, offset) = self.journal.shared().geometry.place(position);
        (segment_path(directory(), segment), offset)
    }

    fn copy(&self, from: (PathBuf, u64), to: (PathBuf, u64), length: usize) {
        let mut bytes = vec![0; length];
        let source = self.disk.open(&from.0, OpenMode::Read).unwrap();
        source.read_exact_at(&mut bytes, from.1).unwrap();
        let target = self.disk.open(&to.0, OpenMode::Write).unwrap();
        target.write_at(&[IoSlice::new(&bytes)], to.1).unwrap();
    }

    fn scrub_first_segment(&self) -> Vec<BadPart> {
        let run = self.journal.scrub_from(LogIndex(0), u64::MAX).unwrap();
        run.expect("there are frames").bad
    }

    /// The one damaged part, whose error must contain `what`.
    #[track_caller]
    fn only_damage(&self, what: &str) -> BadPart {
        let mut found = self.scrub_first_segment();
        assert_eq!(found.len(), 1);
        let bad = found.remove(0);
        assert!(bad.error.to_string().contains(what), "{}", bad.error);
        bad
    }
}

#[test]
fn a_frame_in_the_place_of_another_is_not_served() {
    let rig = TwoSegments::new();
    let first = &rig.frames[0];
    rig.copy(rig.place_of(1), rig.place_of(0), first.frame_bytes());
    let read = || rig.journal.read(LogIndex(0), LogIndex(1), 1);
    let error = read().unwrap_err();
    assert!(
        matches!(error, StorageError::DamagedFrame { log_id, .. } if log_id == first.log_id()),
        "{error}"
    );
    rig.only_damage(&format!(
        "found frame {} instead of frame {}",
        rig.frames[1].log_id(),
        first.log_id()
    ));

    assert!(rig.journal.repair_frame(first).unwrap());
    assert_eq!(read().unwrap(), rig.frames[..1]);
}

#[test]
fn a_changed_header_with_a_matching_checksum_breaks_the_chain() {
    const COMMIT: std::ops::Range<usize> = 32..40;
    let rig = TwoSegments::new();
    let (path, offset) = rig.place_of(1);
    edit_journal_header(&rig.disk, &path, offset, |header| header[COMMIT].fill(0));
    let bad = rig.only_damage("its chain value does not follow");
    assert_eq!(bad.part, DamagedPart::Frame(rig.frames[1].log_id()));

    assert!(rig.journal.repair_frame(&rig.frames[1]).unwrap());
    assert!(rig.scrub_first_segment().is_empty());
}

#[test]
fn the_header_of_another_segment_is_found_and_rebuilt() {
    let rig = TwoSegments::new();
    let header_of = |segment| (segment_path(directory(), segment), 0);
    rig.copy(header_of(2), header_of(1), SECTOR_BYTES as usize);
    let bad = rig.only_damage("it is another segment's header");

    assert!(rig.journal.write_rebuilt(bad.rebuilt.unwrap()).unwrap());
    assert!(rig.scrub_first_segment().is_empty());
}

#[test]
fn a_failed_repair_of_readable_blocks_stops_the_journal_and_erases_no_neighbour() {
    let rig = TwoSegments::new();
    let (path, offset) = rig.place_of(1);
    rig.disk.flip_bit(&path, offset + 10_000, 0);
    rig.disk.plan(Trouble::new(Fault::FailWrite).of("journal"));
    let error = rig.journal.repair_frame(&rig.frames[1]).unwrap_err();
    assert!(error.to_string().contains("write of"), "{error}");
    assert!(rig.journal.poisoned().is_some());

    let left = Arc::new(rig.disk.kill());
    let (_, scan) = Journal::open(left, directory(), small(JournalMode::Inline)).unwrap();
    assert!(scan.frames >= 1, "{scan:?}");
}
