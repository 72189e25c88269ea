//! The scrub continuously reads all of a node's files at a low rate, and verifies them.
//!
//! It finds damage that appears after a read has verified a page, and damage in data that is never
//! read. It covers pages, the journal's frames and blocks, and the slots of `node.meta` and `vote`.
//! It also finds *stale* pages, whose own checksum is valid, by comparing them with the expected
//! checksums that [`crate::store`] keeps.
//!
//! The scrub bypasses the engine's cache and the kernel's, because the next start reads from the
//! disk. If the file system does not support that, damage shows only after the kernel evicts the page.
//!
//! # No false alarms
//!
//! A checkpoint may write pages while the scrub reads them. For each piece of the file, the scrub
//! 1. opens a reader with snapshot `s`;
//! 2. selects the pages that have no version up to `s`;
//! 3. reads the piece, and verifies the selected pages;
//! 4. drops the reader.
//!
//! A selected page cannot change in the file before step 4. While the reader is open, a checkpoint
//! has a target `t <= s` and writes only versions up to `t`. The page has no such version, and all
//! new versions are above `s`. Its expected checksum is current too, because a checkpoint publishes
//! checksums before it evicts versions. If step 3 came before step 2, the scrub could compare bytes
//! from before a checkpoint with checksums from after it. An expired reader still holds checkpoints
//! back until it is dropped.
//!
//! # Effect on checkpoints
//!
//! The scrub's reader can lower the target of a background checkpoint; the next one catches up. A
//! caller of [`Engine::checkpoint`] relies on the result, so that call waits for the current piece
//! and then pauses the scrub.
//!
//! # Time to detection
//!
//! A pass takes `max(scrub_pass, bytes / scrub_bytes_per_second)` (see
//! [`EngineOptions`](super::EngineOptions)), and up to a tenth more while the journal is busy. A
//! running node finds damage within that time. [`ScrubStatus::expected_pass`] reports it.
//!
//! Nothing on disk records the progress, and the digest needs all pages in one process. So every
//! start begins a new pass, and that first pass takes at most an hour, as far as
//! `scrub_bytes_per_second` allows.
//!
//! The expected checksum of a page is known only once this process has written or read the page. So
//! the first pass initially trusts a page that was stale *before* the start. At the end of the
//! pass, the checksums of all pages must add up to the digest of the finished checkpoint. If they
//! do not, some page is stale, but the scrub cannot tell which
//! ([`DamagedPart::State`](crate::store::damage::DamagedPart)).
//!
//! # Limits
//!
//! - If the disk acknowledges the journal's last group and then loses it, the scrub finds that only
//!   while the node keeps running. After a restart, the group looks as if it was never written.
//! - After a restart, the loss of the same writes from both slots of `node.meta` or `vote` is
//!   undetectable.
//! - The kernel may evict a mapped page and read it back damaged. Without a page cache, readers
//!   see those bytes until the scrub's next visit.
//!
//! # Handling of damage
//!
//! Damage is registered ([`Engine::damaged`]), logged and counted. A damaged page is no longer
//! read from the file. The scrub itself rewrites cached pages, slots and the journal's blocks and
//! headers from memory, and zeroes free pages.
//! Other pages and frames need a copy from another node: see
//! [`Engine::repair_page`] and [`Engine::repair_frame`].

mod pace;
mod pass;
mod repair;

#[cfg(test)]
mod concurrent_test;
#[cfg(test)]
mod journal_test;
#[cfg(test)]
mod pace_test;
#[cfg(test)]
mod pieces_test;
#[cfg(test)]
mod repair_test;
#[cfg(test)]
mod scrub_test;
#[cfg(test)]
mod sector_test;

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use calamus_disk::error::StorageError;

use super::{Core, Engine};
use crate::pool::TaskSlot;
use crate::sync::{Condvar, Mutex, MutexGuard};
use pace::{ScrubPace, ScrubSample};
use pass::PassError;
pub(super) use pass::note_repaired_slot;
pub use repair::RepairError;

/// The delay after a failed pass.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How often a paused pass checks that its generation is still current.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a complete pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ScrubReport {
    /// Pages of the data file.
    pub pages: u64,
    /// Frames of the journal.
    pub frames: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Damaged parts found during the pass, by the scrub or by readers.
    pub found: u64,
    /// Whether the pages match the digest of the finished checkpoint. Also `false` if the
    /// comparison was impossible, because a damaged page has no known checksum or a checkpoint ran
    /// out of space.
    pub proven: bool,
    /// When it ended.
    pub finished_at: Option<SystemTime>,
    /// How long it took.
    pub took: Duration,
}

