//! Works the queue off: by the journal's thread, or within the call that queued. Whoever finds nobody at it does all that
//! waits, so one thread is at it at a time; the others' callbacks run on that thread. A caller that would only wait for
//! its own frames writes them itself, which spares a commit of one thread the way to another thread and back.
//!
//! Writes groups: one positioned write and one sync each, the header of a fresh segment included.
//!
//! Only one writer exists; it is the only one that writes to segments. Its position pointers:
//! `attested <= durable = the end of what is written`, since nothing but an attest is written without a sync, and an
//! attest does not move the end.
//!
//! Every write covers whole blocks of [`BLOCK_BYTES`]: it begins with the bytes that stand in its first block before it,
//! as they are, and ends with zeros up to the end of its last block (or of the segment). So it can go past the page
//! cache, and the disk never has to read a block to change a part of it. What this changes for a crash:
//! - The bytes before it are durable and written again as they are, so whichever sectors arrive, they stay the same.
//! - The zeros go over bytes behind the end of the journal. Nothing there is ever needed: an attest of this very end,
//!   which the block of the group replaces, or leftovers that only have to stay worthless.
//!
//! # Attested twice
//!
//! An attest stands right behind the last frame, mostly in the same block of the disk as the last groups. A disk that
//! loses that block, or puts an older one in its place, loses frames together with the only witness of them, and the
//! journal would end earlier without a trace. So the same is said a second time in the header of the segment. That one
//! says as much of cuts: of the end that a cut leaves. It bears witness as any other block does: its place, its epoch
//! and its number must fit, so that one from before a cut, or from an earlier life of the file, says nothing. Crash by
//! crash: it is written after what it attests is durable, and not synced; absent, a witness is missing, which is no more
//! than if the journal had never been idle. The rest of its block of the disk is the header, written as it is.
//!
//! Cuts: a block that says *everything that stood from here on is gone*, at the end of the last frame that stays.
//!
//! It is one unit within one sector, so it is there whole or not at all, and it carries a cut epoch above all before:
//! whatever stands behind it, in this segment, in later ones or in recycled files, has a lower epoch and is never
//! taken for a continuation again. Segments behind it become spares only after the block is durable.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::JournalPosition;
use calamus_disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode};
use parking_lot::{Condvar, Mutex};

use crate::journal::format::{
    FRAME_HEADER_BYTES, Frame, GROUP_BLOCK_BYTES, Geometry, GroupBlock, GroupKind, LogEnd, SECOND_ATTEST_OFFSET,
    SEGMENT_HEADER_BYTES, SegmentHeader, UNIT_BYTES, chain_low, segment_path, span,
};
use crate::journal::state::{CutTarget, Dones, Segment, State, Taken, Work, Written, panicked};
use crate::journal::{JournalOptions, spare};
use crate::space::patience::Patience;

/// The journal counts as idle after this long without work; then its end is attested.
const IDLE: Duration = Duration::from_millis(50);

pub(super) struct Shared {
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub options: JournalOptions,
    pub geometry: Geometry,
    pub state: Mutex<State>,
    /// Locked before `state`, never after it.
    pub writer: Mutex<Writer>,
    /// The journal's thread waits here for work.
    pub wake: Condvar,
    /// The spare thread waits here for work, and the writer for a spare.
    pub spare_wake: Condvar,
    /// Whoever follows the end waits here: see `follow.rs`.
    pub progress: Condvar,
    /// What is done where the machine is short of space, open files or memory. The writer has the same.
    pub patience: Arc<Patience>,
}

impl Shared {
    /// Fails everything that waits and will come. `dones` are heard first.
    fn poison(&self, error: &StorageError, dones: Dones) {
        tracing::error!(%error, directory = %self.directory.display(), "the journal stops");
        let later = self.state.lock().poison(error);
        self.spare_wake.notify_all();
        self.progress.notify_all();
        dones.hear(Err(error));
        later.hear(Err(error));
    }

    /// Does everything that waits, unless somebody is at it already: they do it. That may be a call further out, of which
    /// this is a callback.
    pub fn drain(&self) {
        {
            let mut state = self.state.lock();
            if state.drainer.is_some() {
                return;
            }
            state.drainer = Some(std::thread::current().id());
        }
        let guard = PoisonOnPanic(self);
        loop {
            {
                let mut writer = self.writer.lock();
                while step(self, &mut writer) {}
            }
            let mut state = self.state.lock();
            if !state.has_work() {
                state.drainer = None;
                if state.closing {
                    // The journal's thread waits for this before it attests the end.
                    self.wake.notify_all();
                    self.progress.notify_all();
                }
                guard.disarm();
                return;
            }
        }
    }
}

