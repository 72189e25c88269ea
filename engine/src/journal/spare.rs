//! Spare segments: files that are zeroed in advance or recycled, so that starting a segment costs only a rename.
//!
//! A file becomes a spare once its new name is durable. Before that, a crash could bring it back under its old name
//! with new contents. Purged segments are retired one at a time, oldest first, each durably, so a crash leaves no gap
//! in their numbers.
//!
//! A checkpoint purges several segments at once, so several spares are kept. With only one, zeroing would be a quarter
//! of all writes. If creating a spare fails, recycling continues and the creation is retried later.
//!
//! In a new directory, zeroing writes as much as the journal itself, so it pauses while the journal is busy. The writer
//! never waits for zeros: if it needs the segment now, the rest is allocated without being written. Allocated space is
//! just as safe, since it reads as zeros and cannot run out. It is faster for large groups and slower, once, for small
//! ones.
//!
//! # A full disk
//!
//! The writer cannot reject frames that are already queued. If it needs a spare during a shortage, it draws on the
//! reserve or waits, and retries ([`crate::space::retry`]). [`crate::space`] explains why that should be rare. A
//! spare created in advance never uses the reserve, and is not begun unless the free space can hold it. The writer's
//! own attempt ignores the reported free space, which can be too low. While space is short, surplus spares are deleted.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, OpenMode};
use parking_lot::MutexGuard;

use crate::journal::JournalMode;
use crate::journal::format::{Geometry, segment_path, spare_number, spare_path};
use crate::journal::writer::Shared;
use crate::space::retry::{Retrier, Shortage};

/// The most spares to keep. It matches what one checkpoint purges: 256 MiB, plus the segments started meanwhile.
pub(super) const KEPT_SPARES: usize = 6;
/// While space is short, only the next segment is kept.
const KEPT_WHEN_SHORT: usize = 1;
/// The pause after each zeroed piece while the journal is busy. A piece takes about 3 ms.
const PAUSE: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The ready spares and the pending work on them.
#[derive(Default)]
pub(super) struct Spares {
    ready: Vec<PathBuf>,
    next_number: u64,
    wanted: bool,
    /// The writer is waiting for a spare.
    urgent: bool,
    /// Purged segments whose files are still there, ascending.
    pub purged: VecDeque<u64>,
    working: bool,
    /// Bytes zeroed so far in the spare being created.
    pub made_bytes: u64,
    pub short_of_space: bool,
    failure_logged: bool,
    /// The last failure to create a spare.
    create_failure: Option<Failure>,
    /// The last failure to retire the oldest purged segment.
    retire_failure: Option<Failure>,
}

struct Failure {
    error: StorageError,
    at: Instant,
}

fn is_due(failure: Option<&Failure>) -> bool {
    failure.is_none_or(|failure| failure.at.elapsed() >= RETRY_AFTER)
}

enum Task {
    Retire { segment: u64, keep_as: Option<u64> },
    Create { spare: u64, in_advance: bool },
    Remove { spare: PathBuf },
}

/// Who runs a task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Runner {
    /// Closing the journal aborts its zeroing.
    SpareThread,
    /// A caller in inline mode, who does not need the spare yet.
    Caller,
    /// The writer, which needs a spare now.
    Writer,
}

impl Spares {
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    fn kept(&self) -> usize {
        if self.short_of_space { KEPT_WHEN_SHORT } else { KEPT_SPARES }
    }

    /// The spare number for a retired segment, or `None` if there are enough spares.
    fn keep_as(&mut self) -> Option<u64> {
        (self.ready.len() < self.kept()).then(|| self.next())
    }

    /// Requests a spare, unless one is ready.
    pub fn want(&mut self) {
        self.wanted = self.ready.is_empty();
    }

