//! The high-water mark: the file `gN/high-water`, which says how far the log has been.
//!
//! The witnesses within a segment are lost with that segment. This file is the witness for an end
//! that is missing, zeroed or stale as a whole.
//!
//! ```text
//! offset  size  field (little endian)
//!      0     4  magic "CHWM"
//!      4     2  format version (1)
//!      6     2  zero
//!      8     8  epoch
//!     16     8  index of the frame after the last durable one
//!     24     8  chain value of the last durable frame
//!     32     4  CRC-32 of all other bytes
//!     36        zeros up to 4096, so that a write needs no read
//! ```
//!
//! | the mark is written | synced |
//! | --- | --- |
//! | when the journal is created or opened | yes |
//! | after a truncation or the first group of a segment, before its callbacks run | yes |
//! | when the journal is idle, and every 50 ms while it is busy | no |
//!
//! # Crash by crash
//!
//! - The mark is written only after what it names is durable, and only its first sector changes. So
//!   a crash leaves a mark that is true, but perhaps old.
//! - A truncation may end the log below the mark. It also raises the epoch, and a mark of an earlier
//!   epoch says nothing.
//! - A crash during its creation leaves no mark, and so does damage. That loses no frame, and
//!   opening writes it again.
//!
//! Only a release that writes end blocks writes this file. So a mark of the current epoch also says
//! that the journal must have an end block. An earlier release raises the epoch when it opens the
//! journal, so a return to it leaves a mark that says nothing.

use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, NEVER_REACHED};
use calamus_disk::le::{u16_at, u32_at, u64_at};
use calamus_disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode};

use crate::journal::format::LogEnd;
use crate::sync::Mutex;

const FILE: &str = "high-water";
const MAGIC: [u8; 4] = *b"CHWM";
const FORMAT_VERSION: u16 = 1;
const CRC_OFFSET: usize = 32;
/// The least time between two writes of the mark while the journal is busy.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
const FILE_BYTES: usize = BLOCK_BYTES as usize;

/// The mark's file, for the journal in `directory`.
///
/// A generation keeps it beside its folder `journal`, so that the two are not lost together. A journal
/// in any other folder cannot know who owns the parent, and keeps it inside.
pub(super) fn mark_path(directory: &Path) -> PathBuf {
    if directory.ends_with("journal") {
        directory.with_file_name(FILE)
    } else {
        directory.join(FILE)
    }
}

/// A durable end of the log. Later ends compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct HighWater {
    pub epoch: u64,
    pub next_index: LogIndex,
    chain: u64,
}

/// What the mark's file holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StoredMark {
    Valid(HighWater),
    /// The journal is from an earlier release, or the file's creation was interrupted.
    Absent,
    Damaged,
}

impl HighWater {
    pub fn new(epoch: u64, last: LogEnd) -> Self {
        Self {
            epoch,
            next_index: last.next_index(),
            chain: last.chain,
        }
    }

    /// Whether a journal that ends with `last` in `epoch` has lost something that this mark names.
    pub fn is_beyond(self, epoch: u64, last: LogEnd) -> bool {
        match self.epoch.cmp(&epoch) {
            std::cmp::Ordering::Less => false,
            std::cmp::Ordering::Equal => self.next_index > last.next_index(),
            // A truncation block is lost. That is harmless only if the log ends there anyway.
            std::cmp::Ordering::Greater => self.chain != last.chain,
        }
    }

    fn encode(self) -> [u8; FILE_BYTES] {
        let mut bytes = [0; FILE_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.next_index.0.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.chain.to_le_bytes());
        let crc = checksum(&bytes);
        bytes[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; FILE_BYTES]) -> StoredMark {
        if bytes.iter().all(|byte| *byte == 0) {
            return StoredMark::Absent;
        }
        let mark = Self {
            epoch: u64_at(bytes, 8),
            next_index: LogIndex(u64_at(bytes, 16)),
            chain: u64_at(bytes, 24),
        };
        let is_valid = bytes[0..4] == MAGIC
            && u16_at(bytes, 4) == FORMAT_VERSION
            && u32_at(bytes, CRC_OFFSET) == checksum(bytes)
            && mark.epoch.max(mark.next_index.0) < NEVER_REACHED;
        if is_valid {
            StoredMark::Valid(mark)
        } else {
            StoredMark::Damaged
        }
    }
}

