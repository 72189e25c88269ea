//! Verifies the durable part of an open journal, bypassing all caches, and repairs it.
//!
//! The scrub checks segment headers, frames (checksums, log id and chain value) and the blocks in
//! the gaps between frames.
//!
//! The lock is released during I/O, so frames may be purged or truncated concurrently. A mismatch
//! is therefore damage only if the index still has the same frame. The writer may also rewrite the
//! last disk block, but it leaves the bytes of durable frames unchanged.
//!
//! A repair runs as a queued job between two groups, so no other write is concurrent. After a
//! crash, the frame is either repaired or still damaged. Its neighbours keep their bytes.
//!
//! # Unreadable disk blocks
//!
//! A partial write to a disk block with a bad sector fails, because the kernel must read the rest.
//! The repair then zeroes the whole block, which lets the disk remap the sector. The zeroed bytes
//! were already lost, and are repaired like any other damage. If a crash comes first, opening must
//! not mistake the zeros for the end of the journal. So only blocks before the last durable group
//! are zeroed, since that group attests them.

use std::io::IoSlice;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::error::{DamagedPart, StorageError};
use calamus_disk::ids::{LogId, LogIndex};
use calamus_disk::{BLOCK_BYTES, DiskFile, OpenMode};

use crate::journal::format::{
    Frame, GroupBlock, GroupKind, LogEnd, SECTOR_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader,
    UNIT_BYTES, segment_path, span,
};
use crate::journal::index::IndexEntry;
use crate::journal::reader::decode;
use crate::journal::rebuild::{self, BlockId, Unit};
use crate::journal::shared::Shared;
use crate::journal::state::JournalState;
use crate::journal::{Drainer, Journal};
use crate::sync::atomic::{AtomicBool, Ordering};

/// The result of scrubbing one run of frames.
pub(crate) struct ScrubbedRun {
    /// The frame to continue from.
    pub(crate) next: LogIndex,
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
    pub(crate) bad: Vec<BadPart>,
}

/// A damaged part of the journal.
pub(crate) struct BadPart {
    pub(crate) part: DamagedPart,
    pub(crate) error: StorageError,
    /// The correct bytes of a block or segment header, if they could be rebuilt.
    pub(crate) rebuilt: Option<Rebuilt>,
}

/// A rebuilt block or segment header, which precedes the frame `before`.
pub(crate) struct Rebuilt {
    before: LogId,
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

/// Consecutive frames in one segment, with the blocks between them.
struct ScrubRun {
    file: Arc<dyn DiskFile>,
    segment: u64,
    /// The start that the segment header must record, if the run includes that header.
    start: Option<LogEnd>,
    /// Where the run begins and ends in the segment, in bytes.
    from: u64,
    to: u64,
    /// The chain value before the first frame.
    chain: u64,
    frames: Vec<(LogId, IndexEntry)>,
}

/// A failed check. `of` is the index in the run of the affected or following frame.
struct FailedCheck {
    part: DamagedPart,
    of: usize,
    offset: u64,
    what: String,
    /// For a block or header that can be rebuilt: its kind, number and epoch.
    block_id: Option<(GroupKind, BlockId)>,
}

impl Journal {
    /// Verifies about `max_bytes` of durable frames, starting at `from`. Returns `None` after the
    /// last durable frame.
    pub(crate) fn scrub_from(
        &self,
        from: LogIndex,
        max_bytes: u64,
    ) -> Result<Option<ScrubbedRun>, StorageError> {
        let shared = self.shared();
        let Some(run) = plan(&shared.state.lock(), from, max_bytes) else {
            return Ok(None);
        };
        let aligned = run.from - run.from % BLOCK_BYTES;
        let mut buffer = vec![0; usize::try_from(run.to - aligned).expect("a run fits memory")];
        let got = match run.file.read_past_cache(&mut buffer, aligned) {
            Err(StorageError::Io {
                operation: "read", ..
            }) => read_in_blocks(&*run.file, &mut buffer, aligned),
            got => got?,
        };
        buffer[got..].fill(0);

        let bytes = Bytes::from(buffer);
        let failed = compare(shared, &run, &bytes, aligned);
        let bad = confirm(shared, &run, failed);
        let (last, _) = run.frames.last().expect("a run has frames");
        let next = last.index.next();
        Ok(Some(ScrubbedRun {
            next,
            frames: run.frames.len() as u64,
            bytes: run.to - aligned,
            bad,
        }))
    }

