//! The writer: drains the queue, writes each group with one positioned write and one sync, and runs
//! the callbacks.
//!
//! One thread drains at a time, and it handles the jobs of all threads. Usually that is the writer
//! task. A caller that would wait anyway may drain instead, which saves two thread switches per
//! commit. A caller that must not wait can save them too: see `queued.rs`.
//!
//! The writer keeps `attested <= durable = end of the written groups`. Only attest blocks are not
//! synced, and they do not move the end.
//!
//! # Whole disk blocks
//!
//! A group is written in whole blocks of [`BLOCK_BYTES`]: the existing bytes of the first block,
//! the group, its end block, then zeros. So the write can bypass the page cache, and the disk needs
//! no read-modify-write. This is crash-safe:
//! - The existing bytes are rewritten unchanged, so it does not matter which sectors reach the
//!   disk.
//! - Only bytes after the end of the journal are overwritten: stale bytes, and the end block that
//!   the group's block replaces.
//!
//! # Attesting in the header
//!
//! An attest block at the end usually shares a disk block with the last groups. If the disk lost
//! that block, it would lose frames together with their only witness. So an idle journal attests in
//! the segment header, which is also updated after a truncation. That one write is enough:
//! - *The last group rots or is lost.* The header is another disk block, and attests it.
//! - *The header rots.* A bad header is damage by itself.
//! - *The header reads as zeros*, so the segment looks unused. The block of its second group is then
//!   the witness. Its first group attests only the previous segment, so that group also gets an
//!   attest block at the end.
//! - *A crash during the write.* Only one sector changes, since the rest of the header is rewritten
//!   unchanged. The write is not synced: losing it is no worse than never having been idle.
//!
//! If closing finds unattested groups, it writes both blocks. The
//! [high-water mark](super::high_water) is a further witness, in another file.
//!
//! The block in the header is written after the attested frames are durable. It counts as a witness
//! only if its position, epoch and number fit. So one from before a truncation, or in a recycled
//! file, is ignored.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use calamus_disk::error::StorageError;
use calamus_disk::ids::JournalPosition;
use calamus_disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode, WriteQueue};

use crate::journal::format::{
    FRAME_HEADER_BYTES, Frame, GROUP_BLOCK_BYTES, Geometry, GroupBlock, GroupKind, LogEnd,
    SECOND_ATTEST_OFFSET, SECTOR_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader, UNIT_BYTES, chain_low,
    segment_path, span,
};
use crate::journal::high_water::{HighWater, MarkFile};
use crate::journal::queued::TakenGroup;
use crate::journal::shared::{PoisonOnPanic, Shared};
use crate::journal::state::{Completions, Segment, TruncationPoint, Work, Written};
use crate::journal::{JournalMode, JournalOptions, spare};
use crate::space::retry::Retrier;
use crate::sync::thread;

impl Shared {
    /// Whether a test has set the fail point that runs a group's callbacks before its sync.
    #[inline]
    pub fn acknowledges_before_sync(&self) -> bool {
        self.options
            .fail_points
            .is_set("journal.acknowledge_before_sync")
    }

    /// Makes this thread the drainer. Returns `false` if a drain is in progress.
    pub fn begin_drain(&self) -> bool {
        let mut state = self.state.lock();
        if state.drainer.is_some() {
            state.drain_wanted = true;
            return false;
        }
        state.drainer = Some(thread::current().id());
        state.drain_wanted = false;
        true
    }

    /// Records that a group is durable, unless the journal has stopped meanwhile.
    pub fn note_group(
        &self,
        frames: &[Frame],
        written: Written,
        began: Instant,
    ) -> Result<(), StorageError> {
        let took = began.elapsed();
        let mut state = self.state.lock();
        state.ensure_running()?;
        state.finish_group(frames, written, took);
        if !state.unattested {
            state.unattested = true;
            // Starts the writer task's idle timer.
            self.wake.notify_one();
        }
        if state.waiting_tails > 0 {
            self.progress.notify_all();
        }
        // Prepare the next segment before this one fills up. Many frugal journals close after a few
        // groups, so they wait until it is half full.
        if !self.is_frugal || state.end_offset >= state.spares.sizes.current / 2 {
            state.spares.want();
        }
        if state.spares.has_task() {
            self.spare_wake.notify_all();
        }
        Ok(())
    }