fn checksum(bytes: &[u8; FILE_BYTES]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..CRC_OFFSET]);
    hasher.update(&bytes[CRC_OFFSET + 4..]);
    hasher.finalize()
}

impl StoredMark {
    /// Reads the mark of the journal in `directory`.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Self, StorageError> {
        let file = match disk.open(&mark_path(directory), OpenMode::Read) {
            Err(StorageError::Io {
                kind: ErrorKind::NotFound,
                ..
            }) => return Ok(Self::Absent),
            opened => opened?,
        };
        let mut bytes = [0; FILE_BYTES];
        match file.read_at(&mut bytes, 0) {
            Ok(_) => Ok(HighWater::decode(&bytes)),
            Err(error) if error.is_unreadable() => Ok(Self::Damaged),
            Err(error) => Err(error),
        }
    }

    pub fn valid(self) -> Option<HighWater> {
        match self {
            Self::Valid(mark) => Some(mark),
            Self::Absent | Self::Damaged => None,
        }
    }
}

/// The mark's file while the journal is open. Until it is first set, it is not raised.
#[derive(Default)]
pub(super) struct MarkFile(Mutex<Option<OpenMark>>);

struct OpenMark {
    file: Arc<dyn DiskFile>,
    written: HighWater,
    written_at: Instant,
}

impl OpenMark {
    fn write(&mut self, mark: HighWater) -> Result<(), StorageError> {
        self.file.write_at(&[IoSlice::new(&mark.encode())], 0)?;
        self.written = mark;
        self.written_at = Instant::now();
        Ok(())
    }
}

impl MarkFile {
    /// Durably sets the mark of the journal in `directory`, and creates its file if necessary. After
    /// an error that is not a failed sync, it can be called again.
    pub fn set(
        &self,
        disk: &dyn Disk,
        directory: &Path,
        mark: HighWater,
    ) -> Result<(), StorageError> {
        let mut slot = self.0.lock();
        if let Some(open) = &mut *slot {
            open.write(mark)?;
            return open.file.sync_data();
        }
        let path = mark_path(directory);
        let is_new = !disk.exists(&path)?;
        let mode = if is_new {
            OpenMode::CreateNew
        } else {
            OpenMode::Write
        };
        let mut open = OpenMark {
            file: disk.open(&path, mode)?,
            written: mark,
            written_at: Instant::now(),
        };
        // An earlier attempt may have left the file empty, and its name not durable.
        let is_unfinished = open.file.len()? == 0;
        if is_unfinished {
            let parent = path.parent().filter(|parent| *parent != Path::new(""));
            disk.sync_dir(parent.unwrap_or(Path::new(".")))?;
        }
        open.write(mark)?;
        open.file.sync_data()?;
        *slot = Some(open);
        Ok(())
    }

    /// Writes `mark` without a sync, unless a later one is written.
    pub fn raise(&self, mark: HighWater) -> Result<(), StorageError> {
        self.raise_after(Duration::ZERO, mark)
    }

    /// Like [`Self::raise`], but does nothing within [`BUSY_PAUSE`] of the last write. An error is
    /// left to the next attest, which writes the mark too.
    pub fn raise_while_busy(&self, mark: HighWater) {
        let _ = self.raise_after(BUSY_PAUSE, mark);
    }

    fn raise_after(&self, pause: Duration, mark: HighWater) -> Result<(), StorageError> {
        match &mut *self.0.lock() {
            Some(open) if mark > open.written && open.written_at.elapsed() >= pause => {
                open.write(mark)
            }
            _ => Ok(()),
        }
    }
}
