//! Disk space: the reserve, the watermarks, and which transactions are admitted when space is
//! short.
//!
//! An admitted frame always gets its space, first in the journal and later in the data file. The
//! check happens before queuing ([`crate::Engine::admit`]). The journal itself never rejects a
//! frame for lack of space, because later frames may already build on it.
//!
//! # Needed space
//!
//! - *In the journal*: new segments for all pending frames and the new frame, minus the spares that
//!   are ready or partly written.
//! - *In the data file*: at most the size of all frames since the finished checkpoint. Overwriting
//!   is free on file systems that write in place, such as ext4 and XFS. Only newly allocated pages
//!   need space, and those frames contain each of them in full.
//! - *Elsewhere*: nothing. `node.meta`, `vote`, truncation blocks and attest blocks overwrite
//!   existing bytes.
//!
//! The needed space drops to almost zero after a checkpoint. So when space is short, a checkpoint
//! runs, and purged segments are deleted instead of recycled.
//!
//! # The reserve
//!
//! `DIR/reserve` is a file that only occupies space. It shrinks when the journal or a checkpoint
//! finds the disk full, and grows back later. So on a full disk the node can still finish admitted
//! writes, accept deletes, and run the checkpoint that frees their pages. `sizes` says how large it
//! must be for that, and fits it to the disk.
//!
//! A crash cannot harm the reserve, because only its length matters. A rejected transaction leaves
//! no trace. Recovery needs no new space, since it only overwrites existing bytes, and its
//! checkpoint can use the reserve.
//!
//! # Levels
//!
//! The *available* space is the free space, plus the reserve, minus the needed space.
//!
//! | level | available space | admitted transactions |
//! | --- | --- | --- |
//! | normal | at least the reserve plus the high watermark | all |
//! | no growth | less than that | those that do not increase the pages in use |
//! | deletes only | less than the reserve plus the low watermark | those that only delete and drop |
//! | full | less than an ordinary frame may need | those that change nothing |
//!
//! The level is recomputed at each check, so the node recovers by itself when space is freed.
//!
//! # When the reserve runs out
//!
//! Another process may use up the free space after the check. If the reserve is exhausted too, an
//! admitted frame has no space after all. The journal and the checkpointer then wait and retry. The
//! frame is not acknowledged until it is written.
//!
//! A node also lets the drop of a named database use the rest of the journal's segments, which are
//! allocated already. Only the checkpoint of those frames may have to wait, until the drop ends.

pub(crate) mod retry;
pub(crate) mod sizes;

#[cfg(test)]
mod sizes_test;
#[cfg(test)]
mod space_test;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, OpenMode};

use crate::sync::Mutex;
use crate::sync::atomic::{AtomicU64, Ordering};

pub use sizes::{Fitted, LEAST_ORDINARY_FRAME_BYTES};

/// The reserve grows by pieces of this many bytes.
const PIECE_BYTES: u64 = 16 << 20;
/// The reserve shrinks in steps of a sixteenth, but at least this size.
const MIN_RELEASE_BYTES: u64 = 1 << 20;

/// How much space to keep free, in bytes. With the defaults of 0, only admitted frames are
/// accounted for. [`EngineOptions`](crate::EngineOptions) shows how to set them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SpaceOptions {
    /// The size of the reserve. It should hold several journal segments.
    pub reserve_bytes: u64,
    /// The low watermark. With less free space outside the reserve, only deletes are admitted.
    pub low_bytes: u64,
    /// The high watermark. With less free space outside the reserve, growth is rejected.
    pub high_bytes: u64,
}

/// A transaction's effect on the size of the database: see [`crate::Batch::footprint`]. Exhaustive:
/// admission must handle every case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Footprint {
    /// It changed nothing.
    Nothing,
    /// It only deleted entries, or dropped trees.
    Deletes,
    /// It wrote, without increasing the pages in use.
    Keeps,
    /// More pages are in use than before.
    Grows,
}

/// How short of space a node is, from best to worst. Exhaustive: nodes exchange the index in
/// [`Self::ALL`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum SpaceLevel {
    /// All transactions are admitted.
    #[default]
    Normal,
    /// Transactions that grow the database are rejected.
    NoGrowth,
    /// Only deletes and drops are admitted.
    DeletesOnly,
    /// All changes are rejected.
    Full,
}