    /// Finds damage in the frames and blocks within about two disk blocks of the frame at `index`.
    pub(crate) fn scrub_around(&self, index: LogIndex) -> Result<Vec<BadPart>, StorageError> {
        let state = self.shared().state.lock();
        let Some(frame) = state.index.get(index) else {
            return Ok(Vec::new());
        };
        let (segment, _) = state.geometry.place(frame.position);
        let reaches =
            |from: IndexEntry, to: IndexEntry| from.end().0 + 2 * BLOCK_BYTES > to.position.0;
        let near = |index: u64| {
            let entry = state.index.get(LogIndex(index))?;
            let is_near = reaches(entry, frame) && reaches(frame, entry);
            let (its_segment, _) = state.geometry.place(entry.position);
            if !is_near || its_segment != segment {
                return None;
            }
            Some((LogIndex(index), entry))
        };
        let (from, first) = (0..index.0)
            .rev()
            .map_while(near)
            .last()
            .unwrap_or((index, frame));
        let (_, last) = (index.0..).map_while(near).last().unwrap_or((index, frame));
        drop(state);
        let bytes = last.end().0 - first.position.0 + SEGMENT_HEADER_BYTES + BLOCK_BYTES;
        match self.scrub_from(from, bytes)? {
            Some(run) => Ok(run.bad),
            None => Ok(Vec::new()),
        }
    }
}

/// Reads block by block. Unreadable blocks become zeros, which then fail verification.
fn read_in_blocks(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> usize {
    let offsets = (offset..).step_by(BLOCK_BYTES as usize);
    for (block, at) in buffer.chunks_mut(BLOCK_BYTES as usize).zip(offsets) {
        let got = file.read_past_cache(block, at).unwrap_or(0);
        block[got..].fill(0);
    }
    buffer.len()
}

/// Chooses the next run. It starts at the end of the previous frame, or at the segment header.
fn plan(state: &JournalState, first: LogIndex, max_bytes: u64) -> Option<ScrubRun> {
    let index = &state.index;
    let geometry = state.geometry;
    let first = first.max(index.first_index());
    let frame_at = |at| Some((index.log_id(LogIndex(at))?, index.get(LogIndex(at))?));
    let mut durable = (first.0..=state.durable?.index.0).map_while(frame_at);
    let mut frames = vec![durable.next()?];
    let (segment, _) = geometry.place(frames[0].1.position);
    let kept = state.segments.iter().find(|kept| kept.number == segment)?;
    let end_in_segment = |(_, entry): (LogId, IndexEntry)| {
        let (number, end) = geometry.place(entry.end());
        (number == segment).then_some(end)
    };

    let previous = first.0.checked_sub(1).and_then(frame_at);
    let (from, start) = match previous.and_then(end_in_segment) {
        Some(previous_end) => (previous_end, None),
        None => (0, Some(kept.start)),
    };
    for frame in durable {
        match end_in_segment(frame) {
            Some(end) if end - from <= max_bytes => frames.push(frame),
            _ => break,
        }
    }

    let to = end_in_segment(*frames.last()?)?;
    let chain = index.end_before(first).expect("a retained frame").chain;
    Some(ScrubRun {
        file: kept.file.clone(),
        segment,
        start,
        from,
        to,
        chain,
        frames,
    })
}

fn compare(shared: &Shared, run: &ScrubRun, bytes: &Bytes, aligned: u64) -> Vec<FailedCheck> {
    let mut bad = Vec::new();
    let slice = |from: u64, to: u64| {
        let place = |at: u64| {
            usize::try_from(at - aligned)
                .expect("within the run")
                .min(bytes.len())
        };
        bytes.slice(place(from)..place(to))
    };
    let header = run
        .start
        .map(|start| header_of(shared, run, start, &slice(0, SEGMENT_HEADER_BYTES)));
    let units = units(shared, run, &slice);
    let block = |of, offset, what: &str, block_id| {
        let part = DamagedPart::Block(shared.geometry.position(run.segment, offset));
        FailedCheck {
            part,
            of,
            offset,
            what: what.to_owned(),
            block_id,
        }
    };
    let sound = header.as_ref().and_then(|header| header.as_ref().ok());
    if let Some(Err(what)) = &header {
        let first = rebuild::infer_first_id(run.segment, &units);
        let block_id = first.map(|block_id| (GroupKind::Append, block_id));
        bad.push(block(0, 0, what, block_id));
    }

    for (at, unit) in units.iter().enumerate() {
        if unit.block.is_some() {
            continue;
        }
        let block_id = rebuild::infer_id(&units, at, sound).map(|block_id| (unit.kind, block_id));
        let what = "a group block is missing";
        bad.push(block(unit.next_frame, unit.offset, what, block_id));
    }

    let mut chain = run.chain;
    for (of, (id, entry)) in run.frames.iter().enumerate() {
        let (_, offset) = shared.geometry.place(entry.position);
        let frame = slice(offset, offset + u64::from(entry.bytes));
        if let Err(what) = check(&frame, *id, entry, chain) {
            bad.push(FailedCheck {
                part: DamagedPart::Frame(*id),
                of,
                offset,
                what,
                block_id: None,
            });
        }
        chain = entry.chain;
    }
    bad
}

fn header_of(
    shared: &Shared,
    run: &ScrubRun,
    start: LogEnd,
    bytes: &[u8],
) -> Result<SegmentHeader, String> {
    let header = SegmentHeader::decode(bytes)?;
    let fits = header.number == run.segment
        && header.segment_bytes == shared.geometry.segment_bytes
        && header.start == start;
    if fits {
        Ok(header)
    } else {
        Err("it is another segment's header".to_owned())
    }
}

/// The units of a run that must hold blocks: the gaps between its frames.
fn units(shared: &Shared, run: &ScrubRun, slice: &dyn Fn(u64, u64) -> Bytes) -> Vec<Unit> {
    let mut units = Vec::new();
    let mut at = if run.start.is_some() {
        SEGMENT_HEADER_BYTES
    } else {
        run.from
    };
    for (of, (_, entry)) in run.frames.iter().enumerate() {
        let (_, frame) = shared.geometry.place(entry.position);
        for offset in (at..frame).step_by(UNIT_BYTES as usize) {
            let position = shared.geometry.position(run.segment, offset);
            let block = GroupBlock::decode(&slice(offset, offset + UNIT_BYTES), position);
            let kind = if offset + UNIT_BYTES == frame {
                GroupKind::Append
            } else {
                GroupKind::Cut
            };
            let block = block.filter(|block| block.kind == kind);
            units.push(Unit {
                offset,
                next_frame: of,
                kind,
                block,
            });
        }
        at = frame + span(entry.bytes as usize);
    }
    units
}

fn check(bytes: &Bytes, id: LogId, entry: &IndexEntry, chain: u64) -> Result<(), String> {
    if decode(bytes, id, entry)?.follows(chain) {
        Ok(())
    } else {
        Err("its chain value does not follow".to_owned())
    }
}

/// Reports the mismatches as damage, unless their frames were purged or truncated during the read.
fn confirm(shared: &Shared, run: &ScrubRun, bad: Vec<FailedCheck>) -> Vec<BadPart> {
    if bad.is_empty() {
        return Vec::new();
    }
    let state = shared.state.lock();
    let file = segment_path(&shared.directory, run.segment);
    let report = |bad: FailedCheck| {
        let rebuilt = bad
            .block_id
            .and_then(|block_id| rebuilt(&state, run, &bad, block_id));
        let error = match bad.part {
            DamagedPart::Frame(log_id) => StorageError::DamagedFrame {
                file: file.clone(),
                offset: bad.offset,
                log_id,
                what: bad.what,
            },
            _ => StorageError::corrupted(&file, bad.offset, bad.what),
        };
        BadPart {
            part: bad.part,
            error,
            rebuilt,
        }
    };
    bad.into_iter()
        .filter(|bad| state.index.still_has(run.frames[bad.of]))
        .map(report)
        .collect()
}

fn rebuilt(
    state: &JournalState,
    run: &ScrubRun,
    bad: &FailedCheck,
    (kind, block_id): (GroupKind, BlockId),
) -> Option<Rebuilt> {
    let (before, _) = run.frames[bad.of];
    let bytes = match run.start {
        Some(start) if bad.offset == 0 => {
            let segment_bytes = state.geometry.segment_bytes;
            let (first_group, epoch) = block_id;
            let header = SegmentHeader {
                number: run.segment,
                segment_bytes,
                first_group,
                epoch,
                start,
            };
            // Only the first sector, so that the attest block's copy survives.
            header.encode()[..SECTOR_BYTES as usize].to_vec()
        }
        _ => {
            let block = rebuild::block(state, kind, bad.offset, before.index, block_id)?;
            block.encode().to_vec()
        }
    };
    Some(Rebuilt {
        before,
        segment: run.segment,
        offset: bad.offset,
        bytes,
    })
}

/// The segment and offset of `frame`, if exactly this frame is in the index and written.
fn locate(shared: &Shared, frame: &Frame) -> Option<(u64, u64)> {
    let index = &shared.state.lock().index;
    let id = frame.log_id();
    let position = index.get(id.index)?.position;
    if !index.still_has((id, IndexEntry::of(frame, position))) {
        return None;
    }
    let continues_log = index.end_before(id.index)?.accept(frame);
    let is_written = position.0 > 0;
    if !continues_log || !is_written {
        return None;
    }
    Some(shared.geometry.place(position))
}

/// Writes and syncs `parts`. Returns `false` if that requires zeroing an unreadable disk block, and
/// either `may_erase` is not set or no later group attests the block yet.
fn overwrite(
    shared: &Shared,
    segment: u64,
    offset: u64,
    parts: &[&[u8]],
    may_erase: bool,
) -> Result<bool, StorageError> {
    let path = segment_path(&shared.directory, segment);
    let file = shared
        .retrier
        .retry(|| shared.disk.open(&path, OpenMode::Write))?;
    let parts: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let write = || shared.retrier.retry(|| file.write_at(&parts, offset));
    if let Err(error) = write() {
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let edges = unreadable_edges(&*file, offset, end);
        let Some(last) = edges.last() else {
            return Err(error);
        };
        if !may_erase {
            return Ok(false);
        }
        let erased_until = shared.geometry.position(segment, *last).0 + BLOCK_BYTES;
        let is_attested = has_group_from(&shared.state.lock(), erased_until);
        if !is_attested {
            return Ok(false);
        }

        let zeros = [0; BLOCK_BYTES as usize];
        for at in edges {
            shared
                .retrier
                .retry(|| file.write_at(&[IoSlice::new(&zeros)], at))?;
        }
        write()?;
    }
    file.sync_data()?;
    Ok(true)
}

/// The offsets of the first and the last disk block of `offset..end`, if they are unreadable.
fn unreadable_edges(file: &dyn DiskFile, offset: u64, end: u64) -> Vec<u64> {
    let mut edges = [offset, end - 1].map(|at| at - at % BLOCK_BYTES).to_vec();
    edges.dedup();

    let mut unreadable = Vec::new();
    for at in edges {
        let read = file.read_at(&mut [0], at);
        if read.is_err_and(|error| error.is_unreadable()) {
            unreadable.push(at);
        }
    }
    unreadable
}

/// Whether a durable group begins at `position` or later. Its block is the gap between two frames.
fn has_group_from(state: &JournalState, position: u64) -> bool {
    let Some(durable) = state.durable else {
        return false;
    };
    let entries = || {
        (0..=durable.index.0)
            .rev()
            .map_while(|index| state.index.get(LogIndex(index)))
    };
    entries()
        .zip(entries().skip(1))
        .take_while(|(entry, _)| entry.position.0 >= position + UNIT_BYTES)
        .any(|(entry, before)| before.end() < entry.position)
}

impl Journal {
    /// Durably overwrites a damaged frame with a good copy. Returns `false` if the copy does not
    /// match the index, or cannot be written yet.
    ///
    /// # Errors
    /// If the journal is stopped or closed. An I/O error stops it.
    pub(crate) fn repair_frame(&self, frame: &Frame) -> Result<bool, StorageError> {
        if locate(self.shared(), frame).is_none() {
            return Ok(false);
        }
        let frame = frame.clone();
        self.run_repair(move |shared| {
            // The frame may have been purged or truncated while the job was queued.
            let Some((segment, offset)) = locate(shared, &frame) else {
                return Ok(false);
            };
            overwrite(
                shared,
                segment,
                offset,
                &[frame.header(), frame.payload().bytes()],
                true,
            )
        })
    }

    /// Like [`Self::repair_frame`], for a rebuilt block or segment header.
    pub(crate) fn write_rebuilt(&self, rebuilt: Rebuilt) -> Result<bool, StorageError> {
        self.run_repair(move |shared| {
            if shared.state.lock().index.log_id(rebuilt.before.index) != Some(rebuilt.before) {
                return Ok(false);
            }
            // Only the header's disk block has no frames. Frames may be the only copy, and the read
            // error temporary.
            let may_erase = rebuilt.offset == 0;
            overwrite(
                shared,
                rebuilt.segment,
                rebuilt.offset,
                &[&rebuilt.bytes],
                may_erase,
            )
        })
    }

    /// Runs `repair` in queue order and returns its result.
    fn run_repair(
        &self,
        repair: impl FnOnce(&Shared) -> Result<bool, StorageError> + Send + 'static,
    ) -> Result<bool, StorageError> {
        let written = Arc::new(AtomicBool::new(false));
        let shared = self.shared().clone();
        let result = written.clone();
        let job = move || -> Result<(), StorageError> {
            let was_written = repair(&shared)?;
            result.store(was_written, Ordering::Release);
            Ok(())
        };
        self.run_and_wait(Box::new(job), Drainer::Thread)?;
        Ok(written.load(Ordering::Acquire))
    }
}
