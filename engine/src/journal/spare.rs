//! Spare segments: files that are zeroed in advance or recycled, so that starting a segment costs
//! only a rename.
//!
//! A file becomes a spare once its new name is durable. Before that, a crash could bring it back
//! under its old name with new contents. Purged segments are retired one at a time, oldest first,
//! each durably, so a crash leaves no gap in their numbers.
//!
//! A checkpoint purges several segments at once, so several spares are kept. With only one, zeroing
//! would be a quarter of all writes. If creating a spare fails, recycling continues and the
//! creation is retried later.
//!
//! In a new directory, zeroing writes as much as the journal itself, so it pauses while the journal
//! is busy. The writer never waits for zeros: if it needs the segment now, the rest is allocated
//! without being written. Allocated space is just as safe, since it reads as zeros and cannot run
//! out. It is faster for large groups and slower, once, for small ones.
//!
//! So while groups are large, as in a bulk load, no spare is created in advance, and the writer gets
//! each new segment without zeros. When groups are small again, the next segment is zeroed as usual.
//! While space is short, a spare is always requested, to secure its space.
//!
//! # A full disk
//!
//! The writer cannot reject frames that are already queued. If it needs a spare during a shortage,
//! it draws on the reserve or waits, and retries ([`crate::space::retry`]). [`crate::space`]
//! explains why that should be rare. A spare created in advance never uses the reserve, and is not
//! begun unless the free space can hold it. The writer's own attempt ignores the reported free
//! space, which can be too low. While space is short, surplus spares are deleted. So is a spare
//! that is too small or far too large for the next segment ([`super::allocation`]).

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, OpenMode};

use crate::journal::JournalMode;
use crate::journal::allocation::AllocationSizes;
use crate::journal::format::{segment_path, spare_number, spare_path};
use crate::journal::shared::Shared;
use crate::journal::state::JournalState;
use crate::space::retry::{Retrier, Shortage};
use crate::sync::MutexGuard;

/// The most spares to keep. It matches what one checkpoint purges: four segments, plus those
/// started meanwhile.
pub(super) const KEPT_SPARES: usize = 6;
/// While space is short, only the next segment is kept.
const KEPT_WHEN_SHORT: usize = 1;
/// The pause after each zeroed piece while the journal is busy. A piece takes about 3 ms.
const PAUSE: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// From this size of a group, its zeros would cost more than the update of metadata that they save.
const LARGE_GROUP_BYTES: u64 = 256 << 10;

/// A file that can become a segment.
pub(super) struct Spare {
    pub path: PathBuf,
    /// The bytes at its start that take space on the disk.
    pub allocated_bytes: u64,
}

/// A segment that no longer belongs to the journal.
#[derive(Clone, Copy)]
pub(super) struct Retired {
    pub number: u64,
    /// The bytes at its start that take space on the disk.
    pub allocated_bytes: u64,
}

/// The ready spares and the pending work on them.
#[derive(Default)]
pub(super) struct Spares {
    pub sizes: AllocationSizes,
    ready: Vec<Spare>,
    next_number: u64,
    wanted: bool,
    /// The size of a group, as a moving average with weight 1/4.
    recent_group_bytes: u64,
    /// The writer is waiting for a spare.
    urgent: bool,
    /// Purged segments whose files are still there, ascending.
    pub purged: VecDeque<Retired>,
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
    Retire {
        segment: Retired,
        keep_as: Option<u64>,
    },
    Create {
        spare: u64,
        sizes: AllocationSizes,
        in_advance: bool,
    },
    Remove {
        spare: PathBuf,
    },
}

/// Who runs a task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Runner {
    /// Closing the journal aborts its zeroing.
    Background,
    /// A caller in inline mode, who does not need the spare yet.
    Caller,
    /// The writer, which needs a spare now.
    Writer,
}

impl Spares {
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    /// How many ready spares suit the next segment.
    pub fn suitable(&self) -> usize {
        self.ready
            .iter()
            .filter(|spare| self.sizes.suits(spare.allocated_bytes))
            .count()
    }

    /// The bytes of disk that spares and purged segments take.
    pub fn allocated_bytes(&self) -> u64 {
        let ready: u64 = self.ready.iter().map(|spare| spare.allocated_bytes).sum();
        let purged: u64 = self
            .purged
            .iter()
            .map(|segment| segment.allocated_bytes)
            .sum();
        ready + purged + self.made_bytes
    }

    /// Whether files wait to be recycled or removed.
    pub fn is_shrinking(&self) -> bool {
        !self.purged.is_empty() || self.surplus().is_some()
    }

    fn kept(&self) -> usize {
        if self.short_of_space {
            KEPT_WHEN_SHORT
        } else {
            KEPT_SPARES
        }
    }