impl SpaceLevel {
    /// All levels, in order.
    pub const ALL: [Self; 4] = [Self::Normal, Self::NoGrowth, Self::DeletesOnly, Self::Full];

    /// Whether this level admits a transaction with `footprint`.
    #[must_use]
    pub fn admits(self, footprint: Footprint) -> bool {
        match self {
            Self::Normal => true,
            Self::NoGrowth => footprint != Footprint::Grows,
            Self::DeletesOnly => matches!(footprint, Footprint::Nothing | Footprint::Deletes),
            Self::Full => footprint == Footprint::Nothing,
        }
    }

    /// The level's name in messages.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::NoGrowth => "no growth",
            Self::DeletesOnly => "deletes only",
            Self::Full => "full",
        }
    }
}

/// The state of a node's disk space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Space {
    /// Free bytes on the file system. `None` if it does not report them; space then counts as
    /// unlimited.
    pub free_bytes: Option<u64>,
    /// Bytes that the reserve holds.
    pub reserve_bytes: u64,
    /// The size that the reserve should have.
    pub reserve_wanted_bytes: u64,
    /// Bytes that admitted frames may still need.
    pub needed_bytes: u64,
    /// The resulting level.
    pub level: SpaceLevel,
    /// The bytes by which the database may grow before the level is no longer normal.
    pub growth_bytes: u64,
}

impl Space {
    /// The available bytes: free, plus the reserve, minus needed.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        let Some(free) = self.free_bytes else {
            return u64::MAX;
        };
        free.saturating_add(self.reserve_bytes)
            .saturating_sub(self.needed_bytes)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `available_bytes`")]
    #[must_use]
    pub fn room_bytes(&self) -> u64 {
        self.available_bytes()
    }

    /// Sets the level. `frame_bytes` is the space that an ordinary frame may need.
    pub(crate) fn with_level(mut self, options: &SpaceOptions, frame_bytes: u64) -> Self {
        let mark = |bytes: u64| options.reserve_bytes.saturating_add(bytes);
        let low_mark = mark(options.low_bytes);
        let high_mark = mark(options.high_bytes);
        let available = self.available_bytes();

        self.level = if available < frame_bytes {
            SpaceLevel::Full
        } else if available < low_mark {
            SpaceLevel::DeletesOnly
        } else if available < high_mark {
            SpaceLevel::NoGrowth
        } else {
            SpaceLevel::Normal
        };
        self.growth_bytes = available.saturating_sub(high_mark.max(frame_bytes));
        self
    }
}

/// A transaction was rejected for lack of space. It changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk of {} is short of space ({}): {} bytes are free, {} in the reserve, and \
     {needed_bytes} may be needed for accepted writes{}. Nothing was changed. Free space on that \
     file system, or delete data; {}",
    directory.display(), level.words(), free_bytes.unwrap_or(u64::MAX), reserve_bytes,
    quota_hint(*free_bytes, *needed_bytes), still_admitted(*level)
)]
#[non_exhaustive]
pub struct DiskFull {
    /// The directory of the database.
    pub directory: PathBuf,
    /// How short of space it is.
    pub level: SpaceLevel,
    /// Free bytes on the file system.
    pub free_bytes: Option<u64>,
    /// Bytes in the reserve.
    pub reserve_bytes: u64,
    /// Bytes that this transaction and all admitted ones may need.
    pub needed_bytes: u64,
}

/// Explains a rejection although the file system reports free space.
fn quota_hint(free: Option<u64>, needed: u64) -> &'static str {
    let has_some = free.is_some_and(|free| free > needed.saturating_mul(2));
    if has_some {
        "; a quota, or a limit on the number of files, may leave less than that"
    } else {
        ""
    }
}

fn still_admitted(level: SpaceLevel) -> &'static str {
    match level {
        SpaceLevel::Normal | SpaceLevel::NoGrowth => {
            "writes that need no additional pages are still accepted"
        }
        SpaceLevel::DeletesOnly => "deletes and drops are still accepted",
        SpaceLevel::Full => "writes then resume automatically",
    }
}

