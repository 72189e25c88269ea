//! Paces a checkpoint so that it finishes shortly before the next one is due.
//!
//! At full speed a checkpoint saturates the disk and delays every commit, and then leaves the disk
//! idle. Spread over the whole interval, the same writes cost each commit little. The share of
//! pages that should be written by now is the largest of:
//! - the journal's growth, relative to three quarters of the checkpoint interval;
//! - the growth of page versions, relative to the limit at which writers would wait for this
//!   checkpoint;
//! - the elapsed time, relative to [`LONGEST`], for a journal that grows slowly.
//!
//! The checkpoint pauses while it is ahead of that share. It also pauses while journal syncs are
//! slower than at its start, but lags by at most [`LAG_PERMILLE`]. It never pauses while the
//! journal is idle or a caller waits for it.
//!
//! [`Pacer`] makes these decisions from samples alone. [`WriteThrottle`] takes the samples and
//! pauses.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;

use super::PagesWritten;
use super::brake::Brake;
use crate::engine::Core;
use crate::limits::tuned;
use crate::store::Store;
use crate::sync::thread;

/// The share of the checkpoint interval that a checkpoint may use.
const SHARE_PERMILLE: u64 = 750;
/// The share of their memory limit that page versions may reach before the checkpoint ends.
const VERSIONS_PERMILLE: u64 = 900;
/// The share of its pages by which a checkpoint may lag to relieve the journal.
const LAG_PERMILLE: u64 = 100;
/// Pacing never stretches a checkpoint beyond this duration.
const LONGEST: Duration = Duration::from_secs(60);
/// A journal that has not grown for this long is idle.
const IDLE_AFTER: Duration = Duration::from_millis(20);
/// The pause before the next sample.
const PAUSE: Duration = Duration::from_millis(2);
/// A sync is slow if it takes more than this percentage of its duration at the start.
const SLOW_PERCENT: u32 = 150;

/// The measurements that the pacer decides on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PaceSample {
    /// Time since the checkpoint began.
    pub(crate) time: Duration,
    /// Total bytes that the journal has written.
    pub(crate) journal_bytes: u64,
    /// The duration of recent journal syncs.
    pub(crate) sync: Duration,
    /// Bytes of page versions.
    pub(crate) version_bytes: usize,
    /// Whether a caller waits for the checkpoint, or disk space is short.
    pub(crate) urgent: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PaceLimits {
    /// The journal growth at which the next checkpoint is due.
    pub(crate) interval_bytes: u64,
    /// Writers wait when versions take more bytes than this.
    pub(crate) version_bytes: usize,
}

/// Paces one checkpoint.
#[derive(Debug)]
pub(crate) struct Pacer {
    limits: PaceLimits,
    start: PaceSample,
    /// The last sample in which the journal had grown.
    grown: PaceSample,
}

impl Pacer {
    pub(crate) fn new(limits: PaceLimits, start: PaceSample) -> Self {
        Self {
            limits,
            start,
            grown: start,
        }
    }

    /// The share of its pages that the checkpoint should have written by now, in thousandths.
    fn due(&self, sample: &PaceSample) -> u64 {
        let share =
            |grown: u64, allowed: u64| (grown.saturating_mul(1000) / allowed.max(1)).min(1000);
        let journal = sample
            .journal_bytes
            .saturating_sub(self.start.journal_bytes);
        let versions = sample
            .version_bytes
            .saturating_sub(self.start.version_bytes) as u64;
        let bound = self.limits.version_bytes as u64 * VERSIONS_PERMILLE / 1000;
        if sample.version_bytes as u64 >= bound {
            return 1000;
        }

        let by_journal = share(journal, self.limits.interval_bytes * SHARE_PERMILLE / 1000);
        let by_versions = share(
            versions,
            bound.saturating_sub(self.start.version_bytes as u64),
        );
        let by_time = share(sample.time.as_millis() as u64, LONGEST.as_millis() as u64);
        by_journal.max(by_versions).max(by_time)
    }

    /// How long to pause after `written` of `all` pages; `None` to continue. Call it again after
    /// each pause.
    pub(crate) fn pause(
        &mut self,
        written: usize,
        all: usize,
        sample: &PaceSample,
    ) -> Option<Duration> {
        if sample.journal_bytes != self.grown.journal_bytes {
            self.grown = *sample;
        }
        if sample.urgent || sample.time.saturating_sub(self.grown.time) >= IDLE_AFTER {
            return None;
        }
        let due = self.due(sample);
        if due >= 1000 {
            return None;
        }

        let done = written as u64 * 1000 / all.max(1) as u64;
        let ahead = done >= due;
        let slow = sample.sync > self.start.sync * SLOW_PERCENT / 100;
        let may_lag = due.saturating_sub(done) < LAG_PERMILLE;
        let relieves_journal = slow && may_lag;
        (ahead || relieves_journal).then_some(PAUSE)
    }
}

