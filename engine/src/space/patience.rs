//! Calls that the machine has no room for at the moment: no space on the disk, no open file left, no memory.
//!
//! What the journal writes was accepted, and others may build on it already: it cannot refuse it any more. And such a
//! shortage passes: a file is deleted, a program with a leak ends. So the journal makes the call again, until it is done
//! or the journal is closed.
//!
//! | the call says | the journal |
//! | --- | --- |
//! | no space, no inode, or a quota is used up | draws on the reserve as long as that has any, then waits |
//! | too many open files, no memory | waits |
//! | anything else, and whatever a sync says | stops |
//!
//! Only a journal that is in use does so: one that is being built fails, and its files go. In inline mode nothing waits,
//! since the caller is the one who could make room.
//!
//! # Why a write may be made again
//!
//! On file systems that copy on each write, as btrfs and ZFS do, a write over bytes that are there may find no space. Then
//! some of it may be written already.
//! - *The next attempt writes the same bytes to the same place.* One thread writes, in order: what is queued after it waits,
//!   and nobody is told anything before the sync.
//! - *A crash between two attempts* leaves any mixture of old and new sectors, which is what a crash within one write
//!   leaves. What is read then is a group that was never finished.
//! - *The error may be of an earlier write*, which the kernel took and could not store: network file systems say so at a
//!   later call. So everything since the last sync is written again: a whole group with its block, both slots, a whole
//!   checkpoint. Only attests are not, and those may be lost at any time.
//! - *A sync that fails is never made again*: nobody knows what is on the disk then, whatever the reason was.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_disk::error::StorageError;
use parking_lot::{Condvar, Mutex};

use crate::space::Reserve;

/// How long after a call that found no room it is made again.
const PAUSE: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 200 });

/// What the machine is short of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Shortage {
    /// Space on the disk, or what a quota leaves of it.
    Space,
    /// Open files, of the process or of the whole machine.
    OpenFiles,
    /// Memory.
    Memory,
}

impl Shortage {
    /// What a call lacked, so that it may be made again; `None` for an error that does not pass by itself, and for that of
    /// a sync, whatever it says.
    pub(crate) fn of(error: &StorageError) -> Option<Self> {
        match error {
            error if error.wants_space() => Some(Self::Space),
            StorageError::Io { operation: "sync" | "sync directory", .. } => None,
            StorageError::Io { kind: ErrorKind::ResourceBusy, .. } => Some(Self::OpenFiles),
            StorageError::Io { kind: ErrorKind::OutOfMemory | ErrorKind::WouldBlock, .. } => Some(Self::Memory),
            _ => None,
        }
    }

    /// What an operator reads: "waits for ...".
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Space => "space on its disk",
            Self::OpenFiles => "open files: the limit is reached",
            Self::Memory => "memory",
        }
    }
}

/// What a journal that is in use may do about a shortage.
struct InUse {
    reserve: Arc<Reserve>,
    waits: bool,
}

/// Makes calls again that found no room.
#[derive(Default)]
pub(crate) struct Patience {
    in_use: OnceLock<InUse>,
    waits_for: Mutex<Option<Shortage>>,
    ended: AtomicBool,
    end: Condvar,
}

impl Patience {
    /// From now on calls that find no space take it from `reserve`; with `waits` all of them are made again, after a pause.
    pub(crate) fn begin(&self, reserve: Arc<Reserve>, waits: bool) {
        // A journal has one directory, and that one reserve: a second call says the same.
        let _ = self.in_use.set(InUse { reserve, waits });
    }

    /// From now on nothing waits.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        // Whoever looked before is waiting once the lock is free.
        drop(self.waits_for.lock());
        self.end.notify_all();
    }

    /// What a call waits for now.
    pub(crate) fn waits_for(&self) -> Option<Shortage> {
        *self.waits_for.lock()
    }

    /// Makes a call until there is room for it. All of what it writes is written again: see above.
    pub(crate) fn persist<T>(&self, mut call: impl FnMut() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let mut failed = false;
        loop {
            match call() {
                Ok(done) => {
                    if failed {
                        self.is_over();
                    }
                    return Ok(done);
                }
                Err(error) if self.may_try_again(&error, 0) => failed = true,
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether a call that failed so is to be made again. Draws on the reserve for `bytes`, or for a piece if that is more;
    /// where that has none, waits.
    pub(crate) fn may_try_again(&self, error: &StorageError, bytes: u64) -> bool {
        let (Some(in_use), Some(shortage)) = (self.in_use.get(), Shortage::of(error)) else { return false };
        if in_use.reserve.relieves(error, bytes) {
            return true;
        }
        let mut waits_for = self.waits_for.lock();
        if !in_use.waits || self.ended.load(Ordering::Acquire) {
            return false;
        }
        if waits_for.replace(shortage) != Some(shortage) {
            tracing::error!(%error, "the journal waits for {}", shortage.words());
        }
        self.end.wait_for(&mut waits_for, PAUSE);
        !self.ended.load(Ordering::Acquire)
    }

    /// A call that was made again has found room.
    pub(crate) fn is_over(&self) {
        if let Some(shortage) = self.waits_for.lock().take() {
            tracing::warn!("the journal has waited for {}, and writes again", shortage.words());
        }
    }
}