    /// Runs all queued jobs. Returns at once if a drain is in progress, even on this thread: that
    /// drain will run them.
    pub fn drain(&self) {
        if !self.begin_drain() {
            return;
        }
        let guard = PoisonOnPanic(self);
        loop {
            {
                let mut writer = self.writer.lock();
                while step(self, &mut writer) {}
            }
            let mut state = self.state.lock();
            let fail_points = self.options.fail_points;
            if !state.has_work() || fail_points.is_set("journal.queue_not_rechecked") {
                debug_assert_eq!(
                    state.drainer,
                    Some(thread::current().id()),
                    "one thread drains at a time"
                );
                state.drainer = None;
                if state.closing {
                    // The closing thread waits for this.
                    self.wake.notify_all();
                    self.progress.notify_all();
                }
                guard.disarm();
                return;
            }
        }
    }
}

/// Runs one work item and its callbacks. Returns `false` if the queue is empty or the journal has
/// stopped.
fn step(shared: &Shared, writer: &mut SegmentWriter) -> bool {
    if let Some(group) = writer.taken.take() {
        group.finish(shared, writer);
        return true;
    }
    let taken = {
        let mut state = shared.state.lock();
        if state.poisoned.is_some() {
            return false;
        }
        state.take(writer.offset, shared.options.max_group_bytes)
    };
    let Some((work, mut completions)) = taken else {
        return false;
    };
    match perform(shared, writer, work) {
        Ok(()) => {
            completions.complete(Ok(()));
            if shared.acknowledges_before_sync()
                && let Err(error) = writer.file.sync_data()
            {
                shared.poison(&error, Completions::default());
            }
            // Under load, a drain does not end, so the writer task's timer does not come.
            if shared.options.mode == JournalMode::Threaded {
                shared.mark_file.raise_while_busy(writer.high_water());
            }
        }
        Err(error) => shared.poison(&error, completions),
    }
    true
}

fn perform(shared: &Shared, writer: &mut SegmentWriter, work: Work) -> Result<(), StorageError> {
    match work {
        Work::Group { frames, fresh } => {
            let began = Instant::now();
            let written = writer.write_group(shared, &frames, fresh)?;
            shared.note_group(&frames, written, began)?;
        }
        Work::InOrder(job) => {
            job()?;
            shared.state.lock().finish();
        }
        Work::Truncate(target) => {
            let written =
                writer.truncate(&*shared.disk, &shared.directory, &target, &shared.options)?;
            let gone = shared
                .state
                .lock()
                .note_truncated(&target, written, writer.offset);
            if written.is_some() {
                writer.sync_mark(shared)?;
            }
            spare::retire_now(shared, &gone)?;
            shared.state.lock().finish();
        }
        Work::Attest => {
            let result = attest(shared, writer);
            shared.state.lock().finish();
            result?;
        }
        Work::Nothing => shared.state.lock().finish(),
    }
    Ok(())
}

fn attest(shared: &Shared, writer: &mut SegmentWriter) -> Result<(), StorageError> {
    let mut state = shared.state.lock();
    state.unattested = false;
    let is_closing = state.closing;
    drop(state);
    if writer.can_attest() {
        writer.attest(is_closing)?;
        shared.state.lock().stats.attests += 1;
    }
    Ok(())
}

static PADDING: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
const _: () =
    assert!(SEGMENT_HEADER_BYTES.is_multiple_of(BLOCK_BYTES) && UNIT_BYTES <= BLOCK_BYTES);

/// The write position in the current segment.
pub(super) struct SegmentWriter {
    pub geometry: Geometry,
    segment: u64,
    pub file: Arc<dyn DiskFile>,
    /// The segment offset of the next block.
    pub offset: u64,
    /// The number of the last group.
    pub number: u64,
    pub epoch: u64,
    /// The position up to which a written block attests the journal.
    attested: JournalPosition,
    /// The end of the written log.
    last: LogEnd,
    /// The bytes after the end may still look valid, so the next truncation must not be skipped.
    pub must_truncate: bool,
    /// The bytes from the start of the current disk block to `offset`, if cached.
    tail: Option<Vec<u8>>,
    /// The header of the current segment, if cached. It is intact, or it would undo a repair.
    header_bytes: Option<Vec<u8>>,
    pub retrier: Arc<Retrier>,
    pub mark_file: Arc<MarkFile>,
    /// The group that must be finished before anything else.
    pub taken: Option<TakenGroup>,
}