/// Does one piece of work; false when none waits.
fn step(shared: &Shared, writer: &mut Writer) -> bool {
    let taken = {
        let mut state = shared.state.lock();
        if state.poisoned.is_some() {
            return false;
        }
        state.take(writer.offset, shared.options.max_group_bytes)
    };
    let Some(Taken { work, dones }) = taken else { return false };
    match perform(shared, writer, work) {
        Ok(()) => {
            dones.hear(Ok(()));
            if shared.options.fail_points.is_set("journal.acknowledge_before_sync")
                && let Err(error) = writer.file.sync_data()
            {
                shared.poison(&error, Dones::default());
            }
        }
        Err(error) => shared.poison(&error, dones),
    }
    true
}

fn perform(shared: &Shared, writer: &mut Writer, work: Work) -> Result<(), StorageError> {
    match work {
        Work::Group { frames, fresh } => {
            let began = Instant::now();
            let written = writer.write_group(shared, &frames, fresh)?;
            let took = began.elapsed();
            let mut state = shared.state.lock();
            state.finish_group(&frames, written, took);
            if !std::mem::replace(&mut state.unattested, true) {
                // It sleeps until there is something to attest.
                shared.wake.notify_one();
            }
            if state.followers > 0 {
                shared.progress.notify_all();
            }
            // By the end of this segment the next one is to be ready.
            state.spares.want();
            if state.spares.has_task() {
                shared.spare_wake.notify_all();
            }
        }
        Work::InOrder(job) => {
            job()?;
            shared.state.lock().finish();
        }
        Work::Cut(target) => {
            let written = writer.cut(&*shared.disk, &shared.directory, &target, &shared.options)?;
            let gone = shared.state.lock().finish_cut(&target, written, writer.offset);
            spare::retire_now(shared, &gone)?;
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

fn attest(shared: &Shared, writer: &mut Writer) -> Result<(), StorageError> {
    shared.state.lock().unattested = false;
    if writer.can_attest() {
        writer.attest()?;
        shared.state.lock().stats.attests += 1;
    }
    Ok(())
}

/// Fails what waits if whoever works the queue off panics: nobody may wait for ever for a callback.
struct PoisonOnPanic<'a>(&'a Shared);

impl PoisonOnPanic<'_> {
    /// It did not panic. (That the thread is panicking says nothing: it may commit something as it unwinds.)
    fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        self.0.poison(&panicked(), Dones::default());
    }
}

/// The journal's thread: works off what was only queued, and attests the end when nobody has written for a while.
pub(super) fn run(shared: &Shared) {
    loop {
        shared.drain();
        let mut state = shared.state.lock();
        let working = state.poisoned.is_none();
        if working && state.has_work() && state.drainer.is_none() {
            continue;
        }
        let groups = state.stats.groups;
        if state.closing && !(working && state.drainer.is_some()) {
            if working && state.unattested {
                state.attest();
                drop(state);
                shared.drain();
            }
            return;
        }
        if !working || !state.unattested {
            shared.wake.wait(&mut state);
        } else if shared.wake.wait_for(&mut state, IDLE).timed_out() && state.is_idle_since(groups) {
            state.attest();
        }
    }
}

/// The thread that prepares spares.
pub(super) fn run_spares(shared: &Shared) {
    let guard = PoisonOnPanic(shared);
    spare::run(shared);
    guard.disarm();
}

static PADDING: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
const _: () = assert!(SEGMENT_HEADER_BYTES.is_multiple_of(BLOCK_BYTES) && UNIT_BYTES <= BLOCK_BYTES);

pub(super) struct Writer {
    pub geometry: Geometry,
    /// The segment being written.
    pub segment: u64,
    /// Opened to be written.
    pub file: Arc<dyn DiskFile>,
    /// Where the next block goes, in bytes of the segment.
    pub offset: u64,
    /// The number of the last group.
    pub number: u64,
    pub epoch: u64,
    /// Up to where a block on disk says that the journal is durable.
    pub attested: JournalPosition,
    /// The last frame on disk.
    pub last: LogEnd,
    /// Bytes behind the end are not known to be worthless: the next cut may not be left out.
    pub must_cut: bool,
    /// What stands in the block of `offset` before it, if that is known.
    pub tail: Option<Vec<u8>>,
    /// What every call is made with that may find no room.
    pub patience: Arc<Patience>,
}

impl Writer {
    /// Up to where the journal is written and durable.
    pub fn durable(&self) -> JournalPosition {
        self.geometry.position(self.segment, self.offset)
    }

