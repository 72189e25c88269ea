//! Lets an event loop write the journal. `journal/queued.rs` has the argument.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use calamus_disk::WriteQueue;

use super::Engine;
use crate::journal::Drainer;

/// While this lives, [`Engine::append`] starts small writes itself, without waiting for them.
///
/// Its owner must call [`Self::advance`] whenever the descriptor becomes readable, and so must
/// not block on the callback of an append. Dropping it gives the work back to the writer task.
pub struct JournalDriver {
    engine: Engine,
    queue: Arc<dyn WriteQueue>,
    descriptor: OwnedFd,
}

impl Engine {
    /// Returns `None` if a driver exists already, or if the disk, the kernel or
    /// [`EngineOptions::io_uring`](super::EngineOptions::io_uring) allows none.
    #[must_use]
    pub fn drive_journal(&self) -> Option<JournalDriver> {
        let mut driven = self.core.write_queue.write();
        if driven.is_some() || !self.core.options.io_uring {
            return None;
        }
        let queue = self.core.disk.write_queue()?;
        let descriptor = queue.descriptor()?.try_clone_to_owned().ok()?;
        *driven = Some(queue.clone());
        Some(JournalDriver {
            engine: self.clone(),
            queue,
            descriptor,
        })
    }
}

impl JournalDriver {
    /// Runs the callbacks of a write that has ended, and starts the next one. It does not wait for
    /// the disk.
    pub fn advance(&self) {
        self.engine.core.store().journal.advance(&self.queue);
    }
}

impl AsRawFd for JournalDriver {
    fn as_raw_fd(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }
}

impl Drop for JournalDriver {
    fn drop(&mut self) {
        // This waits for an append that is starting a write.
        *self.engine.core.write_queue.write() = None;
        self.engine.core.store().journal.dispatch(Drainer::Thread);
    }
}
