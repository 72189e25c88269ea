//! Reads frames by index, and waits for new frames.
//!
//! Recent frames come from the cache. Older frames come from disk and are verified against the
//! index. The lock is released during I/O, so the segment may be purged or truncated concurrently.
//! A mismatch or read error is therefore damage only if the index still has the same frame;
//! otherwise the lookup is retried.
//!
//! A tail waits for frames that are *final*: committed, and durable on this node. Neither
//! truncation nor a power cut can remove those. Every condition that ends the wait changes under
//! the state lock, so no wake-up is lost.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogId, LogIndex};
use calamus_disk::{BLOCK_BYTES, DiskFile};

use crate::journal::Journal;
use crate::journal::format::{FRAME_HEADER_BYTES, Frame, FrameHeader, span};
use crate::journal::index::IndexEntry;
use crate::journal::shared::Shared;
use crate::journal::state::JournalState;
use crate::misses;

/// The most bytes to read from disk at once, unless a single frame is larger.
const RUN_BYTES: u64 = 4 << 20;
/// The least size of a large run, and that of the calls which read one from the disk.
const CALL_BYTES: usize = 256 << 10;

/// Where a large run is read from. A small one always passes through the kernel's cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    /// Past the kernel's cache. Segments are written with direct I/O, and bulk readers (backups,
    /// lagging followers) read them only once. The kernel's read-ahead of up to 8 MiB would delay
    /// the sync of a commit.
    Disk,
    /// For frames that the kernel has just read, as it has when a journal opens.
    KernelCache,
}

/// Consecutive frames in one segment.
struct ReadRun {
    file: Arc<dyn DiskFile>,
    segment: u64,
    offset: u64,
    frames: Vec<(LogId, IndexEntry)>,
}

enum Next {
    Frames(Vec<Frame>),
    Run(ReadRun),
}

/// See [`Journal::read`].
pub(super) fn read(
    shared: &Shared,
    from: LogIndex,
    until: LogIndex,
    max_bytes: usize,
    source: ReadFrom,
) -> Result<Vec<Frame>, StorageError> {
    let mut frames: Vec<Frame> = Vec::new();
    let mut left = max_bytes;
    let mut next = from;
    while next < until {
        let at_least_one = frames.is_empty();
        if !at_least_one && left == 0 {
            break;
        }

        let state = shared.state.lock();
        let looked_up = look_up(&state, shared, next, until, left, at_least_one)?;
        drop(state);
        if let Next::Run(run) = &looked_up {
            misses::before_wait(run.file.path(), None)?;
        }
        let found = match looked_up {
            Next::Frames(found) => found,
            Next::Run(run) => match read_run(&run, source)? {
                Ok(found) => found,
                Err(((id, entry), offset, what)) => {
                    if shared.state.lock().index.still_has((id, entry)) {
                        let file = run.file.path().to_path_buf();
                        return Err(StorageError::DamagedFrame {
                            file,
                            offset,
                            log_id: id,
                            what,
                        });
                    }
                    if !frames.is_empty() {
                        break;
                    }
                    continue;
                }
            },
        };

        let Some(last) = found.last() else { break };
        next = last.log_id().index.next();
        left = left.saturating_sub(found.iter().map(Frame::frame_bytes).sum());
        // After a concurrent truncation, the new frames may belong to another history.
        if let Some(before) = frames.last()
            && !found[0].follows(before.chain())
        {
            break;
        }
        frames.extend(found);
    }
    Ok(frames)
}

fn look_up(
    state: &JournalState,
    shared: &Shared,
    from: LogIndex,
    until: LogIndex,
    max_bytes: usize,
    at_least_one: bool,
) -> Result<Next, StorageError> {
    let until = until.min(state.index.next_index());
    if from >= until {
        return Ok(Next::Frames(Vec::new()));
    }
    if from < state.index.first_index() {
        let what = format!(
            "frame {from} is purged, the first kept one is {}",
            state.index.first_index()
        );
        return Err(StorageError::with_kind(
            &shared.directory,
            "read",
            std::io::ErrorKind::NotFound,
            what,
        ));
    }

    let mut taken = 0;
    let mut fits = |bytes: usize| {
        let first = at_least_one && taken == 0;
        taken += bytes;
        first || taken <= max_bytes
    };
    if state.cache.first_index().is_some_and(|first| first <= from) {
        let cached = (from.0..until.0).map_while(|index| state.cache.get(LogIndex(index)));
        let mut frames = Vec::new();
        for frame in cached {
            if !fits(frame.frame_bytes()) {
                break;
            }
            frames.push(frame.clone());
        }
        return Ok(Next::Frames(frames));
    }

    let first_cached = state.cache.first_index();
    let until = first_cached.map_or(until, |first| until.min(first));
    let run = plan_run(state, from, until, fits);
    if run.frames.is_empty() {
        return Ok(Next::Frames(Vec::new()));
    }
    Ok(Next::Run(run))
}

