//! Opening a journal with impossible numbers, or with a high-water mark that cannot be used.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::NEVER_REACHED;
use calamus_disk::{Disk, Fault, SimDisk, Trouble};

use crate::engine::rig_test::{edit_journal_header, failing_reads};
use crate::journal::format::segment_path;
use crate::journal::high_water::{StoredMark, mark_path};
use crate::journal::journal_test::{EMPTY, append, small};
use crate::journal::{Journal, JournalMode};

fn directory() -> &'static Path {
    Path::new("/db/journal")
}

/// A disk with a closed journal of one frame.
fn closed_journal() -> SimDisk {
    let disk = SimDisk::new(1);
    let options = small(JournalMode::Inline);
    let journal = Journal::create(Arc::new(disk.clone()), directory(), EMPTY, options).unwrap();
    append(&journal, 1, &[40_000]);
    journal.close();
    disk
}

fn open(disk: Arc<dyn Disk>) -> Result<Journal, StorageError> {
    let (journal, scan) = Journal::open(disk, directory(), small(JournalMode::Inline))?;
    assert_eq!((scan.frames, scan.damage), (1, None));
    Ok(journal)
}

#[test]
fn a_group_number_or_an_epoch_that_leaves_no_room_to_count_is_rejected() {
    const FIRST_GROUP: std::ops::Range<usize> = 24..32;
    const EPOCH: std::ops::Range<usize> = 32..40;
    for field in [FIRST_GROUP, EPOCH] {
        let disk = closed_journal();
        edit_journal_header(&disk, &segment_path(directory(), 1), 0, |header| {
            header[field].copy_from_slice(&(NEVER_REACHED / 2).to_le_bytes());
        });
        let before = disk.image_hash();
        let error = open(Arc::new(disk.clone())).map(drop).unwrap_err();
        let (_, _, what) = error.damage().expect("it is damage");
        assert!(what.contains("impossible epoch or number"), "{error}");
        assert_eq!(disk.image_hash(), before);
    }
}

/// Without its mark, a journal that has lost its end would look whole.
#[test]
fn a_mark_is_ignored_for_a_bad_sector_but_not_for_a_lack_of_memory() {
    let disk = closed_journal();
    let failing = |errno| failing_reads(&disk, errno, |path, _| path.ends_with("high-water"));
    let error = open(failing(libc::ENOMEM)).map(drop).unwrap_err();
    assert!(
        matches!(
            error,
            StorageError::Io {
                kind: ErrorKind::OutOfMemory,
                ..
            }
        ),
        "{error}"
    );
    open(failing(libc::EIO)).unwrap();
}

#[test]
fn a_journal_opens_without_space_for_its_mark_and_sets_it_with_the_next_segment() {
    let disk = closed_journal();
    disk.remove_file(&mark_path(directory())).unwrap();
    disk.plan(Trouble::new(Fault::NoSpace).of("high-water"));
    let journal = open(Arc::new(disk.clone())).unwrap();
    assert_eq!(disk.faults_happened(), 1);

    append(&journal, 1, &[40_000]);
    assert_eq!(journal.stats().segments, 2);
    let mark = StoredMark::read(&disk, directory()).unwrap().valid();
    assert!(mark.is_some_and(|mark| mark.next_index.0 >= 1), "{mark:?}");
}