    /// The spare number for a retired segment, or `None` if it does not suit or there are enough
    /// spares.
    fn keep_as(&mut self, segment: Retired) -> Option<u64> {
        if !self.sizes.suits(segment.allocated_bytes) || self.suitable() >= self.kept() {
            return None;
        }
        Some(self.next())
    }

    pub fn note_group(&mut self, bytes: u64) {
        self.recent_group_bytes = (3 * self.recent_group_bytes + bytes) / 4;
    }

    /// Requests a spare in advance, unless one is ready or its zeros would be wasted.
    pub fn want(&mut self) {
        let is_useful = self.recent_group_bytes < LARGE_GROUP_BYTES || self.short_of_space;
        self.wanted = is_useful && self.suitable() == 0;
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
        let may_create =
            self.wanted && self.suitable() == 0 && is_due(self.create_failure.as_ref());
        let has_due_task = self.may_retire() || self.surplus().is_some() || may_create;
        has_due_task && !self.working
    }

    /// The place in `ready` of a spare to remove.
    fn surplus(&self) -> Option<usize> {
        let unsuitable = self
            .ready
            .iter()
            .position(|spare| !self.sizes.suits(spare.allocated_bytes));
        if unsuitable.is_some() {
            return unsuitable;
        }
        if self.ready.len() > self.kept() {
            return Some(self.ready.len() - 1);
        }
        None
    }

    fn take_suitable(&mut self) -> Option<Spare> {
        let place = self
            .ready
            .iter()
            .rposition(|spare| self.sizes.suits(spare.allocated_bytes))?;
        Some(self.ready.remove(place))
    }

    fn take_task(&mut self, runner: Runner) -> Option<Task> {
        if !self.has_task() {
            return None;
        }
        self.working = true;
        if self.may_retire()
            && let Some(segment) = self.purged.pop_front()
        {
            let keep_as = self.keep_as(segment);
            return Some(Task::Retire { segment, keep_as });
        }
        if let Some(place) = self.surplus() {
            let spare = self.ready.remove(place).path;
            return Some(Task::Remove { spare });
        }
        let in_advance = runner != Runner::Writer && !self.urgent;
        Some(Task::Create {
            spare: self.next(),
            sizes: self.sizes,
            in_advance,
        })
    }

    /// Records that a task has ended without an error, and has left `spare`.
    fn note_done(&mut self, task: &Task, spare: Option<Spare>) {
        match task {
            Task::Retire { .. } => self.retire_failure = None,
            // The next group asks again, and so does a waiting writer.
            Task::Create { .. } if spare.is_none() => self.wanted = false,
            Task::Create { .. } => {
                self.create_failure = None;
                self.failure_logged = false;
            }
            Task::Remove { .. } => {}
        }
        self.ready.extend(spare);
    }

    fn note_failed(&mut self, task: &Task, error: &StorageError) {
        let failure = Failure {
            error: error.clone(),
            at: Instant::now(),
        };
        match task {
            Task::Retire { segment, .. } => {
                // Later segments must wait, or the numbers on disk would have a gap.
                self.purged.push_front(*segment);
                self.retire_failure = Some(failure);
            }
            Task::Create { .. } => self.create_failure = Some(failure),
            // The file stays until the journal is reopened.
            Task::Remove { .. } => {}
        }
    }
}

/// Runs one task. Returns `false` if no task is due.
fn housekeep(shared: &Shared, runner: Runner) -> Result<bool, StorageError> {
    let Some(task) = shared.state.lock().spares.take_task(runner) else {
        return Ok(false);
    };
    let disk = &*shared.disk;
    let directory = shared.directory.as_path();
    let outcome = match &task {
        Task::Retire { segment, keep_as } => {
            retire_file(disk, directory, *segment, *keep_as, &shared.retrier)
        }
        // The attempt would take all remaining space before it fails.
        Task::Create {
            in_advance: true,
            sizes,
            ..
        } if !fits(shared, sizes.next()) => Ok(None),
        Task::Create { spare, sizes, .. } => {
            create(shared, spare_path(directory, *spare), *sizes, runner)
        }
        Task::Remove { spare } => disk.remove_file(spare).map(|()| None),
    };

    let mut state = shared.state.lock();
    assert!(
        state.spares.working,
        "one task on the spares runs at a time"
    );
    state.spares.working = false;
    state.spares.made_bytes = 0;
    shared.spare_wake.notify_all();
    match outcome {
        Ok(spare) => {
            note_progress(&mut state, runner);
            state.spares.note_done(&task, spare);
            Ok(true)
        }
        Err(error) => {
            state.spares.note_failed(&task, &error);
            Err(error)
        }
    }
}

/// Counts a step of a task as the writer's progress, if the writer waits for it. Other steps must not
/// hide that the writer's own sync hangs.
fn note_progress(state: &mut JournalState, runner: Runner) {
    if runner == Runner::Writer || state.spares.urgent {
        state.note_progress();
    }
}

