//! Makes writers wait while page versions take too much memory. [`crate::store`] explains the
//! limit. Writers wait in the same place while the engine frees space on a small disk: see
//! `fitting`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Engine;
use super::checkpoint::brake::LONGEST_DELAY;
use crate::store::Store;
use crate::txn::{Batch, BatchError};

/// How long a writer waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

impl Engine {
    /// Whether a batch may begin now.
    pub(super) fn has_memory(&self, store: &Store) -> Result<bool, BatchError> {
        if let Some(error) = self.core.failed.lock().clone() {
            return Err(error.into());
        }
        store.relieve();
        let held = match &*self.core.brake.lock() {
            Some(brake) => brake.holds(store.charged_bytes(), Instant::now()),
            None => false,
        };
        Ok(!held && store.has_memory() && !self.core.is_freeing_space(store))
    }

    /// Blocks for up to a few seconds, until page versions use little enough memory for a batch to
    /// begin.
    ///
    /// # Errors
    /// If a checkpoint has failed, or no memory is freed in time. If a reader holds the memory, the
    /// error names it.
    pub fn wait_for_memory(&self) -> Result<(), BatchError> {
        let store = self.core.store();
        let started = Instant::now();
        loop {
            let mut guard = store.memory_lock.lock();
            if self.has_memory(&store)? {
                return Ok(());
            }
            if !self.core.options.background || started.elapsed() >= MEMORY_TIMEOUT {
                if store.has_memory() {
                    // Only the brake or the disk holds this writer.
                    return Ok(());
                }
                return Err(match store.in_the_way() {
                    Some(reader) => BatchError::ForgottenReader {
                        place: reader.place.to_string(),
                        age_seconds: reader.age.as_secs(),
                    },
                    None => BatchError::NoMemory {
                        bytes: store.versions.bytes(),
                    },
                });
            }
            self.core.wakeup.wake();
            store.memory_freed.wait_for(&mut guard, LONGEST_DELAY);
        }
    }

    /// Whether a follower should wait before it applies another frame. That is so while page
    /// versions exceed their limit by a quarter, and a checkpoint can free them. A few bytes of
    /// journal can take a whole page, so a follower that catches up easily outruns its checkpoints.
    ///
    /// Ask again after a short pause. A checkpoint may hang, so limit the wait.
    #[must_use]
    pub fn is_freeing_memory(&self) -> bool {
        let core = &self.core;
        let limit = core.options.version_bytes_limit;
        if core.store.with(Store::charged_bytes) <= limit.saturating_add(limit / 4) {
            return false;
        }
        let store = core.store();
        let has_failed = core.failed.lock().is_some();
        let lacks_space = core.checkpoint_found_no_space.load(Ordering::Relaxed);
        // Staged batches have their memory already.
        let is_leading = store.staged().batches > 0;
        if has_failed || lacks_space || is_leading {
            return false;
        }
        self.is_checkpointing() || core.checkpoint_due(&store)
    }

    /// Begins a batch for which there is memory.
    pub(super) fn begin_on(&self, store: Arc<Store>) -> Result<Box<Batch>, BatchError> {
        if let Some(brake) = &mut *self.core.brake.lock() {
            brake.note_batch(Instant::now());
        }
        Batch::begin(store)
    }
}
