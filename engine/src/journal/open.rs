//! Creates a journal, or opens one: finds its end and makes that end durable.
//!
//! Opening rewrites and syncs the last group, so that every frame found is durable even after a
//! failed sync. It then writes and syncs a truncation block, which invalidates all bytes after the
//! end, and sets the high-water mark. If it finds damage, it writes none of these.

use std::io::{ErrorKind, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{JournalPosition, LogIndex, NEVER_REACHED};
use calamus_disk::{Disk, DiskFile, LockMode, OpenMode};

use crate::journal::allocation::AllocationSizes;
use crate::journal::format::{
    FIRST_SEGMENT, Geometry, GroupBlock, GroupKind, LogEnd, MIN_SEGMENT_BYTES,
    SEGMENT_HEADER_BYTES, SegmentHeader, is_segment_size, segment_number, segment_path, spare_path,
};
use crate::journal::high_water::{HighWater, MarkFile};
use crate::journal::index::{Index, IndexEntry};
use crate::journal::spare::{self, Zeroing, make_spare};
use crate::journal::state::{JournalState, Segment, TruncationPoint};
use crate::journal::walk::{JournalDamage, UncertainEnd, Walker};
use crate::journal::writer::SegmentWriter;
use crate::journal::{Journal, JournalMode, JournalOptions};
use crate::pool::Pool;
use crate::sync::thread;

/// What opening a journal found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    /// The end of the log before the first frame.
    pub first: LogEnd,
    /// The end of the log after the last frame.
    pub last: LogEnd,
    /// The number of frames.
    pub frames: u64,
    /// The highest commit index in any frame header. Frames up to it are certainly committed.
    pub highest_commit: Option<LogIndex>,
    /// The damage at which the journal ends, if any.
    pub damage: Option<JournalDamage>,
    /// The size of the unfinished group that was discarded, if its block was readable.
    pub cut_bytes: u64,
    /// Where the last frame ends.
    pub end: JournalPosition,
}

impl Journal {
    /// Durably creates a journal whose first frame will follow `start`. Creates `directory` if
    /// necessary.
    ///
    /// # Errors
    /// I/O errors, `InvalidInput` for a bad segment size, and `AlreadyExists` if the directory has
    /// segments.
    pub fn create(
        disk: Arc<dyn Disk>,
        directory: &Path,
        start: LogEnd,
        options: JournalOptions,
    ) -> Result<Self, StorageError> {
        let segment_bytes = options.segment_bytes;
        let reject = |kind, what: String| {
            Err(StorageError::with_kind(
                directory,
                "create journal",
                kind,
                what,
            ))
        };
        if !is_segment_size(segment_bytes) {
            let what = format!(
                "invalid segment size {segment_bytes}: use a multiple of 512 from \
                 {MIN_SEGMENT_BYTES}"
            );
            return reject(ErrorKind::InvalidInput, what);
        }

        calamus_disk::create_dir_durable(&*disk, directory)?;
        let names = disk.list_dir(directory)?;
        if names.iter().any(|name| segment_number(name).is_some()) {
            return reject(ErrorKind::AlreadyExists, "a journal already exists".into());
        }

        let temporary = spare_path(directory, 0);
        let geometry = Geometry { segment_bytes };
        let first = spare::create_empty(&*disk, &temporary)?;
        let sizes = AllocationSizes::new(&*first, geometry, &options)?;
        make_spare(&*disk, &*first, sizes, sizes.least, &|_| Zeroing::Continue)?;
        let header = SegmentHeader {
            number: FIRST_SEGMENT,
            segment_bytes,
            first_group: 1,
            epoch: 0,
            start,
        };
        let file = disk.open(&temporary, OpenMode::Write)?;
        let first_position = geometry.position(FIRST_SEGMENT, SEGMENT_HEADER_BYTES);
        let end_block = GroupBlock::new(GroupKind::Attest, (1, 0), first_position, start);
        let bytes = [&header.encode()[..], &end_block.encode()].concat();
        file.write_at(&[IoSlice::new(&bytes)], 0)?;
        file.sync_data()?;
        // Before the segment has its name, so that it never meets the mark of an earlier journal.
        let mark_file = Arc::new(MarkFile::default());
        mark_file.set(&*disk, directory, HighWater::new(0, start))?;
        let path = segment_path(directory, FIRST_SEGMENT);
        disk.rename(&temporary, &path)?;
        disk.sync_dir(directory)?;

        let end = TruncationPoint {
            segment: FIRST_SEGMENT,
            offset: SEGMENT_HEADER_BYTES,
            last: start,
        };
        let mut writer = SegmentWriter::open(&*disk, directory, geometry, &end)?;
        writer.mark_file = mark_file;
        let read_only = disk.open(&path, OpenMode::Read)?;
        let segment = Segment::new(FIRST_SEGMENT, start, read_only, sizes.least);
        let mut state = JournalState::new(
            geometry,
            Index::new(start),
            [segment].into(),
            options.cache_bytes,
        );
        state.spares.sizes = sizes;
        Self::start(disk, directory, options, state, writer, &Pool::resident())
    }