/// Durably creates a spare for the next segment. Returns `None` if the journal closes first.
fn create(
    shared: &Shared,
    path: PathBuf,
    sizes: AllocationSizes,
    runner: Runner,
) -> Result<Option<Spare>, StorageError> {
    let disk = &*shared.disk;
    let allocated_bytes = sizes.next();
    let next = |done| pace_zeroing(shared, done, runner);
    let file = create_empty(disk, &path)?;
    let finished = make_spare(disk, &*file, sizes, allocated_bytes, &next)?;
    note_progress(&mut shared.state.lock(), runner);
    let spare = Spare {
        path,
        allocated_bytes,
    };
    sync_names(disk, &shared.directory, Some(&spare), &shared.retrier)?;
    Ok(finished.then_some(spare))
}

/// Whether the free space can hold `bytes`. A disk that cannot report its free space counts as
/// unlimited.
fn fits(shared: &Shared, bytes: u64) -> bool {
    let free = shared.disk.free_bytes(&shared.directory);
    free.unwrap_or(u64::MAX) >= bytes
}

/// Pauses zeroing while the journal is busy, unless the writer is waiting for this file.
fn pace_zeroing(shared: &Shared, done: u64, runner: Runner) -> Zeroing {
    let mut state = shared.state.lock();
    if done > 0 {
        note_progress(&mut state, runner);
    }
    state.spares.made_bytes = done;
    let may_pause =
        shared.options.mode == JournalMode::Threaded && !state.spares.urgent && !state.closing;
    if may_pause && state.is_busy() {
        shared.spare_wake.wait_for(&mut state, PAUSE);
    }

    if runner == Runner::Background && state.closing {
        Zeroing::Stop
    } else if state.spares.urgent {
        Zeroing::AllocateTheRest
    } else {
        Zeroing::Continue
    }
}

/// Durably renames a segment to spare `keep_as`, or deletes it. Returns the spare. After an error, it
/// can be called again.
fn retire_file(
    disk: &dyn Disk,
    directory: &Path,
    segment: Retired,
    keep_as: Option<u64>,
    retrier: &Retrier,
) -> Result<Option<Spare>, StorageError> {
    let path = segment_path(directory, segment.number);
    let mut kept = keep_as.map(|number| Spare {
        path: spare_path(directory, number),
        allocated_bytes: segment.allocated_bytes,
    });
    let retired = match &kept {
        Some(spare) => retrier.retry(|| disk.rename(&path, &spare.path)),
        None => disk.remove_file(&path),
    };
    match retired {
        Ok(()) => {}
        // An earlier attempt has failed only in its sync.
        Err(StorageError::Io {
            kind: ErrorKind::NotFound,
            ..
        }) => kept = None,
        Err(error) => return Err(error),
    }
    sync_names(disk, directory, kept.as_ref(), retrier)?;
    Ok(kept)
}

/// Syncs the directory. On error, tries to remove the `new` spare, which nothing would ever use.
fn sync_names(
    disk: &dyn Disk,
    directory: &Path,
    new: Option<&Spare>,
    retrier: &Retrier,
) -> Result<(), StorageError> {
    let synced = retrier.retry(|| disk.sync_dir(directory));
    if synced.is_err()
        && let Some(spare) = new
    {
        let _ = disk.remove_file(&spare.path);
    }
    synced
}

/// Retires truncated segments immediately, because the writer will reuse their names.
pub(super) fn retire_now(shared: &Shared, segments: &[Retired]) -> Result<(), StorageError> {
    for segment in segments.iter().rev() {
        let keep_as = shared.state.lock().spares.keep_as(*segment);
        let kept = retire_file(
            &*shared.disk,
            &shared.directory,
            *segment,
            keep_as,
            &shared.retrier,
        )?;
        let mut state = shared.state.lock();
        state.spares.ready.extend(kept);
        state.note_progress();
    }
    Ok(())
}