    fn next(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn may_retire(&self) -> bool {
        !self.purged.is_empty() && is_due(self.retire_failure.as_ref())
    }

    /// Whether a task is due and no other task is running.
    pub fn has_task(&self) -> bool {
        let may_create = self.wanted && self.ready.is_empty() && is_due(self.create_failure.as_ref());
        (self.may_retire() || self.has_too_many() || may_create) && !self.working
    }

    fn has_too_many(&self) -> bool {
        self.ready.len() > self.kept()
    }

    fn take_task(&mut self, runner: Runner) -> Option<Task> {
        if !self.has_task() {
            return None;
        }
        self.working = true;
        if self.may_retire()
            && let Some(segment) = self.purged.pop_front()
        {
            return Some(Task::Retire { segment, keep_as: self.keep_as() });
        }
        if self.has_too_many()
            && let Some(spare) = self.ready.pop()
        {
            return Some(Task::Remove { spare });
        }
        Some(Task::Create { spare: self.next(), in_advance: runner != Runner::Writer && !self.urgent })
    }
}

/// Runs one task. Returns `false` if no task is due.
fn housekeep(shared: &Shared, runner: Runner) -> Result<bool, StorageError> {
    let Some(task) = shared.state.lock().spares.take_task(runner) else { return Ok(false) };
    let (disk, directory) = (&*shared.disk, shared.directory.as_path());
    let outcome = match &task {
        Task::Retire { segment, keep_as } => retire_file(disk, directory, *segment, *keep_as, &shared.retrier),
        // The attempt would take all remaining space before it fails.
        Task::Create { in_advance: true, .. } if !segment_fits(shared) => Ok(None),
        Task::Create { spare, .. } => {
            let path = spare_path(directory, *spare);
            let next = |done| pace_zeroing(shared, done, runner == Runner::SpareThread);
            make_zeroed(disk, &path, shared.geometry.segment_bytes, &next).and_then(|finished| {
                shared.retrier.retry(|| disk.sync_dir(directory))?;
                Ok(finished.then_some(path))
            })
        }
        Task::Remove { spare } => disk.remove_file(spare).map(|()| None),
    };
    let mut state = shared.state.lock();
    (state.spares.working, state.spares.made_bytes) = (false, 0);
    shared.spare_wake.notify_all();
    match outcome {
        Ok(spare) => {
            match task {
                Task::Retire { .. } => state.spares.retire_failure = None,
                // The next group asks again, and so does a waiting writer.
                Task::Create { .. } if spare.is_none() => state.spares.wanted = false,
                Task::Create { .. } => (state.spares.create_failure, state.spares.failure_logged) = (None, false),
                Task::Remove { .. } => {}
            }
            state.spares.ready.extend(spare);
            Ok(true)
        }
        Err(error) => {
            let failure = Some(Failure { error: error.clone(), at: Instant::now() });
            match task {
                Task::Retire { segment, .. } => {
                    // Later segments must wait, or the numbers on disk would have a gap.
                    state.spares.purged.push_front(segment);
                    state.spares.retire_failure = failure;
                }
                Task::Create { .. } => state.spares.create_failure = failure,
                // The file stays until the journal is reopened.
                Task::Remove { .. } => {}
            }
            Err(error)
        }
    }
}

/// Whether the free space can hold a segment. A disk that cannot report its free space counts as unlimited.
fn segment_fits(shared: &Shared) -> bool {
    shared.disk.free_bytes(&shared.directory).unwrap_or(u64::MAX) >= shared.geometry.segment_bytes
}

/// Pauses zeroing while the journal is busy, unless the writer is waiting for this file.
fn pace_zeroing(shared: &Shared, done: u64, may_stop: bool) -> Zeroing {
    let mut state = shared.state.lock();
    state.spares.made_bytes = done;
    if shared.options.mode == JournalMode::Threaded && state.is_busy() && !state.spares.urgent && !state.closing {
        shared.spare_wake.wait_for(&mut state, PAUSE);
    }
    match (may_stop && state.closing, state.spares.urgent) {
        (true, _) => Zeroing::Stop,
        (false, true) => Zeroing::AllocateTheRest,
        (false, false) => Zeroing::Continue,
    }
}

/// Durably renames a segment to spare `keep_as`, or deletes it. Returns the spare's path.
fn retire_file(
    disk: &dyn Disk,
    directory: &Path,
    segment: u64,
    keep_as: Option<u64>,
    retrier: &Retrier,
) -> Result<Option<PathBuf>, StorageError> {
    let path = segment_path(directory, segment);
    let kept = keep_as.map(|number| spare_path(directory, number));
    match &kept {
        Some(spare) => retrier.retry(|| disk.rename(&path, spare))?,
        None => disk.remove_file(&path)?,
    }
    retrier.retry(|| disk.sync_dir(directory))?;
    Ok(kept)
}

/// Retires truncated segments immediately, because the writer will reuse their names.
pub(super) fn retire_now(shared: &Shared, segments: &[u64]) -> Result<(), StorageError> {
    for segment in segments.iter().rev() {
        let keep_as = shared.state.lock().spares.keep_as();
        let kept = retire_file(&*shared.disk, &shared.directory, *segment, keep_as, &shared.retrier)?;
        shared.state.lock().spares.ready.extend(kept);
    }
    Ok(())
}

/// Takes a spare for the writer, waiting for its creation if necessary.
pub(super) fn take(shared: &Shared) -> Result<PathBuf, StorageError> {
    let mut state = shared.state.lock();
    // The writer needs it now, so retry failed tasks without delay.
    (state.spares.create_failure, state.spares.retire_failure) = (None, None);
    let mut failed = false;
    loop {
        if let Some(path) = state.spares.ready.pop() {
            (state.spares.wanted, state.spares.urgent) = (false, false);
            if failed {
                shared.retrier.succeeded();
            }
            return Ok(path);
        }
        // The failure stays recorded during the wait, so that the spare thread does not retry early.
        if let Some(error) = state.spares.create_failure.as_ref().map(|failure| failure.error.clone()) {
            let segment_bytes = shared.geometry.segment_bytes;
            let again = MutexGuard::unlocked(&mut state, || shared.retrier.should_retry(&error, segment_bytes));
            state.spares.create_failure = None;
            if again {
                failed = true;
                continue;
            }
            state.spares.urgent = false;
            return Err(error);
        }
        state.ensure_running()?;
        state.spares.wanted = true;
        // While closing, the spare thread may be gone: then the writer does its work.
        if shared.options.mode == JournalMode::Threaded && (state.spares.working || !state.closing) {
            state.spares.urgent = true;
            shared.spare_wake.notify_all();
            shared.spare_wake.wait(&mut state);
        } else {
            drop(state);
            let failed = housekeep(shared, Runner::Writer).err();
            state = shared.state.lock();
            if let Some(error) = failed.filter(|_| state.spares.create_failure.is_none()) {
                return Err(error);
            }
        }
    }
}

/// Runs all due tasks (inline mode). A shortage is not an error here, because the spare is not needed yet.
pub(super) fn housekeep_all(shared: &Shared) -> Result<(), StorageError> {
    loop {
        match housekeep(shared, Runner::Caller) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) if Shortage::of(&error).is_some() => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// The spare thread. While closing, it still retires purged segments but creates no spares. The next opening removes an
/// unfinished spare.
pub(super) fn run(shared: &Shared) {
    loop {
        {
            let mut state = shared.state.lock();
            while !state.closing && !state.spares.has_task() {
                shared.spare_wake.wait(&mut state);
            }
            if state.closing && (!state.spares.has_task() || state.spares.purged.is_empty()) {
                return;
            }
        }
        // Retried every second, but logged only once.
        if let Err(error) = housekeep(shared, Runner::SpareThread)
            && !std::mem::replace(&mut shared.state.lock().spares.failure_logged, true)
        {
            tracing::warn!(%error, "no spare journal segment could be prepared");
        }
    }
}

/// Collects the spares when a journal opens. Deletes incomplete and surplus spares, and retires the `strays`.
pub(super) fn tidy(
    disk: &dyn Disk,
    directory: &Path,
    geometry: Geometry,
    strays: &[u64],
) -> Result<Spares, StorageError> {
    let mut spares = Spares::default();
    for name in disk.list_dir(directory)? {
        let Some(number) = spare_number(&name) else { continue };
        spares.next_number = spares.next_number.max(number);
        let path = directory.join(&name);
        let whole = disk.open(&path, OpenMode::Read)?.len()? == geometry.segment_bytes;
        if whole && spares.ready() < spares.kept() {
            spares.ready.push(path);
        } else {
            disk.remove_file(&path)?;
        }
    }
    disk.sync_dir(directory)?;
    for segment in strays.iter().rev() {
        let keep_as = spares.keep_as();
        spares.ready.extend(retire_file(disk, directory, *segment, keep_as, &Retrier::default())?);
    }
    Ok(spares)
}

/// Zeros are written and synced in pieces of this size. Syncing a whole segment at once would delay commits.
const ZERO_PIECE_BYTES: usize = 1 << 20;

/// The next step in zeroing a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Zeroing {
    /// Write another piece.
    Continue,
    /// Allocate the rest without writing it, because the writer is waiting for the file.
    AllocateTheRest,
    /// Leave the file unfinished.
    Stop,
}

/// Creates a file of `bytes` zeros, written and synced so that later writes change no metadata. The name is not synced.
///
/// Calls `next` with the bytes done before each piece, and returns `false` after [`Zeroing::Stop`]. On error, tries to
/// remove the file so that a full disk does not get fuller.
pub(super) fn make_zeroed(
    disk: &dyn Disk,
    path: &Path,
    bytes: u64,
    next: &dyn Fn(u64) -> Zeroing,
) -> Result<bool, StorageError> {
    if disk.exists(path)? {
        disk.remove_file(path)?;
    }
    let file = disk.open(path, OpenMode::CreateNew)?;
    write_zeros(&*file, bytes, next).inspect_err(|_| disk.remove_file(path).unwrap_or(()))
}

/// Makes a failed sync retryable. That is safe only here, because the retry starts with a new file.
fn retryable(mut error: StorageError) -> StorageError {
    if let StorageError::Io { operation, .. } = &mut error {
        *operation = "sync of a new file";
    }
    error
}

fn write_zeros(file: &dyn DiskFile, bytes: u64, next: &dyn Fn(u64) -> Zeroing) -> Result<bool, StorageError> {
    let mut done = 0;
    while done < bytes {
        let piece = match next(done) {
            Zeroing::Stop => return Ok(false),
            Zeroing::Continue => {
                let piece = (bytes - done).min(ZERO_PIECE_BYTES as u64);
                file.write_zeros(done, piece)?;
                piece
            }
            Zeroing::AllocateTheRest => {
                file.allocate(done, bytes - done)?;
                bytes - done
            }
        };
        file.sync_data().map_err(retryable)?;
        done += piece;
    }
    Ok(true)
}