    /// Opens the journal in `directory`: verifies every frame, finds the end and makes it durable
    /// (see [`super`]).
    ///
    /// A damaged journal opens too, with [`Scan::damage`] set. The frames before the damage are
    /// readable, but appends are rejected until [`Self::cut_after`] discards the rest.
    ///
    /// # Errors
    /// I/O errors, a bad header in the first segment, or an epoch or group number that no journal
    /// reaches.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: JournalOptions,
    ) -> Result<(Self, Scan), StorageError> {
        Self::open_on(&Pool::resident(), disk, directory, options, &mut |_| Ok(()))
    }

    /// Like [`Self::open`], with the tasks on `pool`. Opening erases the signs of an uncertain end,
    /// so `remember` gets such an end first.
    pub(crate) fn open_on(
        pool: &Arc<Pool>,
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: JournalOptions,
        remember: &mut dyn FnMut(&UncertainEnd) -> Result<(), StorageError>,
    ) -> Result<(Self, Scan), StorageError> {
        if !options.fail_points.is_set("journal.lock_not_awaited") {
            await_earlier_writes(&*disk, directory)?;
        }
        let mut walker = Walker::new(disk.clone(), directory)?;
        if options.fail_points.is_set("journal.mark_ignored") {
            walker.mark = None;
        }
        let (scan, index) = scan(&mut walker)?;
        let epoch = walker.ending().epoch;
        let number = walker.ending().number;
        // Later blocks must stay far below the numbers that a walk rejects.
        if epoch.max(number) > NEVER_REACHED / 3 {
            let what = "a block has an impossible epoch or number".to_owned();
            return Err(walker.damage_here(what).error());
        }
        if let Some(uncertain) = &walker.ending().uncertain {
            remember(uncertain)?;
        }

        let geometry = walker.geometry;
        let (segment, offset) = walker.tail;
        let end = TruncationPoint {
            segment,
            offset,
            last: scan.last,
        };
        let mut writer = SegmentWriter::open(&*disk, directory, geometry, &end)?;
        writer.number = number;
        writer.epoch = epoch;
        writer.must_truncate = true;

        // A segment whose first group is torn holds no frame, so the journal ends in the previous
        // segment.
        walker.segments.retain(|kept| kept.number <= segment);
        let mut strays: Vec<u64> = walker
            .numbers
            .into_iter()
            .filter(|number| *number > segment)
            .collect();
        let mut state = JournalState::new(geometry, index, walker.segments, options.cache_bytes);
        let sizes = AllocationSizes::new(&*writer.file, geometry, &options)?;
        state.measure_allocations(sizes)?;

        if let Some(damage) = &scan.damage {
            state.damaged = Some(damage.error());
            state.strays = std::mem::take(&mut strays);
        } else {
            if scan.end > walker.attested {
                // A group that attests another segment is the first in its own, so the header is
                // rewritten too.
                let (attested_segment, attested) = geometry.place(walker.attested);
                let from = if attested_segment == segment {
                    attested
                } else {
                    0
                };
                rewrite(&*writer.file, from, offset)?;
                state.stats.syncs += 1;
            }
            writer.truncate(&*disk, directory, &end, &JournalOptions::default())?;
            state.stats.syncs += 1;
            state.stats.cuts += 1;
            set_mark(&*disk, directory, &writer)?;
        }

        state.spares = spare::tidy(&*disk, directory, state.spares.sizes, &strays)?;
        state.end_offset = writer.offset;
        let journal = Self::start(disk, directory, options, state, writer, pool)?;
        Ok((journal, scan))
    }

    /// A handle that is closed from the start, for a store that only serves pages. It yields no
    /// frames, and opens no file for writing.
    pub(crate) fn closed(disk: Arc<dyn Disk>, directory: &Path) -> Result<Self, StorageError> {
        let walker = Walker::new(disk.clone(), directory)?;
        let (segment, offset) = walker.tail;
        let end = TruncationPoint {
            segment,
            offset,
            last: walker.last,
        };
        let read_only = disk.open(&segment_path(directory, segment), OpenMode::Read)?;
        let writer = SegmentWriter::new(read_only, walker.geometry, &end);
        let index = Index::new(end.last);
        let mut state = JournalState::new(walker.geometry, index, walker.segments, 0);
        state.closing = true;
        let options = JournalOptions {
            mode: JournalMode::Inline,
            ..JournalOptions::default()
        };
        Self::start(disk, directory, options, state, writer, &Pool::resident())
    }
}