/// Pages written between two checks of the pace, 512 KiB. This keeps the delay of a concurrent
/// journal sync short.
const PAGES_PER_CHECK: usize = 64;
/// Pages written between two syncs, 4 MiB. A single sync of a whole checkpoint would stall the
/// journal for a tenth of a second.
const PAGES_PER_SYNC: usize = 512;
/// The same for a spread checkpoint, which has time for more syncs.
const PAGES_PER_SPREAD_SYNC: usize = 128;

/// How fast a checkpoint writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Speed {
    /// As fast as possible, with short pauses while the journal has pending writes.
    Full,
    /// Spread over the time until the next checkpoint.
    Spread,
}

/// Syncs and pauses between the writes of one checkpoint, so that the journal has priority on the
/// disk. While it lives, writers are subject to a [`Brake`].
pub(crate) struct WriteThrottle<'a> {
    core: &'a Core,
    store: &'a Store,
    began: Instant,
    /// `None` at full speed.
    pacer: Option<RefCell<Pacer>>,
    checked: Cell<usize>,
    synced: Cell<usize>,
}

impl<'a> WriteThrottle<'a> {
    pub(crate) fn new(core: &'a Core, store: &'a Store, speed: Speed) -> Self {
        let mut throttle = Self {
            core,
            store,
            began: Instant::now(),
            pacer: None,
            checked: 0.into(),
            synced: 0.into(),
        };
        let limits = PaceLimits {
            interval_bytes: core.sizes().checkpoint_bytes,
            version_bytes: core.options.version_bytes_limit,
        };
        if speed == Speed::Spread {
            let pacer = Pacer::new(limits, throttle.sample());
            throttle.pacer = Some(RefCell::new(pacer));
        }
        let was_running = core.checkpointing.swap(true, Ordering::Relaxed);
        assert!(!was_running, "one checkpoint at a time writes pages");
        if core.options.background {
            *core.brake.lock() =
                Brake::new(store.charged_bytes(), limits.version_bytes, throttle.began);
        }
        throttle
    }

    fn sample(&self) -> PaceSample {
        let journal = self.store.journal.stats();
        PaceSample {
            time: self.began.elapsed(),
            journal_bytes: journal.bytes_written,
            sync: journal.recent_sync,
            version_bytes: self.store.charged_bytes(),
            urgent: self.core.wakeup.is_awaited() || self.core.wants_space(self.store),
        }
    }

    pub(crate) fn after_write(&self, progress: PagesWritten) -> Result<(), StorageError> {
        let pages_per_sync = if self.pacer.is_some() {
            PAGES_PER_SPREAD_SYNC
        } else {
            PAGES_PER_SYNC
        };
        let pages_per_sync = tuned("checkpoint.pages_per_sync", pages_per_sync);
        let sync_is_due = progress.written - self.synced.get() >= pages_per_sync;
        let fail_points = &self.core.options.fail_points;
        if sync_is_due && !fail_points.is_set("checkpoint.no_data_sync") {
            self.store.data.sync()?;
            self.synced.set(progress.written);
        }
        if progress.written - self.checked.get() >= PAGES_PER_CHECK {
            self.checked.set(progress.written);
            if let Some(brake) = &mut *self.core.brake.lock() {
                brake.note_progress(progress);
            }
            self.store.notify_memory();
            self.wait(progress);
        }
        Ok(())
    }

    fn wait(&self, progress: PagesWritten) {
        const SHORT_PAUSE: Duration = Duration::from_micros(500);
        match &self.pacer {
            Some(pacer) => {
                let mut pacer = pacer.borrow_mut();
                while let Some(pause) = pacer.pause(progress.written, progress.all, &self.sample())
                {
                    self.core.wakeup.pause_checkpoint(pause);
                }
            }
            // Concurrent page writes halve the journal's sync rate.
            None if self.store.journal.pending_bytes() > 0 => thread::sleep(SHORT_PAUSE),
            None => {}
        }
    }
}

impl Drop for WriteThrottle<'_> {
    fn drop(&mut self) {
        self.core.checkpointing.store(false, Ordering::Relaxed);
        *self.core.brake.lock() = None;
        self.store.notify_memory();
    }
}