/// Where a group goes, and the write position after it.
pub(super) struct GroupLayout {
    block: GroupBlock,
    last: LogEnd,
    written: Written,
}

/// The bytes of one write of whole disk blocks.
struct Blocks<'a> {
    offset: u64,
    /// The first slice is the existing bytes, and the last one is zeros.
    slices: Vec<IoSlice<'a>>,
}

impl Blocks<'_> {
    fn bytes(&self) -> u64 {
        self.slices.iter().map(|slice| slice.len() as u64).sum()
    }
}

impl SegmentWriter {
    /// A writer at `end`, with group number and epoch 0.
    pub fn open(
        disk: &dyn Disk,
        directory: &Path,
        geometry: Geometry,
        end: &TruncationPoint,
    ) -> Result<Self, StorageError> {
        let file = disk.open(&segment_path(directory, end.segment), OpenMode::WriteBlocks)?;
        Ok(Self::new(file, geometry, end))
    }

    /// Continues at `end`, which lies in `file`.
    pub fn new(file: Arc<dyn DiskFile>, geometry: Geometry, end: &TruncationPoint) -> Self {
        let TruncationPoint {
            segment,
            offset,
            last,
        } = *end;
        let attested = geometry.position(segment, offset);
        Self {
            geometry,
            segment,
            file,
            offset,
            number: 0,
            epoch: 0,
            attested,
            last,
            must_truncate: false,
            tail: None,
            header_bytes: None,
            retrier: Arc::default(),
            mark_file: Arc::default(),
            taken: None,
        }
    }

    /// The position up to which the journal is written and synced.
    pub fn durable(&self) -> JournalPosition {
        self.geometry.position(self.segment, self.offset)
    }

    /// The end of the log that is written and synced.
    pub fn high_water(&self) -> HighWater {
        HighWater::new(self.epoch, self.last)
    }

    /// Writes and syncs the high-water mark.
    fn sync_mark(&self, shared: &Shared) -> Result<(), StorageError> {
        let set = || {
            self.mark_file
                .set(&*shared.disk, &shared.directory, self.high_water())
        };
        self.retrier.retry(set)?;
        shared.state.lock().note_progress();
        Ok(())
    }

    /// Writes `frames` as one group and syncs it. Starts a new segment if `fresh`.
    ///
    /// # Panics
    /// If the frames do not follow the last frame, or do not fit.
    pub fn write_group(
        &mut self,
        shared: &Shared,
        frames: &[Frame],
        fresh: bool,
    ) -> Result<Written, StorageError> {
        self.assert_continues(frames);
        let attested = self.durable();
        let (segment, before) = if fresh {
            let segment = self.begin_segment(shared, frames)?;
            let header = self.header().encode().to_vec();
            self.header_bytes = Some(header.clone());
            (Some(segment), header)
        } else {
            (None, self.take_tail()?)
        };

        let (layout, written) =
            self.lay_out(frames, attested, &before, |blocks| self.write(blocks));
        written?;
        if !shared.acknowledges_before_sync() {
            self.file.sync_data()?;
        }
        self.tail = Some(before);
        let written = self.pass(layout, frames);
        if fresh {
            // Without this segment, the previous one would look like a sound end.
            shared.state.lock().note_progress();
            self.sync_mark(shared)?;
        }
        Ok(Written { segment, ..written })
    }

