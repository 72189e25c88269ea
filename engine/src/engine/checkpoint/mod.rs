//! A checkpoint copies applied pages into the data file, in place and without a double-write
//! buffer.
//!
//! # The protocol, crash by crash
//!
//! 1. Choose the target `t`: the oldest reader's snapshot, or the applied state if there is no
//!    reader. Wait until `t` is durable in this node's journal, so that recovery can replay
//!    everything that the checkpoint copies.
//! 2. Make `t` durable in `node.meta`. *Crash before:* the data file is unchanged. Recovery replays
//!    from the old checkpoint and may stop at any frame.
//! 3. For each changed page, in page order, write its newest version up to `t`. Zero or punch the
//!    free pages. *Crash during:* the file is a mixture of page versions up to `t`, some of them
//!    torn. Recovery reads `t` from `node.meta` and replays every frame from the old checkpoint to
//!    `t` without verifying pages. Diffs set bytes, so replay gives the same result from any such
//!    mixture. Without step 2, recovery might stop before `t` and leave a mixture.
//! 4. Set the file's length to the page count at `t`, and sync. All free pages are now zero, so
//!    equal states have identical files.
//! 5. Record `t` as the finished checkpoint in `node.meta`. *Crash before:* as in step 3. *Crash
//!    after:* the data file alone holds the state at `t`.
//! 6. Move the written pages to the page cache, and drop their versions. Only now may the journal
//!    be purged up to `t`.
//!
//! # Failures
//!
//! *If step 3 runs out of space,* the checkpoint is abandoned and leaves the same mixture as a
//! crash. No reader sees the mixture: step 6 has not run, so readers find every touched page in
//! memory, in the written version or in a newer one that superseded it. No reader can open before
//! `t`, so the next checkpoint reaches at least `t` and writes all these pages again.
//!
//! *A failed sync* is never retried, even if it reports a full disk. The kernel may have dropped
//! the dirty pages, and a retry would falsely succeed. The engine stops writing to the file and
//! rejects writers. The caller must stop the node.

pub(super) mod brake;
mod pace;
mod pages;

#[cfg(test)]
mod pace_test;
#[cfg(test)]
mod pages_test;
#[cfg(test)]
mod runs_test;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogId;

use super::{Core, Engine};
use crate::space::retry::Shortage;
use crate::store::{AppliedState, Counters, Store};
pub(super) use pace::Speed;
use pace::WriteThrottle;
pub(crate) use pages::{PagesWritten, write_pages};

/// The result of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointReport {
    /// The last frame that the data file now holds.
    pub at: Option<LogId>,
    /// Pages written or zeroed.
    pub pages: usize,
    /// How long it took.
    pub took: Duration,
}

/// Why a checkpoint was not finished.
enum Unfinished {
    /// A resource ran out, usually disk space. The checkpoint may be retried.
    Short(StorageError),
    /// A permanent failure. Nothing may be written after it.
    Failed(StorageError),
}

impl Unfinished {
    /// Classifies the error of a step that writes. A failed sync never counts as a shortage.
    fn of_write(error: StorageError) -> Self {
        if Shortage::of(&error).is_some() {
            Self::Short(error)
        } else {
            Self::Failed(error)
        }
    }
}

impl Engine {
    /// Runs a checkpoint now, up to the oldest reader's snapshot.
    ///
    /// # Errors
    /// After an error for which [`StorageError::is_no_space`] holds, the caller may retry once
    /// space is free, unless the engine's status reports a failure. Other errors are permanent.
    pub fn checkpoint(&self) -> Result<CheckpointReport, StorageError> {
        self.core.checkpoint()
    }

    /// Whether a checkpoint is writing pages.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.core.checkpointing.load(Ordering::Relaxed)
    }

    /// The finished checkpoint.
    #[must_use]
    pub fn checkpointed(&self) -> AppliedState {
        self.core.meta.checkpoint()
    }

    /// Calls `observer` after each finished checkpoint, on the thread that ran it.
    pub fn on_checkpoint(&self, observer: Box<dyn Fn() + Send + Sync>) {
        self.core.checkpoint_observers.lock().push(observer);
    }
}

impl Core {
    /// Runs a checkpoint at full speed, and speeds up one that is already running. Pauses the
    /// scrub, so that the scrub's reader does not lower the target.
    pub(crate) fn checkpoint(&self) -> Result<CheckpointReport, StorageError> {
        let _awaited = self.wakeup.await_checkpoint();
        let _scrub_paused = self.scrub.between_pieces();
        self.checkpoint_at(Speed::Full)
    }

