//! Unreadable sectors after the end of the journal.

use std::io::Error;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::{
    BLOCK_BYTES, CrashChoice, Disk, DiskFile, DiskInFront, FileInFront, OpenMode, SimDisk,
};

use crate::journal::format::{FRAME_HEADER_BYTES, GROUP_BLOCK_BYTES, SEGMENT_HEADER_BYTES};
use crate::journal::journal_test::{EMPTY, done, frames_after, small};
use crate::journal::{Journal, JournalMode};

/// Fails reads of the block at offset `bad` in every file.
struct UnreadableBlockDisk {
    disk: SimDisk,
    bad: u64,
}

struct UnreadableBlockFile {
    file: Arc<dyn DiskFile>,
    bad: u64,
}

impl DiskInFront for UnreadableBlockDisk {
    fn behind(&self) -> &dyn Disk {
        &self.disk
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(UnreadableBlockFile {
            file: self.disk.open(path, mode)?,
            bad: self.bad,
        }))
    }
}

impl FileInFront for UnreadableBlockFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        const EIO: i32 = 5;
        if offset < self.bad + BLOCK_BYTES && self.bad < offset + buffer.len() as u64 {
            return Err(StorageError::io(
                self.file.path(),
                self.bad,
                "read",
                &Error::from_raw_os_error(EIO),
            ));
        }
        self.file.read_at(buffer, offset)
    }
}

#[test]
fn an_unreadable_sector_after_the_end_does_not_prevent_opening() {
    let disk = SimDisk::new(1);
    let directory = Path::new("/journal");
    let options = small(JournalMode::Inline);
    let journal =
        Journal::create(Arc::new(disk.clone()), directory, EMPTY, options).expect("create");
    let (callback, outcome) = done();
    // A group that ends at a disk block boundary.
    let frames = frames_after(
        EMPTY,
        1,
        &[BLOCK_BYTES as usize - GROUP_BLOCK_BYTES - FRAME_HEADER_BYTES],
    );
    journal.append(frames, callback).expect("append");
    outcome.recv().expect("the callback runs").expect("durable");
    let last = journal.last();
    let left = disk.crash(CrashChoice::KeepAll);
    let end = SEGMENT_HEADER_BYTES + BLOCK_BYTES;
    for bad in (end..options.segment_bytes).step_by(BLOCK_BYTES as usize) {
        let disk = UnreadableBlockDisk {
            disk: left.crash(CrashChoice::KeepAll),
            bad,
        };
        let opened = Journal::open(Arc::new(disk), directory, options);
        if bad == end {
            assert!(
                opened.is_err(),
                "a group that was acknowledged may have been there"
            );
            continue;
        }
        let (journal, scan) = opened.unwrap_or_else(|error| panic!("the block at {bad}: {error}"));
        assert_eq!(
            (scan.damage, journal.last()),
            (None, last),
            "the block at {bad}"
        );
    }
}