    /// Like [`Self::write_group`] within the current segment, but only starts the write. Returns
    /// `None` if that is not possible without waiting. The write position stays until [`Self::pass`].
    pub fn start_group(&self, queue: &dyn WriteQueue, frames: &[Frame]) -> Option<GroupLayout> {
        self.assert_continues(frames);
        let before = self.tail.as_ref()?;
        let number = self.number + 1;
        let start = |blocks: &Blocks<'_>| {
            queue.start_append(&self.file, &blocks.slices, blocks.offset, number)
        };
        let (layout, is_started) = self.lay_out(frames, self.durable(), before, start);
        is_started.then_some(layout)
    }

    /// Moves the write position past a group that is durable.
    pub fn pass(&mut self, layout: GroupLayout, frames: &[Frame]) -> Written {
        if let Some(tail) = &mut self.tail {
            let encoded = layout.block.encode();
            extend_tail(tail, &group_parts(&encoded, frames));
            let end_in_block = layout.written.end_offset % BLOCK_BYTES;
            assert_eq!(
                tail.len() as u64,
                end_in_block,
                "the tail ends with the group"
            );
        }
        assert_eq!(
            layout.block.number,
            self.number + 1,
            "nothing else is written while a group is in flight"
        );
        assert!(
            self.attested <= layout.block.attested,
            "only a truncation lowers the attested position"
        );
        self.last = layout.last;
        self.number = layout.block.number;
        self.offset = layout.written.end_offset;
        self.attested = layout.block.attested;
        layout.written
    }

    fn assert_continues(&self, frames: &[Frame]) {
        let first = frames.first().expect("a group has frames").log_id();
        assert_eq!(
            first.index,
            self.last.next_index(),
            "frame {first} does not follow {:?}",
            self.last.previous
        );
        assert!(
            frames[0].follows(self.last.chain),
            "frame {first} does not follow the chain of {:?}",
            self.last
        );
        assert!(
            !self.must_truncate,
            "an append before the required truncation"
        );
    }

    /// Places a group at the write position, and passes its bytes to `write`. `before` is as for
    /// [`Self::blocks`].
    fn lay_out<T>(
        &self,
        frames: &[Frame],
        attested: JournalPosition,
        before: &[u8],
        write: impl FnOnce(&Blocks<'_>) -> T,
    ) -> (GroupLayout, T) {
        let mut end = self.offset + UNIT_BYTES;
        let mut positions = Vec::with_capacity(frames.len());
        for frame in frames {
            positions.push(self.geometry.position(self.segment, end));
            end += span(frame.frame_bytes());
        }
        assert!(
            end <= self.geometry.limit(),
            "a group stays within its segment"
        );

        let last = LogEnd::after(frames.last().expect("a group has frames"));
        let block = GroupBlock {
            attested,
            end: self.geometry.position(self.segment, end),
            frames: u32::try_from(frames.len()).expect("groups are bounded"),
            chain_low: chain_low(last.chain),
            ..self.next_block(GroupKind::Append, self.durable())
        };
        let encoded = block.encode();
        let end_block = block.end_block().encode();
        let mut parts = group_parts(&encoded, frames);
        parts.push(&end_block);
        let blocks = self.blocks(before, parts, end + UNIT_BYTES);
        let outcome = write(&blocks);
        let written = Written {
            positions,
            segment: None,
            bytes: blocks.bytes(),
            end_offset: end,
            high_water: HighWater::new(self.epoch, last),
        };
        let layout = GroupLayout {
            block,
            last,
            written,
        };
        (layout, outcome)
    }

    /// The header of a newly started segment.
    fn header(&self) -> SegmentHeader {
        SegmentHeader {
            number: self.segment,
            segment_bytes: self.geometry.segment_bytes,
            first_group: self.number + 1,
            epoch: self.epoch,
            start: self.last,
        }
    }

    /// Durably renames a spare to be the next segment. The header is written later, with the first
    /// group, for whose `frames` the segment is enlarged if necessary.
    fn begin_segment(
        &mut self,
        shared: &Shared,
        frames: &[Frame],
    ) -> Result<Segment, StorageError> {
        let spare = spare::take(shared)?;
        let frame_bytes: u64 = frames.iter().map(|frame| span(frame.frame_bytes())).sum();
        let group_end = SEGMENT_HEADER_BYTES + UNIT_BYTES + frame_bytes;
        let needed = shared.state.lock().spares.sizes.holding(group_end);

        let number = self.segment + 1;
        let path = segment_path(&shared.directory, number);
        // Each step is retried separately, so a completed step is never repeated.
        self.retrier
            .retry(|| shared.disk.rename(&spare.path, &path))?;
        self.retrier
            .retry(|| shared.disk.sync_dir(&shared.directory))?;
        shared.state.lock().note_progress();
        self.file = self
            .retrier
            .retry(|| shared.disk.open(&path, OpenMode::WriteBlocks))?;
        if needed > spare.allocated_bytes {
            self.retrier.retry(|| {
                self.file
                    .allocate(spare.allocated_bytes, needed - spare.allocated_bytes)
            })?;
        }

        self.segment = number;
        self.offset = SEGMENT_HEADER_BYTES;
        self.tail = None;
        self.header_bytes = None;
        let file = self
            .retrier
            .retry(|| shared.disk.open(&path, OpenMode::Read))?;
        let allocated_bytes = spare.allocated_bytes.max(needed);
        Ok(Segment::new(number, self.last, file, allocated_bytes))
    }

    /// Whether unattested groups exist and an attest block fits.
    pub fn can_attest(&self) -> bool {
        !self.must_truncate
            && self.attested < self.durable()
            && self.offset + UNIT_BYTES <= self.geometry.segment_bytes
    }

    /// Attests all groups. Nothing is synced, because losing an attest block loses no frame.
    fn attest(&mut self, is_closing: bool) -> Result<(), StorageError> {
        assert!(
            self.taken.is_none(),
            "an attest block would overwrite the group in flight"
        );
        let position = self.durable();
        let is_in_header = match self.attest_in_header(position) {
            Ok(()) => true,
            // The scrub rebuilds the header.
            Err(error) if error.is_unreadable() => false,
            Err(error) => return Err(error),
        };
        let first_group = self.geometry.position(self.segment, SEGMENT_HEADER_BYTES);
        let has_one_group = self.attested <= first_group;
        if has_one_group || is_closing || !is_in_header {
            self.attest_at_end(position)?;
        }
        self.attested = position;
        self.retrier
            .retry(|| self.mark_file.raise(self.high_water()))
    }

    fn attest_at_end(&mut self, end: JournalPosition) -> Result<(), StorageError> {
        let encoded = self.next_block(GroupKind::Attest, end).encode();
        let before = self.take_tail()?;
        self.write(&self.blocks(&before, vec![&encoded], self.offset + UNIT_BYTES))?;
        self.tail = Some(before);
        Ok(())
    }

    fn attest_in_header(&mut self, attested: JournalPosition) -> Result<(), StorageError> {
        let position = self.geometry.position(self.segment, SECOND_ATTEST_OFFSET);
        let mut header = self.stored_header()?;
        let at = usize::try_from(SECOND_ATTEST_OFFSET).expect("within a block");
        let block = GroupBlock {
            attested,
            ..self.next_block(GroupKind::Attest, position)
        };
        header[at..at + GROUP_BLOCK_BYTES].copy_from_slice(&block.encode());
        self.retrier
            .retry(|| self.file.write_at(&[IoSlice::new(&header)], 0))
    }

    /// The bytes of the current segment's header. Reads them unless they are cached.
    fn stored_header(&mut self) -> Result<Vec<u8>, StorageError> {
        if let Some(bytes) = &self.header_bytes {
            return Ok(bytes.clone());
        }
        let mut bytes = vec![0; usize::try_from(SEGMENT_HEADER_BYTES).expect("a block")];
        self.file.read_exact_at(&mut bytes, 0)?;
        let before_attest = &bytes[..SECOND_ATTEST_OFFSET as usize];
        if let Ok(header) = SegmentHeader::decode(&bytes)
            && header.number == self.segment
            && header.encode().starts_with(before_attest)
        {
            self.header_bytes = Some(bytes.clone());
        }
        Ok(bytes)
    }

    fn next_block(&self, kind: GroupKind, position: JournalPosition) -> GroupBlock {
        GroupBlock::new(kind, (self.number + 1, self.epoch), position, self.last)
    }

    /// The bytes from the start of the current disk block to the write position.
    fn take_tail(&mut self) -> Result<Vec<u8>, StorageError> {
        if let Some(tail) = self.tail.take() {
            return Ok(tail);
        }
        let length = self.offset % BLOCK_BYTES;
        let mut tail = vec![0; usize::try_from(length).expect("less than a block")];
        self.file.read_exact_at(&mut tail, self.offset - length)?;
        Ok(tail)
    }

    /// `before`, which leads from the start of a disk block to the write position, then `parts` up
    /// to `end`, then zeros to fill the last disk block.
    fn blocks<'a>(&self, before: &'a [u8], parts: Vec<&'a [u8]>, end: u64) -> Blocks<'a> {
        let full = end
            .next_multiple_of(BLOCK_BYTES)
            .min(self.geometry.segment_bytes);
        let zeros = &PADDING[..usize::try_from(full - end).expect("less than a block")];
        let slices: Vec<IoSlice<'_>> = [before]
            .into_iter()
            .chain(parts)
            .chain([zeros])
            .map(IoSlice::new)
            .collect();
        let offset = self.offset - before.len() as u64;
        assert!(
            offset.is_multiple_of(BLOCK_BYTES),
            "a write begins with a whole disk block"
        );
        Blocks { offset, slices }
    }

    fn write(&self, blocks: &Blocks<'_>) -> Result<(), StorageError> {
        self.retrier
            .retry(|| self.file.write_at(&blocks.slices, blocks.offset))
    }
}

