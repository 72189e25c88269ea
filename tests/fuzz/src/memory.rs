//! The allocator of each test program that has a fuzz target. It counts for each thread, so tests
//! that run in parallel do not disturb each other.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Both count from the start of a measurement. Freeing older memory makes them negative.
    static HELD_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// Also returns the most memory that `work` has held at once on this thread. Calls must not nest.
pub fn peak_bytes_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    HELD_BYTES.set(0);
    PEAK_BYTES.set(0);
    let result = work();
    (result, PEAK_BYTES.get().cast_unsigned())
}

fn count(old_bytes: usize, new_bytes: usize) {
    let growth = new_bytes.cast_signed() - old_bytes.cast_signed();
    let held = HELD_BYTES.get().saturating_add(growth);
    HELD_BYTES.set(held);
    PEAK_BYTES.set(PEAK_BYTES.get().max(held));
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: each call goes to the system's allocator unchanged. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        count(layout.size(), new_bytes);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.realloc(block, layout, new_bytes) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.dealloc(block, layout) }
    }
}