/// Chooses the written frames for one read. `fits` counts each frame's bytes against the caller's
/// limit.
fn plan_run(
    state: &JournalState,
    from: LogIndex,
    until: LogIndex,
    mut fits: impl FnMut(usize) -> bool,
) -> ReadRun {
    let entry_at = |index| state.index.get(index).expect("below the end of the index");
    let (segment, offset) = state.geometry.place(entry_at(from).position);
    let kept = state
        .segments
        .iter()
        .find(|kept| kept.number == segment)
        .expect("a written frame has a segment");
    let mut run = ReadRun {
        file: kept.file.clone(),
        segment,
        offset,
        frames: Vec::new(),
    };

    let mut end = 0;
    for index in (from.0..until.0).map(LogIndex) {
        let entry = entry_at(index);
        let (segment, offset) = state.geometry.place(entry.position);
        let too_far =
            segment != run.segment || offset + span(entry.bytes as usize) - run.offset > RUN_BYTES;
        if index > from && too_far {
            break;
        }
        if !fits(entry.bytes as usize) {
            break;
        }
        assert!(offset >= end, "frames are stored in log order");
        end = offset + u64::from(entry.bytes);
        let log_id = state
            .index
            .log_id(index)
            .expect("below the end of the index");
        run.frames.push((log_id, entry));
    }
    run
}

/// A frame that failed verification, its segment offset, and the reason.
type Mismatch = ((LogId, IndexEntry), u64, String);

/// Reads and verifies a run. The inner error is the first frame that does not match the index.
fn read_run(run: &ReadRun, source: ReadFrom) -> Result<Result<Vec<Frame>, Mismatch>, StorageError> {
    let (_, first_entry) = run.frames.first().expect("a run has frames");
    let first = first_entry.position.0;
    let (_, last) = run.frames.last().expect("a run has frames");
    let length = last.position.0 - first + u64::from(last.bytes);
    let length = usize::try_from(length).expect("a run fits memory");
    let buffer = match read_bytes(&*run.file, run.offset, length, source) {
        Err(error) if error.is_unreadable() => {
            return match run.frames[..] {
                [frame] => Ok(Err((frame, run.offset, error.to_string()))),
                _ => read_singly(run, first, source),
            };
        }
        read => read?,
    };
    let mut frames = Vec::with_capacity(run.frames.len());
    for (id, entry) in &run.frames {
        let at = entry.position.0 - first;
        let from = usize::try_from(at)
            .expect("within the run")
            .min(buffer.len());
        let to = buffer.len().min(from + entry.bytes as usize);
        let bytes = buffer.slice(from..to);
        match decode(&bytes, *id, entry) {
            Ok(frame) => frames.push(frame),
            Err(what) => return Ok(Err(((*id, *entry), run.offset + at, what))),
        }
    }
    Ok(Ok(frames))
}

/// Reads a run frame by frame, to find the one that the disk cannot read. `first` is the position
/// of its first frame.
fn read_singly(
    run: &ReadRun,
    first: u64,
    source: ReadFrom,
) -> Result<Result<Vec<Frame>, Mismatch>, StorageError> {
    let mut frames = Vec::with_capacity(run.frames.len());
    for &(id, entry) in &run.frames {
        let offset = run.offset + (entry.position.0 - first);
        let single = ReadRun {
            file: run.file.clone(),
            segment: run.segment,
            offset,
            frames: vec![(id, entry)],
        };
        match read_run(&single, source)? {
            Ok(frame) => frames.extend(frame),
            mismatch => return Ok(mismatch),
        }
    }
    Ok(Ok(frames))
}

/// `length` bytes from `offset`; fewer if the file ends.
fn read_bytes(
    file: &dyn DiskFile,
    offset: u64,
    length: usize,
    source: ReadFrom,
) -> Result<Bytes, StorageError> {
    if length < CALL_BYTES || source == ReadFrom::KernelCache {
        let mut buffer = vec![0; length];
        let got = file.read_at(&mut buffer, offset)?;
        buffer.truncate(got);
        return Ok(buffer.into());
    }
    let start = offset - offset % BLOCK_BYTES;
    let before = usize::try_from(offset - start).expect("less than a block");
    let mut buffer = vec![0; before + length];
    let mut read = 0;
    for call in buffer.chunks_mut(CALL_BYTES) {
        let got = file.read_past_cache(call, start + read as u64)?;
        read += got;
        if got < call.len() {
            break;
        }
    }
    buffer.truncate(read);
    Ok(Bytes::from(buffer).slice(before.min(read)..))
}

