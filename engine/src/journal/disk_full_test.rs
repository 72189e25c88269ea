//! The journal never underestimates the space that it needs, and takes none for a spare that cannot
//! fit.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::{CountingDisk, Disk, DiskInFront, SimDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::journal::format::MIN_SEGMENT_BYTES;
use crate::journal::journal_test::{EMPTY, append, done, end_of, frames_after, small};
use crate::journal::{Journal, JournalMode, JournalOptions};

#[test]
fn new_segments_never_exceed_the_estimate() {
    let mut exact = 0;
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let disk = Arc::new(SimDisk::new(seed));
        let journal = Journal::create(disk, Path::new("/j"), EMPTY, small(JournalMode::Inline))
            .expect("create");
        let largest = if seed % 2 == 0 { 60_000 } else { 5_000 };
        let mut appended = 0;
        for _ in 0..20 {
            let lengths: Vec<usize> = (0..random.random_range(1..8))
                .map(|_| random.random_range(0..largest))
                .collect();
            let frames = frames_after(end_of(&journal), 1, &lengths);
            let bytes: u64 = frames.iter().map(|frame| frame.frame_bytes() as u64).sum();
            let needed = journal.space_needed(bytes);
            let before = journal.stats();
            let (callback, outcome) = done();
            journal.append(frames, callback).expect("append");
            outcome.recv().expect("the callback runs").expect("durable");
            let begun = journal.stats().segments - before.segments;
            let made = begun.saturating_sub(before.spares) as u64 * MIN_SEGMENT_BYTES;
            assert!(
                made <= needed,
                "seed {seed}: {lengths:?} took {made} bytes and {needed} were estimated"
            );
            exact += u32::from(made == needed);
            appended += bytes;
            let estimate = journal.bytes_after(None);
            assert!(
                estimate >= appended,
                "seed {seed}: {appended} bytes, and {estimate} were estimated"
            );
            assert_eq!(journal.bytes_after(journal.last()), 0);
        }
    }
    assert!(
        exact > 100,
        "the estimate was exact in only {exact} of 800 cases"
    );
}

/// Every attempt would fill the disk for a moment, and fail the writes of checkpoints and of other
/// programs.
#[test]
fn a_spare_is_prepared_only_once_it_fits() {
    const SEGMENT_BYTES: u64 = 4 << 20;
    const MARK_BYTES: u64 = 4096;
    let sim = SimDisk::new(1);
    let disk = CountingDisk::new(Arc::new(sim.clone()));
    let options = JournalOptions {
        segment_bytes: SEGMENT_BYTES,
        ..small(JournalMode::Inline)
    };
    let journal =
        Journal::create(Arc::new(disk.clone()), Path::new("/j"), EMPTY, options).expect("create");
    sim.set_space_limit(Some(MARK_BYTES + 2 * SEGMENT_BYTES - 1));
    append(&journal, 1, &[10]);
    let before = disk.snapshot();
    journal
        .set_short_of_space(true)
        .expect("a missing spare is no error");
    assert_eq!(
        (disk.snapshot() - before, journal.stats().spares),
        (Default::default(), 0)
    );

    sim.set_space_limit(Some(MARK_BYTES + 2 * SEGMENT_BYTES));
    append(&journal, 1, &[10]);
    journal.set_short_of_space(true).expect("there is space");
    assert_eq!(journal.stats().spares, 1);
}

/// Reports no free space but accepts writes, as ext4 does for root.
struct ReportsNoSpace(SimDisk);

impl DiskInFront for ReportsNoSpace {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn free_bytes(&self, _path: &Path) -> Result<u64, StorageError> {
        Ok(0)
    }
}

#[test]
fn the_writer_gets_its_segment_whatever_the_disk_reports() {
    for mode in [JournalMode::Inline, JournalMode::Threaded] {
        let disk = Arc::new(ReportsNoSpace(SimDisk::new(1)));
        let journal = Journal::create(disk, Path::new("/j"), EMPTY, small(mode)).expect("create");
        for _ in 0..200 {
            append(&journal, 1, &[40_000]);
        }
        assert_eq!(journal.stats().segments, 200, "{mode:?}");
    }
}