/// A group's block and frames. Payloads are not copied.
fn group_parts<'a>(block: &'a [u8; GROUP_BLOCK_BYTES], frames: &'a [Frame]) -> Vec<&'a [u8]> {
    let mut parts = Vec::with_capacity(frames.len() * 3 + 2);
    parts.push(&block[..]);
    for frame in frames {
        let payload = frame.payload().bytes();
        let padding = span(frame.frame_bytes()) - (FRAME_HEADER_BYTES + payload.len()) as u64;
        parts.push(&frame.header()[..]);
        if !payload.is_empty() {
            parts.push(payload);
        }
        if padding > 0 {
            parts.push(&PADDING[..usize::try_from(padding).expect("less than a unit")]);
        }
    }
    parts
}

/// Appends `parts` to `tail`, which begins with a disk block, and drops all whole blocks.
fn extend_tail(tail: &mut Vec<u8>, parts: &[&[u8]]) {
    let added: usize = parts.iter().map(|part| part.len()).sum();
    let kept = (tail.len() + added) % BLOCK_BYTES as usize;
    if kept <= added {
        tail.clear();
    }
    let mut to_skip = added.saturating_sub(kept);
    for part in parts {
        let skipped = to_skip.min(part.len());
        tail.extend_from_slice(&part[skipped..]);
        to_skip -= skipped;
    }
}