/// Disk space set aside so that admitted writes can finish.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    wanted: AtomicU64,
    file: Mutex<Option<Arc<dyn DiskFile>>>,
    held: AtomicU64,
}

impl Reserve {
    /// Opens the directory's reserve and shrinks it to at most `wanted` bytes. [`Self::fill`] grows
    /// it.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        wanted: u64,
    ) -> Result<Self, StorageError> {
        let path = directory.join("reserve");
        let mut held = 0;
        let mut file = None;
        if disk.exists(&path)? {
            if wanted == 0 {
                disk.remove_file(&path)?;
            } else {
                let found = disk.open(&path, OpenMode::Write)?;
                held = found.len()?;
                if held > wanted {
                    found.set_len(wanted)?;
                    held = wanted;
                }
                file = Some(found);
            }
        }
        Ok(Self {
            disk,
            path,
            wanted: AtomicU64::new(wanted),
            file: Mutex::new(file),
            held: AtomicU64::new(held),
        })
    }

    /// The current size, in bytes.
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Ordering::Acquire)
    }

    /// The size that it should have, in bytes.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted.load(Ordering::Relaxed)
    }

    /// Sets the size up to which [`Self::fill`] grows it, in bytes.
    pub(crate) fn set_wanted(&self, bytes: u64) {
        self.wanted.store(bytes, Ordering::Relaxed);
    }

    /// Releases `bytes`, or one step if that is more, if `error` reports a full disk. Returns
    /// whether to retry.
    pub(crate) fn release_for(&self, error: &StorageError, bytes: u64) -> bool {
        if !error.wants_space() {
            return false;
        }
        let step = MIN_RELEASE_BYTES.max(self.wanted() / 16);
        let given = self.give(bytes.max(step));
        given > 0
    }

    /// Runs `call`, and retries it while the disk is full and the reserve can release space.
    pub(crate) fn retry<T>(
        &self,
        mut call: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        loop {
            let error = match call() {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let released = self.release_for(&error, 0);
            if !released {
                return Err(error);
            }
        }
    }

    /// Releases up to `bytes` to the file system. Returns the bytes released: 0 if the reserve is
    /// empty.
    pub(crate) fn give(&self, bytes: u64) -> u64 {
        let given = self.shrink(bytes);
        if given > 0 {
            tracing::warn!(
                given,
                left = self.held(),
                "the disk is full: the reserve is drawn on"
            );
        }
        given
    }

    /// Like [`Self::give`], for a disk that is not full.
    pub(crate) fn shrink(&self, bytes: u64) -> u64 {
        let file = self.file.lock();
        let Some(file) = &*file else { return 0 };
        let held = self.held();
        let given = bytes.min(held);
        if given == 0 {
            return 0;
        }
        if let Err(error) = file.set_len(held - given) {
            tracing::warn!(%error, "cannot release space from the reserve");
            return 0;
        }
        self.held.store(held - given, Ordering::Release);
        given
    }

    /// Grows the reserve by up to `most` bytes. Stops without an error if the disk is full.
    pub(crate) fn fill(&self, most: u64) {
        let mut file = self.file.lock();
        let until = self.held().saturating_add(most).min(self.wanted());
        while self.held() < until {
            let held = self.held();
            let piece = (until - self.held()).min(PIECE_BYTES);
            if let Err(error) = self.grow(&mut file, held, piece) {
                tracing::debug!(%error, "cannot fill the reserve");
                return;
            }
            self.held.store(held + piece, Ordering::Release);
        }
    }

    /// Extends the file. On error, tries to restore its length.
    fn grow(
        &self,
        file: &mut Option<Arc<dyn DiskFile>>,
        held: u64,
        piece: u64,
    ) -> Result<(), StorageError> {
        let file = match file {
            Some(file) => file,
            none => none.insert(self.disk.open(&self.path, OpenMode::CreateNew)?),
        };
        let taken = file.allocate(held, piece).and_then(|()| file.sync_data());
        if taken.is_err() {
            file.set_len(held)?;
        }
        taken
    }
}
