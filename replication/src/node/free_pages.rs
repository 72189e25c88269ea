//! Counts the free pages for a node's status, without waiting for the disk.
//!
//! Only a node that executes transactions keeps an allocator. Any other node counts the bits of the
//! bitmaps, which is one page for each 512 MiB of the file. If the cache has lost one, the node
//! reports its last count, and counts again on a blocking thread.

use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_engine::misses::from_memory;
use calamus_engine::replica::Engine;
use calamus_engine::tree::alloc::Allocator;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// The pages of the data file, and the free ones among them.
#[derive(Clone, Copy)]
pub(super) struct PageCounts {
    pub(super) all: u64,
    pub(super) free: u64,
}

impl PageCounts {
    /// While a bitmap is damaged, no page counts as free.
    fn read(snapshot: &ReadTxn) -> Self {
        let all = snapshot.view().superblock.page_count;
        let free = Allocator::load(snapshot, all).map_or(0, |allocator| allocator.free_pages());
        Self {
            all: all.into(),
            free: free.into(),
        }
    }
}

pub(super) struct FreePages {
    last: Arc<Mutex<PageCounts>>,
    /// Admits one count on a blocking thread.
    turn: Arc<Semaphore>,
}

impl FreePages {
    /// Makes the first count, which may wait for the disk.
    pub(super) fn new(engine: &Engine) -> Self {
        Self {
            last: Arc::new(Mutex::new(PageCounts::read(&engine.read()))),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// `known` is the count of the node's allocator, if it has one.
    pub(super) fn count(&self, engine: &Engine, known: Option<PageCounts>) -> PageCounts {
        let read = || PageCounts::read(&engine.read());
        if let Some(counts) = known.or_else(|| from_memory(read)) {
            *self.last.lock() = counts;
            return counts;
        }
        let Ok(runtime) = Handle::try_current() else {
            return read();
        };
        let snapshot = engine.read();
        let all = u64::from(snapshot.view().superblock.page_count);
        if let Ok(turn) = self.turn.clone().try_acquire_owned() {
            let last = self.last.clone();
            runtime.spawn_blocking(move || {
                let counts = PageCounts::read(&snapshot);
                *last.lock() = counts;
                drop(turn);
            });
        }
        // A file shrinks by its free pages.
        let last = *self.last.lock();
        let free = last.free.saturating_sub(last.all.saturating_sub(all));
        PageCounts { all, free }
    }
}
