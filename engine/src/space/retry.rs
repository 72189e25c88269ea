//! Retries journal I/O during a temporary shortage of disk space, file handles or memory.
//!
//! The journal cannot reject queued frames, because later frames may already build on them.
//! Shortages usually pass, so it retries until the call succeeds or the journal closes.
//!
//! | error | reaction |
//! | --- | --- |
//! | no space, no inode, quota exceeded | draw on the reserve until it is empty, then wait |
//! | too many open files, no memory | wait |
//! | any other error, and any failed sync | stop the journal |
//!
//! Only a journal in service retries. A journal that is still being built fails, and its files are
//! deleted. Inline mode never waits, because only the caller could end the shortage.
//!
//! # Why retrying a write is safe
//!
//! On copy-on-write file systems such as btrfs and ZFS, even an overwrite may run out of space
//! halfway.
//! - The retry writes the same bytes to the same offset. Later jobs wait, and no callback runs
//!   before the sync.
//! - A crash between attempts leaves a mix of old and new sectors, like a crash during one write:
//!   an unfinished group.
//! - A network file system may report the failure of an *earlier* write. So a retry repeats
//!   everything since the last sync: the whole group, both slots, or the whole checkpoint. Attest
//!   blocks are the exception, and may always be lost.
//! - A failed sync is never retried, because the state of the disk is then unknown.

use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_disk::error::StorageError;

use crate::space::Reserve;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Condvar, Mutex};

/// The delay between attempts.
const PAUSE: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 200 });

/// A resource that is temporarily exhausted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Shortage {
    /// Disk space or quota.
    Space,
    /// File handles, of the process or of the whole machine.
    OpenFiles,
    /// Memory.
    Memory,
}

impl Shortage {
    /// The shortage that caused `error`. Returns `None` for permanent errors and for all failed
    /// syncs.
    pub(crate) fn of(error: &StorageError) -> Option<Self> {
        match error {
            error if error.wants_space() => Some(Self::Space),
            StorageError::Io {
                operation: "sync" | "sync directory",
                ..
            } => None,
            StorageError::Io {
                kind: ErrorKind::ResourceBusy,
                ..
            } => Some(Self::OpenFiles),
            StorageError::Io {
                kind: ErrorKind::OutOfMemory | ErrorKind::WouldBlock,
                ..
            } => Some(Self::Memory),
            _ => None,
        }
    }

    /// The resource's name in messages of the form "waits for ...".
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Space => "space on its disk",
            Self::OpenFiles => "open files: the limit is reached",
            Self::Memory => "memory",
        }
    }
}

/// The retry settings of a journal in service.
struct RetrySettings {
    reserve: Arc<Reserve>,
    waits: bool,
}

/// Retries calls that fail because of a [`Shortage`].
#[derive(Default)]
pub(crate) struct Retrier {
    settings: OnceLock<RetrySettings>,
    waits_for: Mutex<Option<Shortage>>,
    ended: AtomicBool,
    end: Condvar,
}

impl Retrier {
    /// Enables retries that draw on `reserve`. With `waits`, any shortage is also retried after a
    /// pause.
    pub(crate) fn begin(&self, reserve: Arc<Reserve>, waits: bool) {
        // A second call would pass the same reserve.
        let _ = self.settings.set(RetrySettings { reserve, waits });
    }

    /// Ends all current and future waits.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        // A waiter holds the lock between checking `ended` and sleeping.
        drop(self.waits_for.lock());
        self.end.notify_all();
    }

    /// The shortage that a call is waiting on, if any.
    pub(crate) fn waits_for(&self) -> Option<Shortage> {
        *self.waits_for.lock()
    }

    /// Runs `call` until it succeeds or fails permanently. Each attempt must repeat all of its
    /// writes: see above.
    pub(crate) fn retry<T>(
        &self,
        mut call: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut failed = false;
        loop {
            let error = match call() {
                Ok(done) => {
                    if failed {
                        self.succeeded();
                    }
                    return Ok(done);
                }
                Err(error) => error,
            };
            if !self.should_retry(&error, 0) {
                return Err(error);
            }
            failed = true;
        }
    }

    /// Decides whether to retry after `error`. First releases at least `bytes` from the reserve, or
    /// pauses if that does not help.
    pub(crate) fn should_retry(&self, error: &StorageError, bytes: u64) -> bool {
        let Some(settings) = self.settings.get() else {
            return false;
        };
        let Some(shortage) = Shortage::of(error) else {
            return false;
        };
        if settings.reserve.release_for(error, bytes) {
            return true;
        }
        let mut waits_for = self.waits_for.lock();
        if !settings.waits || self.ended.load(Ordering::Acquire) {
            return false;
        }
        let waited_for = waits_for.replace(shortage);
        if waited_for != Some(shortage) {
            tracing::error!(%error, "the journal waits for {}", shortage.words());
        }
        self.end.wait_for(&mut waits_for, PAUSE);
        !self.ended.load(Ordering::Acquire)
    }

    /// Records that a retry has succeeded.
    pub(crate) fn succeeded(&self) {
        if let Some(shortage) = self.waits_for.lock().take() {
            tracing::warn!(
                "the journal has waited for {}, and writes again",
                shortage.words()
            );
        }
    }
}