/// Takes a spare for the writer, waiting for its creation if necessary.
pub(super) fn take(shared: &Shared) -> Result<Spare, StorageError> {
    let mut state = shared.state.lock();
    // The writer needs it now, so retry failed tasks without delay.
    state.spares.create_failure = None;
    state.spares.retire_failure = None;

    let mut failed = false;
    loop {
        if let Some(spare) = state.spares.take_suitable() {
            state.spares.wanted = false;
            state.spares.urgent = false;
            if failed {
                shared.retrier.succeeded();
            }
            return Ok(spare);
        }
        // The failure stays recorded during the wait, so that the spare task does not retry
        // early.
        if let Some(failure) = &state.spares.create_failure {
            let error = failure.error.clone();
            let allocated_bytes = state.spares.sizes.next();
            let again = MutexGuard::unlocked(&mut state, || {
                shared.retrier.should_retry(&error, allocated_bytes)
            });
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
        // While closing, the spare task may be gone: then the writer does its work.
        let spare_task_runs = state.spares.working || !state.closing;
        if shared.options.mode == JournalMode::Threaded && spare_task_runs {
            state.spares.urgent = true;
            shared.spare_wake.notify_all();
            shared.spare_wake.wait(&mut state);
        } else {
            drop(state);
            let outcome = housekeep(shared, Runner::Writer);
            state = shared.state.lock();
            // The next round handles a failure to create a spare.
            if let Err(error) = outcome
                && state.spares.create_failure.is_none()
            {
                return Err(error);
            }
        }
    }
}

/// Runs all due tasks (inline mode). A shortage is not an error here, because the spare is not
/// needed yet.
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

/// Retires the purged segments of a journal that is closing, until one fails.
pub(super) fn retire_purged(shared: &Shared) {
    loop {
        let state = shared.state.lock();
        if !state.spares.may_retire() || state.spares.working {
            return;
        }
        drop(state);
        run_task(shared);
    }
}

/// Runs one task in the background, if one is due.
pub(super) fn run_task(shared: &Shared) {
    let Err(error) = housekeep(shared, Runner::Background) else {
        return;
    };
    // Retried every second, but logged only once.
    let was_logged = std::mem::replace(&mut shared.state.lock().spares.failure_logged, true);
    if !was_logged {
        tracing::warn!(%error, "no spare journal segment could be prepared");
    }
}

/// Collects the spares when a journal opens. Deletes incomplete and surplus spares, and retires the
/// `strays`.
pub(super) fn tidy(
    disk: &dyn Disk,
    directory: &Path,
    sizes: AllocationSizes,
    strays: &[u64],
) -> Result<Spares, StorageError> {
    let mut spares = Spares {
        sizes,
        ..Spares::default()
    };
    for name in disk.list_dir(directory)? {
        let Some(number) = spare_number(&name) else {
            continue;
        };
        spares.next_number = spares.next_number.max(number);
        let path = directory.join(&name);
        let file = disk.open(&path, OpenMode::Read)?;
        if file.len()? == sizes.whole && spares.ready() < spares.kept() {
            let allocated_bytes = sizes.measure(&*file)?;
            spares.ready.push(Spare {
                path,
                allocated_bytes,
            });
        } else {
            disk.remove_file(&path)?;
        }
    }
    disk.sync_dir(directory)?;

    for number in strays.iter().rev().copied() {
        let file = disk.open(&segment_path(directory, number), OpenMode::Read)?;
        let allocated_bytes = sizes.measure(&*file)?;
        drop(file);

        let segment = Retired {
            number,
            allocated_bytes,
        };
        let keep_as = spares.keep_as(segment);
        let kept = retire_file(disk, directory, segment, keep_as, &Retrier::default())?;
        spares.ready.extend(kept);
    }
    Ok(spares)
}

/// Zeros are written and synced in pieces of this size. Syncing a whole segment at once would delay
/// commits.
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

/// Creates an empty file, in place of any earlier one. The name is not synced.
pub(super) fn create_empty(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Arc<dyn DiskFile>, StorageError> {
    if disk.exists(path)? {
        disk.remove_file(path)?;
    }
    disk.open(path, OpenMode::CreateNew)
}

/// Makes a spare of an empty file: `allocated_bytes` of zeros, written and synced so that later
/// writes change no metadata, and then a hole up to the length of a segment.
///
/// Calls `next` with the bytes done before each piece and before the hole, and returns `false` after
/// [`Zeroing::Stop`]. On error, tries to remove the file so that a full disk does not get fuller.
pub(super) fn make_spare(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    sizes: AllocationSizes,
    allocated_bytes: u64,
    next: &dyn Fn(u64) -> Zeroing,
) -> Result<bool, StorageError> {
    let make = || -> Result<bool, StorageError> {
        let finished = write_zeros(file, allocated_bytes, next)?;
        if finished && allocated_bytes < sizes.whole {
            if next(allocated_bytes) == Zeroing::Stop {
                return Ok(false);
            }
            file.set_len(sizes.whole)?;
            file.sync_data().map_err(retryable)?;
        }
        Ok(finished)
    };
    let made = make();
    if made.is_err() {
        let _ = disk.remove_file(file.path());
    }
    made
}

/// Makes a failed sync retryable. That is safe only here, because the retry starts with a new file.
fn retryable(mut error: StorageError) -> StorageError {
    if let StorageError::Io { operation, .. } = &mut error {
        *operation = "sync of a new file";
    }
    error
}

fn write_zeros(
    file: &dyn DiskFile,
    bytes: u64,
    next: &dyn Fn(u64) -> Zeroing,
) -> Result<bool, StorageError> {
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