    /// Writes `frames` as one group and syncs it; in a fresh segment if `fresh`.
    ///
    /// # Panics
    /// When they do not follow the last frame, or do not fit.
    pub fn write_group(&mut self, shared: &Shared, frames: &[Frame], fresh: bool) -> Result<Written, StorageError> {
        let first = frames.first().expect("a group has frames").log_id();
        assert_eq!(first.index, self.last.next_index(), "frame {first} does not follow {:?}", self.last.previous);
        assert!(frames[0].follows(self.last.chain), "frame {first} does not follow the chain of {:?}", self.last);
        assert!(!self.must_cut, "nothing is appended before a cut");
        let attested = self.durable();
        let segment = if fresh { Some(self.begin_segment(shared)?) } else { None };
        let begin = self.offset;
        let mut end = begin + UNIT_BYTES;
        let mut positions = Vec::with_capacity(frames.len());
        for frame in frames {
            positions.push(self.geometry.position(self.segment, end));
            end += span(frame.frame_bytes());
        }
        assert!(end <= self.geometry.limit(), "a group stays within its segment");
        let block = GroupBlock {
            kind: GroupKind::Append,
            number: self.number + 1,
            epoch: self.epoch,
            attested,
            position: self.durable(),
            end: self.geometry.position(self.segment, end),
            first_index: first.index,
            frames: u32::try_from(frames.len()).expect("groups are bounded"),
            chain_low: chain_low(frames.last().expect("a group has frames").chain()),
        };
        let header = fresh.then(|| self.header().encode());
        let encoded = block.encode();
        let parts = group_parts(&encoded, frames);
        let bytes = match header {
            Some(header) => self.write_blocks(0, &header[..], parts, end)?,
            None => {
                let before = self.take_tail()?;
                self.write_blocks(begin - before.len() as u64, &before, parts, end)?
            }
        };
        if !shared.options.fail_points.is_set("journal.acknowledge_before_sync") {
            self.file.sync_data()?;
        }
        let last = frames.last().expect("a group has frames");
        self.last = LogEnd { previous: Some(last.log_id()), chain: last.chain() };
        self.number = block.number;
        self.offset = end;
        self.attested = attested;
        Ok(Written { positions, segment, bytes, end_offset: end })
    }

    /// The header of the segment being begun.
    fn header(&self) -> SegmentHeader {
        SegmentHeader {
            number: self.segment,
            segment_bytes: self.geometry.segment_bytes,
            first_group: self.number + 1,
            epoch: self.epoch,
            start: self.last,
        }
    }

    /// Gives a spare the next segment's name, durably. Its header is written together with its first group.
    fn begin_segment(&mut self, shared: &Shared) -> Result<Segment, StorageError> {
        let spare = spare::take(shared)?;
        let number = self.segment + 1;
        let path = segment_path(&shared.directory, number);
        // One by one: what is done is not done again.
        self.patience.persist(|| shared.disk.rename(&spare, &path))?;
        self.patience.persist(|| shared.disk.sync_dir(&shared.directory))?;
        self.file = self.patience.persist(|| shared.disk.open(&path, OpenMode::WriteBlocks))?;
        self.segment = number;
        self.offset = SEGMENT_HEADER_BYTES;
        self.tail = None;
        let file = self.patience.persist(|| shared.disk.open(&path, OpenMode::Read))?;
        Ok(Segment { number, start: self.last, file })
    }

    /// Whether an attest block has something to say, and room to say it.
    pub fn can_attest(&self) -> bool {
        !self.must_cut && self.attested < self.durable() && self.offset + UNIT_BYTES <= self.geometry.segment_bytes
    }

    /// Says on disk that everything so far is durable. Not synced: if it is lost, nothing else is. The next group is
    /// written over it.
    pub fn attest(&mut self) -> Result<(), StorageError> {
        let position = self.durable();
        let (encoded, offset) = (self.attest_block(position, position).encode(), self.offset);
        let before = self.take_tail()?;
        self.write_blocks(offset - before.len() as u64, &before, vec![&encoded], offset + UNIT_BYTES)?;
        self.tail = Some(before);
        self.attested = position;
        match self.attest_again(position) {
            // As if this write were lost. The scrub rebuilds the header.
            Err(error) if error.is_unreadable() => Ok(()),
            attested => attested,
        }
    }

    /// Says in the segment's header, too, that everything up to `attested` is durable. Not synced either.
    pub fn attest_again(&self, attested: JournalPosition) -> Result<(), StorageError> {
        let position = self.geometry.position(self.segment, SECOND_ATTEST_OFFSET);
        let mut header = vec![0; usize::try_from(SEGMENT_HEADER_BYTES).expect("a block")];
        self.file.read_exact_at(&mut header, 0)?;
        let at = usize::try_from(SECOND_ATTEST_OFFSET).expect("within a block");
        header[at..at + GROUP_BLOCK_BYTES].copy_from_slice(&self.attest_block(position, attested).encode());
        self.patience.persist(|| self.file.write_at(&[IoSlice::new(&header)], 0))
    }