/// The progress of the scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// The bytes read so far and the estimated total, if a pass is running.
    pub running: Option<(u64, u64)>,
    /// Complete passes since the directory was opened.
    pub passes: u64,
    /// The last complete pass.
    pub last: Option<ScrubReport>,
    /// The duration of a pass at the configured pace, which bounds the time to detect damage.
    /// `None` if the background scrub is disabled.
    pub expected_pass: Option<Duration>,
}

enum PassEnd {
    Over,
    Failed,
}

#[derive(Default)]
struct ScrubState {
    stopped: bool,
    /// The number of running manual passes.
    awaiting: usize,
    /// Whether the background pass must finish at full speed.
    hurried: bool,
    status: ScrubStatus,
}

/// The state shared by the scrub task and callers.
#[derive(Default)]
pub(crate) struct Scrub {
    state: Mutex<ScrubState>,
    changed: Condvar,
    /// Serializes manual passes.
    manual: Mutex<()>,
    /// Held while the scrub has a reader open.
    piece: Mutex<()>,
    /// Runs the background passes.
    pub(super) task: TaskSlot,
}

impl Scrub {
    fn update(&self, change: impl FnOnce(&mut ScrubState)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    pub(super) fn stop(&self) {
        self.update(|state| state.stopped = true);
    }

    /// Waits until the scrub has no reader open, and pauses it until the guard is dropped.
    pub(crate) fn between_pieces(&self) -> MutexGuard<'_, ()> {
        self.piece.lock()
    }

    fn progress(&self, running: Option<(u64, u64)>) {
        self.state.lock().status.running = running;
    }

    fn finished(&self, report: &ScrubReport) {
        self.update(|state| {
            state.status.running = None;
            state.status.passes += 1;
            state.status.last = Some(*report);
            state.hurried = false;
        });
        tracing::debug!(?report, "scrubbed");
    }

    /// Runs a pass at full speed. The background pass restarts afterwards.
    fn manual_pass(&self, core: &Core) -> Result<ScrubReport, StorageError> {
        let _manual = self.manual.lock();
        self.update(|state| state.awaiting += 1);
        let result = loop {
            let store = core.store();
            let total = pass::total_bytes(&store);
            let done = Cell::new(0);
            let count = |bytes: u64| {
                done.set(done.get() + bytes);
                self.progress(Some((done.get(), total)));
                true
            };
            match pass::run(core, &store, &count) {
                Ok(report) => break Ok(report),
                Err(PassError::Cancelled) => {}
                Err(PassError::Failed(error)) => break Err(error),
            }
        };
        if let Ok(report) = &result {
            self.finished(report);
        }
        self.progress(None);
        self.update(|state| state.awaiting -= 1);
        result
    }

    /// Sleeps for `pause`, or until the scrub is stopped, hurried or run manually.
    fn pause(&self, pause: Duration) {
        let undisturbed =
            |state: &mut ScrubState| !state.stopped && state.awaiting == 0 && !state.hurried;
        self.changed
            .wait_while_for(&mut self.state.lock(), undisturbed, pause);
    }

