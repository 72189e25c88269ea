//! Segments take space as the journal is written, and the journal knows how much.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogIndex;
use calamus_disk::{
    CrashChoice, Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk, SimDisk,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::journal::journal_test::{EMPTY, append, done, end_of, frames_after, small};
use crate::journal::{Frame, Journal, JournalMode, JournalOptions};

const FIRST: u64 = 64 << 10;
const WHOLE: u64 = 512 << 10;

fn options() -> JournalOptions {
    JournalOptions {
        segment_bytes: WHOLE,
        first_segment_bytes: FIRST,
        ..small(JournalMode::Inline)
    }
}

/// The space that each segment takes on a real disk, in multiples of the first. Asserts that each
/// has the whole length.
fn allocations(directory: &Path) -> Vec<u64> {
    let names = RealDisk::new().list_dir(directory).unwrap();
    let segments = names.iter().filter(|name| name.ends_with(".seg"));
    let allocation = |name: &String| {
        let file = std::fs::metadata(directory.join(name)).unwrap();
        assert_eq!(
            file.len(),
            WHOLE,
            "the format requires the length of {name}"
        );
        file.blocks() * 512 / FIRST
    };
    segments.map(allocation).collect()
}

#[test]
fn segments_double_up_to_their_limit_and_keep_their_allocation_when_reopened() {
    let folder = tempfile::tempdir().unwrap();
    let journal =
        Journal::create(Arc::new(RealDisk::new()), folder.path(), EMPTY, options()).unwrap();
    for _ in 0..100 {
        append(&journal, 1, &[10_000]);
    }
    assert_eq!(allocations(folder.path()), [1, 2, 4, 8, 8]);
    let distance = journal.distance(LogIndex(0), LogIndex(99)).unwrap();
    assert!(
        (990_000..1_050_000).contains(&distance),
        "holes do not count: {distance}"
    );

    journal.limit_allocation(FIRST);
    for length in [490_000, 60_000, 60_000] {
        append(&journal, 1, &[length]);
    }
    assert_eq!(
        allocations(folder.path())[5..],
        [8, 1, 1],
        "a large frame gets its space"
    );
    let before = (
        journal.allocated_bytes(),
        journal.distance(LogIndex(0), LogIndex(102)),
    );
    drop(journal);
    let (journal, _) = Journal::open(Arc::new(RealDisk::new()), folder.path(), options()).unwrap();
    assert_eq!(
        (
            journal.allocated_bytes(),
            journal.distance(LogIndex(0), LogIndex(102))
        ),
        before
    );
}

/// Opening writes a truncation block, which here takes the last bytes of the segment.
#[test]
fn a_segment_that_is_full_to_its_last_byte_is_measured() {
    let folder = tempfile::tempdir().unwrap();
    let options = || small(JournalMode::Inline);
    let journal =
        Journal::create(Arc::new(RealDisk::new()), folder.path(), EMPTY, options()).unwrap();
    let largest = journal.max_payload_bytes();
    append(&journal, 1, &[largest]);
    drop(journal);

    let (journal, _) = Journal::open(Arc::new(RealDisk::new()), folder.path(), options()).unwrap();
    let segment_bytes = options().segment_bytes;
    assert_eq!(journal.stats().bytes_kept, segment_bytes);
    let measured = journal.bytes_after(None);
    assert!(
        (largest as u64..segment_bytes).contains(&measured),
        "{measured}"
    );
}

/// Has sparse files, and reports the same space for each.
pub(crate) struct Sparse(pub SimDisk, pub u64);
struct SparseFile(Arc<dyn DiskFile>, u64);

impl DiskInFront for Sparse {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(SparseFile(
            Disk::open(&self.0, path, mode)?,
            self.1,
        )))
    }
}

impl FileInFront for SparseFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.0
    }

    fn allocated_bytes(&self) -> Result<Option<u64>, StorageError> {
        Ok(Some(self.1))
    }
}

#[test]
fn growing_segments_never_exceed_the_estimate() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let journal = Journal::create(
            Arc::new(Sparse(SimDisk::new(seed), 0)),
            Path::new("/j"),
            EMPTY,
            options(),
        )
        .unwrap();
        journal.limit_allocation(FIRST << (seed % 4));
        let largest = [5_000, 60_000, 300_000][seed as usize % 3];
        for _ in 0..10 {
            let lengths: Vec<usize> = (0..random.random_range(1..6))
                .map(|_| random.random_range(0..largest))
                .collect();
            let bytes = frames_after(end_of(&journal), 1, &lengths)
                .iter()
                .map(Frame::frame_bytes)
                .sum::<usize>();
            let needed = journal.space_needed(bytes as u64);
            let before = journal.allocated_bytes();
            append(&journal, 1, &lengths);
            let taken = journal.allocated_bytes().saturating_sub(before);
            assert!(
                taken <= needed,
                "seed {seed}: {lengths:?} took {taken} bytes and {needed} were estimated"
            );
        }
    }
}

/// Appends one frame at a time until the power fails. Returns how many were acknowledged, or `None`
/// without a journal.
fn append_until_the_power_fails(disk: &SimDisk, frames: &[Frame]) -> Option<usize> {
    let journal = Journal::create(
        Arc::new(Sparse(disk.clone(), 0)),
        Path::new("/j"),
        EMPTY,
        options(),
    )
    .ok()?;
    let is_acknowledged = |frame: &&Frame| {
        let (callback, outcome) = done();
        journal.append(vec![(*frame).clone()], callback).is_ok() && outcome.recv().unwrap().is_ok()
    };
    Some(frames.iter().take_while(is_acknowledged).count())
}

/// The frames start a doubled segment, an enlarged one and a whole one.
#[test]
fn a_power_cut_loses_nothing_whatever_the_disk_reports_afterwards() {
    let frames = frames_after(EMPTY, 1, &[40_000, 40_000, 300_000, 100, 90_000]);
    for boundary in 0.. {
        let disk = SimDisk::new(boundary);
        disk.crash_after(boundary);
        let Some(acknowledged) = append_until_the_power_fails(&disk, &frames) else {
            continue;
        };
        let choices = [
            CrashChoice::LoseAll,
            CrashChoice::KeepAll,
            CrashChoice::Seeded(boundary),
        ];
        for (choice, reported) in choices
            .into_iter()
            .flat_map(|choice| [(choice, 0), (choice, WHOLE)])
        {
            let after = Arc::new(Sparse(disk.crash(choice), reported));
            let (journal, scan) = Journal::open(after, Path::new("/j"), options()).unwrap();
            assert_eq!(scan.damage, None, "after operation {boundary}, {choice:?}");
            let found = journal
                .read(LogIndex(0), LogIndex(u64::MAX), usize::MAX)
                .unwrap();
            assert!(
                found.len() >= acknowledged && frames.starts_with(&found),
                "after operation {boundary}, {choice:?}"
            );
            append(&journal, 2, &[70_000, 10]);
        }
        if acknowledged == frames.len() {
            return;
        }
    }
}