    /// A block that stands at `position` and attests everything up to `attested`.
    fn attest_block(&self, position: JournalPosition, attested: JournalPosition) -> GroupBlock {
        GroupBlock {
            kind: GroupKind::Attest,
            number: self.number + 1,
            epoch: self.epoch,
            attested,
            position,
            end: JournalPosition(position.0 + UNIT_BYTES),
            first_index: self.last.next_index(),
            frames: 0,
            chain_low: chain_low(self.last.chain),
        }
    }

    /// What stands in the block of `offset` before it.
    fn take_tail(&mut self) -> Result<Vec<u8>, StorageError> {
        if let Some(tail) = self.tail.take() {
            return Ok(tail);
        }
        let length = self.offset % BLOCK_BYTES;
        let mut tail = vec![0; usize::try_from(length).expect("less than a block")];
        self.file.read_exact_at(&mut tail, self.offset - length)?;
        Ok(tail)
    }

    /// Writes `before`, from the start of a block at `offset`, and `parts` behind it up to `end`, and zeros up to the end
    /// of the block. Returns the bytes written.
    fn write_blocks(&mut self, offset: u64, before: &[u8], parts: Vec<&[u8]>, end: u64) -> Result<u64, StorageError> {
        let full = end.next_multiple_of(BLOCK_BYTES).min(self.geometry.segment_bytes);
        let zeros = &PADDING[..usize::try_from(full - end).expect("less than a block")];
        let slices: Vec<IoSlice<'_>> = [before].into_iter().chain(parts).chain([zeros]).map(IoSlice::new).collect();
        self.patience.persist(|| self.file.write_at(&slices, offset))?;
        let written = &slices[..slices.len() - 1];
        self.tail = Some(last_bytes(written, usize::try_from(end % BLOCK_BYTES).expect("less than a block")));
        Ok(full - offset)
    }
}

/// A group's block and frames. Payloads are not copied.
fn group_parts<'a>(block: &'a [u8; GROUP_BLOCK_BYTES], frames: &'a [Frame]) -> Vec<&'a [u8]> {
    let mut parts = Vec::with_capacity(frames.len() * 3 + 1);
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

/// The last `count` bytes of `parts`, which have at least as many.
fn last_bytes(parts: &[IoSlice<'_>], count: usize) -> Vec<u8> {
    let mut missing = count;
    let mut ends: Vec<&[u8]> = Vec::new();
    for part in parts.iter().rev() {
        let taken = part.len().min(missing);
        ends.push(&part[part.len() - taken..]);
        missing -= taken;
        if missing == 0 {
            break;
        }
    }
    assert_eq!(missing, 0, "fewer than {count} bytes were written");
    ends.into_iter().rev().flatten().copied().collect()
}

impl Writer {
    /// Makes a cut durable. Returns the bytes written, or `None` if nothing had to be: no frame after the target's
    /// last was ever written.
    pub fn cut(
        &mut self,
        disk: &dyn Disk,
        directory: &Path,
        target: &CutTarget,
        options: &JournalOptions,
    ) -> Result<Option<u64>, StorageError> {
        if !self.must_cut && self.last == target.last {
            return Ok(None);
        }
        assert!(target.offset <= self.geometry.limit(), "the last unit of a segment is kept free for cuts");
        let position = self.geometry.position(target.segment, target.offset);
        let end = JournalPosition(position.0 + UNIT_BYTES);
        let block = GroupBlock {
            kind: GroupKind::Cut,
            number: self.number + 1,
            epoch: self.epoch + 1,
            attested: position,
            position,
            end,
            first_index: target.last.next_index(),
            frames: 0,
            chain_low: chain_low(target.last.chain),
        };
        // A handle of its own if the cut goes back to an older segment; the sync covers whatever the kernel still
        // holds of that file.
        let path = segment_path(directory, target.segment);
        let file = if target.segment == self.segment {
            self.file.clone()
        } else {
            self.patience.persist(|| disk.open(&path, OpenMode::WriteBlocks))?
        };
        self.patience.persist(|| file.write_at(&[IoSlice::new(&block.encode())], target.offset))?;
        if !options.fail_points.is_set("journal.truncation_not_synced") {
            file.sync_data()?;
        }
        self.segment = target.segment;
        self.file = file;
        self.offset = target.offset + UNIT_BYTES;
        self.number = block.number;
        self.epoch = block.epoch;
        self.attested = end;
        self.last = target.last;
        self.must_cut = false;
        self.tail = None;
        // Up to the block, not behind it: without the block the journal ends in the same place.
        self.attest_again(position)?;
        Ok(Some(UNIT_BYTES))
    }
}
