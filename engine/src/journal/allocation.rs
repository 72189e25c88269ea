//! The allocation of a segment: the part of its file that takes space on the disk.
//!
//! Every segment file has the journal's segment size as its length, which the format requires. Only
//! a prefix is allocated, and the rest is a hole. The writer starts the next segment when a frame
//! does not fit into that prefix. The format has always allowed a segment to end early, so nothing
//! on disk records the allocation.
//!
//! The first segment has [`JournalOptions::first_segment_bytes`](super::JournalOptions). Each later
//! one has twice the allocation of the one before it, up to the limit that the engine derives from
//! the disk. A frame that needs more gets it. So a journal that was hardly written is small, and
//! one under load soon has whole segments.
//!
//! # Crash by crash
//!
//! - *While a spare is made.* It gets its full length last. Opening removes a shorter file.
//! - *While a segment is enlarged for a large frame.* A hole and allocated space both read as
//!   zeros, so the walk finds the same either way.
//! - *After any crash,* opening asks the file system how much of each file is allocated. A wrong
//!   answer loses nothing. If it is too low, a segment ends early. If it is too high, a write goes
//!   into a hole, and on a full disk draws on the reserve or waits, as on a file system that copies
//!   on write.
//!
//! On a disk without sparse files, every segment is allocated whole.

use calamus_disk::DiskFile;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{JournalPosition, LogId, LogIndex};

use crate::journal::format::{Geometry, UNIT_BYTES};
use crate::journal::state::{JournalState, Segment};
use crate::journal::{Journal, JournalOptions};

/// Decides how much of each segment is allocated. All sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AllocationSizes {
    /// The length of every segment file.
    pub whole: u64,
    /// The smallest allocation. Every allocation is a multiple of it, or whole.
    pub least: u64,
    /// The largest allocation that the disk can afford for a segment.
    most: u64,
    /// The allocation of the segment that is being written.
    pub current: u64,
}

impl AllocationSizes {
    /// The sizes for a journal on the disk that holds `file`.
    pub fn new(
        file: &dyn DiskFile,
        geometry: Geometry,
        options: &JournalOptions,
    ) -> Result<Self, StorageError> {
        let whole = geometry.segment_bytes;
        let has_holes = file.allocated_bytes()?.is_some();
        let least = if has_holes {
            options.first_allocation_bytes().min(whole)
        } else {
            whole
        };
        Ok(Self {
            whole,
            least,
            most: whole,
            current: least,
        })
    }

    /// The allocation of the next segment, unless its first frame needs more.
    pub fn next(self) -> u64 {
        self.most.min(2 * self.current)
    }

    /// Whether a spare with this allocation can become the next segment without wasting space.
    pub fn suits(self, allocated_bytes: u64) -> bool {
        (self.next()..=2 * self.next()).contains(&allocated_bytes)
    }

    /// The smallest allocation in which a group can end at the offset `end`.
    pub fn holding(self, end: u64) -> u64 {
        (end + UNIT_BYTES)
            .next_multiple_of(self.least)
            .min(self.whole)
    }

    /// The allocation of an existing file.
    pub fn measure(self, file: &dyn DiskFile) -> Result<u64, StorageError> {
        let allocated = file.allocated_bytes()?.unwrap_or(self.whole);
        Ok(self.round_down(allocated))
    }

    fn round_down(self, bytes: u64) -> u64 {
        if bytes >= self.whole {
            return self.whole;
        }
        (bytes - bytes % self.least).max(self.least)
    }
}

/// How many bytes of frames fit after a group block at `offset`, within this allocation.
pub(super) fn capacity(allocated_bytes: u64, offset: u64) -> u64 {
    Geometry {
        segment_bytes: allocated_bytes,
    }
    .capacity(offset)
}

/// How many bytes of frames fit into a fresh segment with this allocation.
pub(super) fn fresh_capacity(allocated_bytes: u64) -> u64 {
    Geometry {
        segment_bytes: allocated_bytes,
    }
    .fresh_capacity()
}

impl JournalState {
    /// Learns the allocations of the segments that opening has found.
    pub fn measure_allocations(&mut self, sizes: AllocationSizes) -> Result<(), StorageError> {
        self.spares.sizes = sizes;
        let found = std::mem::take(&mut self.segments);
        let later_starts = found.iter().skip(1).map(|segment| segment.start);
        let ends: Vec<_> = later_starts.chain([self.index.end()]).collect();
        for (segment, end) in found.into_iter().zip(ends) {
            let last_frame = end.previous.and_then(|last| self.index.get(last.index));
            let used = last_frame.map_or(0, |entry| self.geometry.place(entry.end()).1);
            let allocated_bytes = sizes.measure(&*segment.file)?.max(sizes.holding(used));
            self.push_segment(Segment {
                allocated_bytes,
                ..segment
            });
        }
        Ok(())
    }

    /// Adds the segment that is written from now on.
    pub fn push_segment(&mut self, mut segment: Segment) {
        if let Some(previous) = self.segments.back() {
            segment.holes_before =
                previous.holes_before + self.geometry.segment_bytes - previous.allocated_bytes;
        }
        self.spares.sizes.current = segment.allocated_bytes;
        self.segments.push_back(segment);
    }

