//! Lets a thread that must not wait for the disk use the engine.
//!
//! Inside [`without_disk`], a read of a page or a frame that is not in memory *misses*: it fails at
//! once, and the scope records that. The caller discards the result, and tries again after the
//! pages are loaded, or on another thread. The code in between needs no knowledge of this.
//!
//! # Why a miss does no harm
//!
//! - Its error has the kind `WouldBlock`, which counts neither as damage nor as an unreadable page.
//! - The scope reports a miss even if the code inside has ignored or replaced the error.
//! - A miss happens only where a damaged page could fail the same read. There a transaction is
//!   rolled back, and neither a batch is staged nor a frame applied.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::Path;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;

use crate::sync::thread_local;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    MayWait,
    MustNotWait,
    /// It must not wait, and has missed. Its pages begin at this place of [`MISSED`].
    HasMissed(usize),
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::MayWait) };
    /// The pages that the open scopes have missed, those of the outermost scope first.
    static MISSED: RefCell<Vec<PageNumber>> = const { RefCell::new(Vec::new()) };
}

/// What a scope did not find in memory.
#[derive(Debug, Default)]
pub struct Misses {
    /// The pages, perhaps with repeats. It is empty if only frames were missed.
    pub pages: Vec<PageNumber>,
}

/// Restores the mode of the enclosing scope, also after a panic.
struct Scope {
    outer: Mode,
}

impl Drop for Scope {
    #[inline]
    fn drop(&mut self) {
        if let Mode::HasMissed(first) = MODE.replace(self.outer) {
            MISSED.with_borrow_mut(|missed| missed.truncate(first));
        }
    }
}

/// Runs `work` so that it never waits for a read from the disk. Returns its result, and its misses
/// if it had any. An enclosing scope does not learn of them.
#[inline]
pub fn without_disk<T>(work: impl FnOnce() -> T) -> (T, Option<Misses>) {
    let outer = MODE.replace(Mode::MustNotWait);
    let _scope = Scope { outer };
    (work(), take_misses())
}

/// The result of `read`, unless it would have to wait for the disk.
#[inline]
pub fn from_memory<T>(read: impl FnOnce() -> T) -> Option<T> {
    match without_disk(read) {
        (result, None) => Some(result),
        (_, Some(_)) => None,
    }
}

/// Whether this thread is inside [`without_disk`], and has missed there.
#[inline]
#[must_use]
pub fn has_missed() -> bool {
    matches!(MODE.get(), Mode::HasMissed(_))
}

/// How many reads of pages have missed in this thread's innermost [`without_disk`].
#[must_use]
pub fn missed_reads() -> usize {
    let Mode::HasMissed(first) = MODE.get() else {
        return 0;
    };
    MISSED.with_borrow(Vec::len) - first
}

#[inline]
fn take_misses() -> Option<Misses> {
    let Mode::HasMissed(first) = MODE.get() else {
        return None;
    };
    let pages = MISSED.with_borrow_mut(|missed| missed.split_off(first));
    Some(Misses { pages })
}

/// Whether this thread is outside [`without_disk`].
pub(crate) fn may_wait() -> bool {
    MODE.get() == Mode::MayWait
}

/// Precedes a read of `file` that may wait. Inside [`without_disk`], it records a miss and fails.
pub(crate) fn before_wait(file: &Path, page: Option<PageNumber>) -> Result<(), StorageError> {
    match MODE.get() {
        Mode::MayWait => return Ok(()),
        Mode::MustNotWait => MODE.set(Mode::HasMissed(MISSED.with_borrow(Vec::len))),
        Mode::HasMissed(_) => {}
    }
    MISSED.with_borrow_mut(|missed| missed.extend(page));
    let text = "the data is not in memory, and this thread must not wait for the disk";
    Err(StorageError::with_kind(
        file,
        "read",
        ErrorKind::WouldBlock,
        text,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn miss(page: u32) {
        let error = before_wait(Path::new("data"), Some(PageNumber(page))).unwrap_err();
        assert!(error.damage().is_none() && !error.is_unreadable());
    }

    #[test]
    fn a_scope_reports_only_its_own_misses_and_ends_with_a_panic() {
        let ((), misses) = without_disk(|| {
            miss(1);
            assert_eq!(from_memory(has_missed), Some(false));
            assert_eq!(from_memory(|| miss(2)), None);
            let panics = || {
                miss(3);
                panic!("on purpose");
            };
            assert!(std::panic::catch_unwind(|| from_memory::<()>(panics)).is_err());
            assert!(has_missed());
            miss(4);
        });
        assert_eq!(misses.unwrap().pages, [PageNumber(1), PageNumber(4)]);
        assert!(may_wait());
    }
}