/// Decodes a frame and verifies it against its index entry.
pub(super) fn decode(bytes: &Bytes, id: LogId, entry: &IndexEntry) -> Result<Frame, String> {
    let header = FrameHeader::parse(bytes).map_err(|error| error.to_string())?;
    if header.log_id != id || header.chain != entry.chain || header.frame_bytes() != bytes.len() {
        return Err(format!(
            "found frame {} instead of frame {id}",
            header.log_id
        ));
    }
    let payload = bytes.slice(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.payload_bytes());
    header
        .with_payload(payload)
        .map_err(|error| error.to_string())
}

/// The outcome of [`Journal::wait_for`].
pub(crate) enum WaitOutcome {
    /// Frames up to this index are committed and durable.
    UpTo(LogIndex),
    TimedOut,
    /// The caller cancelled the wait.
    Cancelled,
    /// Another journal is in use now.
    Replaced,
    /// The journal was closed or has failed.
    Ended(Option<StorageError>),
}

impl Journal {
    /// Records that frames up to `index` are committed.
    pub(crate) fn note_committed(&self, index: LogIndex) {
        let shared = self.shared();
        let mut state = shared.state.lock();
        state.committed = state.committed.max(Some(index));
        if state.waiting_tails > 0 {
            shared.progress.notify_all();
        }
    }

    /// Records that another journal has replaced this one.
    pub(crate) fn note_replaced(&self) {
        self.shared().state.lock().replaced = true;
        // A queued write may still run, and its driver has turned to the new journal.
        self.shared().wake.notify_one();
        self.wake_tails();
    }

    /// Wakes all threads in [`Self::wait_for`].
    pub(crate) fn wake_tails(&self) {
        // A waiter holds the lock between checking and sleeping.
        let _state = self.shared().state.lock();
        self.shared().progress.notify_all();
    }

    /// Waits until the frame at `next` is committed and durable.
    pub(crate) fn wait_for(
        &self,
        next: LogIndex,
        deadline: Option<Instant>,
        cancelled: impl Fn() -> bool,
    ) -> WaitOutcome {
        let shared = self.shared();
        let mut state = shared.state.lock();
        loop {
            if cancelled() {
                return WaitOutcome::Cancelled;
            }
            if state.replaced {
                return WaitOutcome::Replaced;
            }
            if let Some(end) = last_final(&state)
                && end >= next
            {
                return WaitOutcome::UpTo(end);
            }
            if let Some(error) = &state.poisoned {
                return WaitOutcome::Ended(Some(error.clone()));
            }
            if state.closing && !state.is_busy() {
                return WaitOutcome::Ended(None);
            }
            if state.is_lazy && state.committed >= Some(next) {
                shared.wake.notify_one();
            }
            state.waiting_tails += 1;
            let timed_out = match deadline {
                Some(deadline) => shared.progress.wait_until(&mut state, deadline).timed_out(),
                None => {
                    shared.progress.wait(&mut state);
                    false
                }
            };
            state.waiting_tails -= 1;
            if timed_out && last_final(&state).is_none_or(|end| end < next) {
                return WaitOutcome::TimedOut;
            }
        }
    }
}

fn last_final(state: &JournalState) -> Option<LogIndex> {
    state
        .committed
        .min(state.durable.map(|durable| durable.index))
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;
    use std::path::Path;

    use super::*;
    use calamus_disk::{Disk, OpenMode, RealDisk, SimDisk};

    #[test]
    fn direct_and_cached_reads_return_the_same_bytes() {
        let folder = tempfile::tempdir().expect("a folder");
        let real: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let simulated: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let expected: Vec<u8> = (0..3 * CALL_BYTES + 1_234)
            .map(|at| (at % 251) as u8)
            .collect();
        for (disk, path) in [
            (real, folder.path().join("file")),
            (simulated, Path::new("/file").to_path_buf()),
        ] {
            let file = disk.open(&path, OpenMode::CreateNew).expect("created");
            file.write_at(&[IoSlice::new(&expected)], 0)
                .expect("written");
            for offset in [
                0,
                8,
                4_095,
                4_096,
                4_104,
                CALL_BYTES - 8,
                CALL_BYTES,
                2 * CALL_BYTES + 16,
            ] {
                for length in [
                    8,
                    CALL_BYTES - 1,
                    CALL_BYTES,
                    CALL_BYTES + 8,
                    2 * CALL_BYTES,
                    4 * CALL_BYTES,
                ] {
                    let found = read_bytes(&*file, offset as u64, length, ReadFrom::Disk)
                        .expect("readable");
                    let end = expected.len().min(offset + length);
                    assert!(
                        found == expected[offset..end],
                        "{length} bytes from {offset}"
                    );
                }
            }
            let beyond = read_bytes(&*file, 1 << 30, CALL_BYTES, ReadFrom::Disk).expect("readable");
            assert!(beyond.is_empty(), "beyond the end");
        }
    }
}