/// Sets the high-water mark. A full disk must not prevent a start, so the journal then has none until
/// its next segment or truncation.
fn set_mark(disk: &dyn Disk, directory: &Path, writer: &SegmentWriter) -> Result<(), StorageError> {
    match writer.mark_file.set(disk, directory, writer.high_water()) {
        Err(error) if error.wants_space() => {
            tracing::warn!(%error, "the journal has no high-water mark until its next segment");
            Ok(())
        }
        set => set,
    }
}

/// Walks to the end of the journal and indexes its frames.
fn scan(walker: &mut Walker) -> Result<(Scan, Index), StorageError> {
    let first = walker.last;
    let mut index = Index::new(first);
    let mut highest_commit = None;
    let mut frames = 0;
    while let Some((frame, position)) = walker.next_frame()? {
        index.push(frame.log_id(), IndexEntry::of(&frame, position));
        highest_commit = highest_commit.max(frame.commit());
        frames += 1;
    }
    let damage = walker.ending().damage.clone();
    let cut_bytes = walker.ending().unfinished_bytes;
    let end = walker.geometry.position(walker.tail.0, walker.tail.1);
    let scan = Scan {
        first,
        last: walker.last,
        frames,
        highest_commit,
        damage,
        cut_bytes,
        end,
    };
    Ok((scan, index))
}

/// Rewrites a range with its own bytes and syncs it. This makes it durable even if an earlier sync
/// failed.
fn rewrite(file: &dyn DiskFile, from: u64, to: u64) -> Result<(), StorageError> {
    const PIECE_BYTES: u64 = 1 << 20;
    for start in (from..to).step_by(PIECE_BYTES as usize) {
        let length = usize::try_from(PIECE_BYTES.min(to - start)).expect("a piece fits memory");
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, start)?;
        file.write_at(&[IoSlice::new(&bytes)], start)?;
    }
    file.sync_data()
}

/// Waits for a queued write of a killed process, which holds a lock on its segment until it ends.
/// Without this wait, it could overwrite what this process writes.
fn await_earlier_writes(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    const PATIENCE: Duration = Duration::from_secs(30);
    const PAUSE: Duration = Duration::from_millis(2);

    let names = disk.list_dir(directory)?;
    // A segment begins only when all earlier writes have ended.
    let Some(last) = names.iter().filter_map(|name| segment_number(name)).max() else {
        return Ok(());
    };
    let path = segment_path(directory, last);
    let began = Instant::now();
    while disk.lock_file(&path, LockMode::Exclusive)?.is_none() {
        if began.elapsed() >= PATIENCE {
            let what = "it is locked, as by a write of the previous process that has not reached \
                        the disk. Check the disk, and start again";
            return Err(StorageError::with_kind(
                &path,
                "open",
                ErrorKind::TimedOut,
                what.to_owned(),
            ));
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}