    /// Returns `false` if the scrub is stopped.
    fn wait_for_manual_passes(&self) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while(&mut state, |state| !state.stopped && state.awaiting > 0);
        !state.stopped
    }

    /// Runs a paced pass that aims at the duration `target`, and records its result.
    fn recorded_pass(&self, core: &Core, target: Duration) -> PassEnd {
        match std::panic::catch_unwind(AssertUnwindSafe(|| self.background_pass(core, target))) {
            Ok(Ok(report)) => self.finished(&report),
            Ok(Err(PassError::Cancelled)) => self.progress(None),
            Ok(Err(PassError::Failed(error))) => {
                self.progress(None);
                tracing::warn!(%error, "a scrub pass failed");
                return PassEnd::Failed;
            }
            // A bug in the scrub need not stop the node: reads verify pages independently.
            Err(_) => {
                self.progress(None);
                tracing::error!("the scrub panicked, and is disabled until the next start");
                self.stop();
            }
        }
        PassEnd::Over
    }

    /// See [`Engine::scrub_once`].
    fn single_pass(&self, core: &Core) {
        if core.options.scrub_bytes_per_second > 0 && self.wait_for_manual_passes() {
            self.recorded_pass(core, Duration::ZERO);
        }
    }

    fn background_pass(&self, core: &Core, target: Duration) -> Result<ScrubReport, PassError> {
        let store = core.store();
        let started = Instant::now();
        let done = Cell::new(0);
        let total = pass::total_bytes(&store);
        let pace = ScrubPace::new(total, target, core.options.scrub_bytes_per_second);
        let throttle = |bytes: u64| {
            done.set(done.get() + bytes);
            self.progress(Some((done.get(), total)));
            loop {
                let ScrubState {
                    stopped,
                    awaiting,
                    hurried,
                    ..
                } = *self.state.lock();
                // The files of a replaced generation stay on disk while this pass holds its store.
                if stopped || awaiting > 0 || core.store().generation != store.generation {
                    return false;
                }
                let busy =
                    store.journal.pending_bytes() > 0 || core.checkpointing.load(Ordering::Relaxed);
                let sample = ScrubSample {
                    time: started.elapsed(),
                    busy,
                    awaited: hurried,
                };
                let Some(wait) = pace.wait(done.get(), &sample) else {
                    return true;
                };
                self.pause(wait.min(POLL_INTERVAL));
            }
        };
        pass::run(core, &store, &throttle)
    }
}

/// Starts the scrub task, if the options enable it.
pub(super) fn start(core: &Arc<Core>) -> std::io::Result<()> {
    if core.options.scrub_bytes_per_second == 0 {
        return Ok(());
    }
    core.scrub.task.set(core.pool.add(core, step)?);
    if repeats_passes(core) {
        core.scrub.task.wake();
    }
    Ok(())
}

/// A secondary engine may be closed most of the time, so its owner schedules its passes.
fn repeats_passes(core: &Core) -> bool {
    core.secondary.is_none()
}

/// Runs one pass, if one is wanted.
fn step(core: &Core) -> Option<Duration> {
    let scrub = &core.scrub;
    let is_wanted = repeats_passes(core) || scrub.state.lock().hurried;
    if !is_wanted || !scrub.wait_for_manual_passes() {
        return None;
    }
    if !repeats_passes(core) {
        scrub.recorded_pass(core, Duration::ZERO);
        return None;
    }
    let passes = scrub.state.lock().status.passes;
    let target = pace::target_after(passes, core.options.scrub_pass);
    match scrub.recorded_pass(core, target) {
        PassEnd::Over => Some(Duration::ZERO),
        PassEnd::Failed => Some(RETRY_DELAY),
    }
}

impl Engine {
    /// Runs a complete pass at full speed. [`Self::damaged`] then lists the damage.
    ///
    /// # Errors
    /// If the disk fails in a way that is not limited to one page or frame.
    pub fn scrub_now(&self) -> Result<ScrubReport, StorageError> {
        self.core.scrub.manual_pass(&self.core)
    }

    /// Runs one pass on this thread, at the rate of `scrub_bytes_per_second`, unless that is 0. It
    /// ends early if the engine closes. [`Self::damaged`] then lists the damage, and a failure is
    /// logged.
    pub fn scrub_once(&self) {
        self.core.scrub.single_pass(&self.core);
    }

    /// Makes the current background pass finish at full speed. A secondary engine starts one for
    /// that.
    pub fn hurry_scrub(&self) {
        self.core.scrub.update(|state| state.hurried = true);
        self.core.scrub.task.wake();
    }

    /// The progress of the scrub.
    #[must_use]
    pub fn scrub_status(&self) -> ScrubStatus {
        let options = &self.core.options;
        let total = pass::total_bytes(&self.core.store());
        let pace = ScrubPace::new(total, options.scrub_pass, options.scrub_bytes_per_second);
        let enabled = options.background && options.scrub_bytes_per_second > 0;
        ScrubStatus {
            expected_pass: enabled.then(|| pace.length()),
            ..self.core.scrub.state.lock().status
        }
    }
}

/// Waits until more than `after` passes are complete.
#[cfg(test)]
pub(super) fn wait_for_pass(engine: &Engine, after: u64) {
    let scrub = &engine.core.scrub;
    let mut state = scrub.state.lock();
    while state.status.passes <= after {
        let waited = scrub.changed.wait_for(&mut state, Duration::from_secs(60));
        assert!(!waited.timed_out(), "the thread completes no pass");
    }
}