impl SegmentWriter {
    /// Writes and syncs a truncation block with its end block. Returns the bytes written, or `None` if no truncated
    /// frame was ever written.
    ///
    /// The block raises the epoch, which invalidates everything after it, in any segment or
    /// recycled file. The caller may recycle later segments only after this returns.
    pub fn truncate(
        &mut self,
        disk: &dyn Disk,
        directory: &Path,
        target: &TruncationPoint,
        options: &JournalOptions,
    ) -> Result<Option<u64>, StorageError> {
        if !self.must_truncate && self.last == target.last {
            return Ok(None);
        }
        assert!(
            target.offset <= self.geometry.limit(),
            "the last unit of a segment is reserved for truncation"
        );
        let position = self.geometry.position(target.segment, target.offset);
        assert!(
            position <= self.durable(),
            "a truncation lies within the written journal"
        );
        let block = GroupBlock::new(
            GroupKind::Cut,
            (self.number + 1, self.epoch + 1),
            position,
            target.last,
        );
        // An older segment needs a new handle. Its sync covers all dirty pages of that file.
        let path = segment_path(directory, target.segment);
        let file = if target.segment == self.segment {
            self.file.clone()
        } else {
            self.retrier
                .retry(|| disk.open(&path, OpenMode::WriteBlocks))?
        };
        let write = |bytes: &[u8], offset| -> Result<(), StorageError> {
            self.retrier
                .retry(|| file.write_at(&[IoSlice::new(bytes)], offset))?;
            if options.fail_points.is_set("journal.truncation_not_synced") {
                return Ok(());
            }
            file.sync_data()
        };
        let blocks = [block.encode(), block.end_block().encode()];
        let end_offset = target.offset + UNIT_BYTES;
        if end_offset.is_multiple_of(SECTOR_BYTES) {
            // If only the end block's sector were written, it would damage a frame.
            write(&blocks[0], target.offset)?;
            if end_offset < self.geometry.segment_bytes {
                match write(&blocks[1], end_offset) {
                    // It may lie beyond the allocation, and a full disk must not prevent a start.
                    // Without it, the end is only uncertain.
                    Err(error) if error.wants_space() => {}
                    written => written?,
                }
            }
        } else {
            write(blocks.as_flattened(), target.offset)?;
        }

        self.segment = target.segment;
        self.file = file;
        self.offset = end_offset;
        self.number = block.number;
        self.epoch = block.epoch;
        self.attested = block.end;
        self.last = target.last;
        self.must_truncate = false;
        self.tail = None;
        self.header_bytes = None;
        // Excludes the block itself: without it, the journal ends at the same position.
        self.attest_in_header(position)?;
        Ok(Some(UNIT_BYTES))
    }
}