    /// The bytes of disk from one position to a later one. Both must be in retained segments.
    fn distance(&self, from: JournalPosition, to: JournalPosition) -> u64 {
        let without_holes = |position: JournalPosition| {
            let (number, _) = self.geometry.place(position);
            let slot =
                usize::try_from(number - self.segments[0].number).expect("a retained segment");
            position.0 - self.segments[slot].holes_before
        };
        without_holes(to).saturating_sub(without_holes(from))
    }

    /// The bytes of disk from a position to the end of the last written group.
    ///
    /// A truncation block may fill the last segment. The end then has no position within a retained
    /// segment.
    fn distance_to_end(&self, from: JournalPosition) -> u64 {
        let start = self.geometry.position(self.segments[0].number, 0);
        self.bytes_kept().saturating_sub(self.distance(start, from))
    }

    fn written_position(&self, index: LogIndex) -> Option<JournalPosition> {
        let position = self.index.get(index)?.position;
        (position != JournalPosition(0)).then_some(position)
    }

    /// The bytes of disk from the start of the first segment to the end of the last written group.
    pub fn bytes_kept(&self) -> u64 {
        let start = self.geometry.position(self.segments[0].number, 0);
        let last = self.segments.len() - 1;
        let last_start = self.geometry.position(self.segments[last].number, 0);
        self.distance(start, last_start) + self.end_offset
    }

    /// An upper bound on the bytes of new segments that the pending frames and `bytes` more would
    /// need.
    ///
    /// Each frame may need a group block and padding. If the total overflows the current segment,
    /// more segments follow. A segment ends only when the next frame does not fit, so it leaves
    /// less unused than that frame takes. All new segments but the last therefore take less than
    /// twice the bytes.
    pub fn space_needed(&self, bytes: u64) -> u64 {
        let sizes = self.spares.sizes;
        let overhead = 2 * UNIT_BYTES * (self.pending_frames() as u64 + 1);
        let all = self.pending_bytes() as u64 + bytes + overhead;
        if all <= capacity(sizes.current, self.end_offset) {
            return 0;
        }
        let allocated_bytes = sizes.next();
        let capacity = fresh_capacity(allocated_bytes);
        let begun = 1 + 2 * all / capacity;
        let no_frame_needs_more = all <= capacity || allocated_bytes == sizes.whole;
        let no_segment_grows = begun == 1 || allocated_bytes == sizes.most;
        if no_frame_needs_more && no_segment_grows {
            let missing = begun.saturating_sub(self.spares.suitable() as u64);
            return (missing * allocated_bytes).saturating_sub(self.spares.made_bytes);
        }
        let headers = begun * (allocated_bytes - capacity);
        // The last segment has at most twice the allocation of the one before it.
        let last = sizes.most.min(allocated_bytes.max(4 * all));
        2 * all + headers + last
    }

    /// An upper bound on the bytes of the frames after `last`, including pending frames.
    pub fn bytes_after(&self, last: Option<LogId>) -> u64 {
        let next = last.map_or(LogIndex(0), |last| last.index.next());
        if next >= self.index.next_index() {
            return 0;
        }
        // Unwritten frames have no position yet; `pending_bytes` counts them.
        let written = self
            .written_position(next)
            .map_or(0, |first| self.distance_to_end(first));
        written + self.pending_bytes() as u64
    }
}

impl Journal {
    /// The bytes of disk between the starts of two frames; `None` unless both are on disk.
    pub(crate) fn distance(&self, from: LogIndex, to: LogIndex) -> Option<u64> {
        let state = self.shared().state.lock();
        let from = state.written_position(from)?;
        let to = state.written_position(to)?;
        Some(state.distance(from, to))
    }

    /// The bytes of disk that all segments and spares take.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let state = self.shared().state.lock();
        let segments: u64 = state
            .segments
            .iter()
            .map(|segment| segment.allocated_bytes)
            .sum();
        segments + state.spares.allocated_bytes()
    }

    /// The allocation of the next segment, in bytes.
    pub(crate) fn next_allocation_bytes(&self) -> u64 {
        self.shared().state.lock().spares.sizes.next()
    }

    /// Limits the allocation of later segments to about `bytes`. No segment gets less than a
    /// journal's first.
    pub(crate) fn limit_allocation(&self, bytes: u64) {
        let sizes = &mut self.shared().state.lock().spares.sizes;
        sizes.most = sizes.round_down(bytes);
    }

    /// Whether segments wait to be removed, or would if the frames up to `upto` were purged.
    pub(crate) fn can_shrink(&self, upto: Option<LogIndex>) -> bool {
        let state = self.shared().state.lock();
        let second = state.segments.get(1);
        let end_of_first = second.and_then(|second| second.start.previous);
        let would_purge = end_of_first.is_some_and(|last| Some(last.index) <= upto);
        would_purge || state.spares.is_shrinking()
    }
}