    /// Runs a checkpoint, purges the journal, and notifies the observers.
    pub(super) fn checkpoint_at(&self, speed: Speed) -> Result<CheckpointReport, StorageError> {
        let report = {
            let _maintenance = self.maintenance.lock();
            if let Some(error) = self.failed.lock().clone() {
                return Err(error);
            }
            let store = self.store();
            let result = loop {
                match self.run_protocol(&store, speed) {
                    Ok(report) => {
                        let purged = self.purge_journal(&store).map_err(Unfinished::Failed);
                        break purged.map(|()| report);
                    }
                    // Retry with space from the reserve, which covers all accepted writes.
                    Err(Unfinished::Short(error)) if self.reserve.release_for(&error, 0) => {}
                    failed => break failed,
                }
            };

            let found_no_space =
                matches!(&result, Err(Unfinished::Short(error)) if error.wants_space());
            self.checkpoint_found_no_space
                .store(found_no_space, Ordering::Relaxed);
            // Wake the writers that wait for memory, even after a failure.
            store.notify_memory();
            if let Err(Unfinished::Failed(error)) = &result {
                self.fail(error);
            }
            result.map_err(|(Unfinished::Short(error) | Unfinished::Failed(error))| error)?
        };
        for observer in &*self.checkpoint_observers.lock() {
            observer();
        }
        Ok(report)
    }

    fn run_protocol(&self, store: &Store, speed: Speed) -> Result<CheckpointReport, Unfinished> {
        let started = Instant::now();
        let fail_points = &self.options.fail_points;
        let checkpointed = self.meta.checkpoint_id();

        // Step 1: choose the target.
        let registration = if fail_points.is_set("checkpoint.ignores_readers") {
            Some(store.readers.open())
        } else {
            store.readers.open_for_checkpoint()
        };
        let Some(registration) = registration else {
            return Ok(CheckpointReport {
                at: checkpointed,
                ..CheckpointReport::default()
            });
        };
        let view = registration.state().clone();
        let target = &view.applied;
        assert!(
            target.log_id >= checkpointed || store.readers.count() > 0,
            "the applied state went back"
        );
        if target.log_id <= checkpointed {
            return Ok(CheckpointReport {
                at: checkpointed,
                ..CheckpointReport::default()
            });
        }
        if !fail_points.is_set("checkpoint.ahead_of_journal") {
            wait_until_durable(store, target).map_err(Unfinished::Failed)?;
        }

        // Step 2: make the target durable.
        if !fail_points.is_set("checkpoint.pages_before_target") {
            self.set_target(target).map_err(Unfinished::of_write)?;
        }

        // Steps 3 and 4: write the pages and sync.
        if !fail_points.is_set("checkpoint.ignores_readers") {
            assert_no_older_reader(store, target);
        }
        let throttle = WriteThrottle::new(self, store, speed);
        let pause = |progress| throttle.after_write(progress);
        let pages = write_pages(
            store,
            target.txn_id,
            view.superblock.page_count,
            fail_points,
            &pause,
        );
        drop(throttle);
        let pages = pages.map_err(Unfinished::of_write)?;
        if fail_points.is_set("checkpoint.pages_before_target") {
            self.set_target(target).map_err(Unfinished::Failed)?;
        }

        // Step 5: record the finished checkpoint.
        let finished = self.meta.lock().update(|meta| {
            assert!(
                meta.target.log_id == target.log_id,
                "one checkpoint at a time"
            );
            meta.checkpoint = target.clone();
        });
        finished.map_err(Unfinished::of_write)?;

        // Step 6: drop the versions. Publish the new checksums first: a reader that finds no
        // version verifies the file against them.
        store.data.written(&pages);
        store.data.truncated_to(view.superblock.page_count);
        for (number, _) in &pages {
            if fail_points.is_set("checkpoint.cache_updated_late") {
                store.versions.drop_up_to(*number, target.txn_id);
            }
            store.mark_clean(*number, target.txn_id);
        }
        debug_assert!(
            store.versions.changed_at(target.txn_id).is_empty(),
            "a finished checkpoint leaves no version up to its target"
        );
        self.report_use();
        store.note_checkpoint(target.txn_id);
        Counters::add(&self.counters.checkpoints, 1);
        let report = CheckpointReport {
            at: target.log_id,
            pages: pages.len(),
            took: started.elapsed(),
        };
        tracing::debug!(?report, "checkpoint finished");
        Ok(report)
    }

    fn set_target(&self, target: &AppliedState) -> Result<(), StorageError> {
        self.meta.lock().update(|meta| {
            assert!(
                meta.checkpoint.log_id <= target.log_id,
                "checkpointed <= target"
            );
            assert!(meta.target.log_id <= target.log_id, "the target went back");
            meta.target = target.clone();
        })
    }
}

/// The checkpoint is registered at the oldest snapshot, and a new reader opens the newest one or
/// copies an open one.
fn assert_no_older_reader(store: &Store, target: &AppliedState) {
    if let Some(oldest) = store.readers.oldest() {
        assert!(
            oldest.txn_id >= target.txn_id,
            "a checkpoint of txn {} would overwrite the pages of {oldest:?}",
            target.txn_id
        );
    }
}

/// Nothing derived from a frame may be written outside the journal before the frame is durable on
/// this node.
fn wait_until_durable(store: &Store, target: &AppliedState) -> Result<(), StorageError> {
    if store.journal.durable() < target.log_id {
        // The frame was queued before it was applied, so this sync covers it.
        store.journal.sync()?;
    }
    assert!(
        store.journal.durable() >= target.log_id,
        "the checkpoint is ahead of the local journal"
    );
    Ok(())
}
