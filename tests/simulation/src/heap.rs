//! The memory of all simulated processes.
//!
//! General allocators keep a cache for each thread, which wastes the processor's cache when hundreds
//! of threads take turns on it, and mimalloc also reads the real clock. A run is short and has one
//! real thread, so this one only keeps a list of free blocks for each size, in huge pages.
//!
//! The system clears fresh pages, which can take a tenth of a run. So each job of a search lends the
//! same memory to all its runs, as their standard input. No block relies on its earlier content.

#![expect(unsafe_code, reason = "it is an allocator")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ffi::c_void;
use std::fs::File;
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::ptr;

/// Only the pages in use take memory. Beyond this, the system's allocator takes over.
const AREA_BYTES: usize = 1 << 30;
/// How much of the area a job lends. Most runs need less.
const LENT_BYTES: usize = 128 << 20;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Larger blocks come from the system's allocator.
const LARGEST_BLOCK: usize = 16 << 20;
/// Up to this size, blocks are multiples of `GRAIN`. Larger ones have four sizes for each doubling.
const LARGEST_SMALL_BLOCK: usize = 512;
const GRAIN: usize = 16;
const LARGEST_ALIGNMENT: usize = 128;
const CLASSES: usize = class_of(LARGEST_BLOCK).0 + 1;

#[global_allocator]
static HEAP: Heap = Heap {
    area: Cell::new(ptr::null_mut()),
    used: Cell::new(0),
    free: [const { Cell::new(ptr::null_mut()) }; CLASSES],
};

struct Heap {
    /// Null until [`take_over`].
    area: Cell<*mut u8>,
    used: Cell<usize>,
    /// The first free block of each class. Each free block begins with the address of the next.
    free: [Cell<*mut u8>; CLASSES],
}

// SAFETY: nothing changes before `take_over`, and only one real thread allocates after it.
unsafe impl Sync for Heap {}

/// Serves the later allocations of this program. If the system refuses the memory, its own
/// allocator stays.
///
/// # Safety
/// It may be called once, and from then on no other real thread may allocate or free in Rust. With
/// `is_lent`, standard input must come from [`memory_to_lend`], and no other process may be using it.
pub(super) unsafe fn take_over(is_lent: bool) {
    let lent = is_lent.then_some(libc::STDIN_FILENO);
    if let Some(area) = map_area(lent) {
        HEAP.area.set(area.cast());
    }
}

/// Creates memory that one run after the other can use. `None` if the system gives it no huge pages.
pub(super) fn memory_to_lend() -> Option<File> {
    // SAFETY: the name ends with a zero.
    let descriptor = unsafe { libc::memfd_create(c"heap".as_ptr(), libc::MFD_CLOEXEC) };
    if descriptor < 0 {
        return None;
    }
    // SAFETY: the descriptor is open, and has no other owner.
    let memory = unsafe { File::from_raw_fd(descriptor) };
    memory.set_len(LENT_BYTES as u64).ok()?;
    // Linux makes no huge page out of an empty range.
    for offset in (0..LENT_BYTES).step_by(HUGE_PAGE_BYTES) {
        memory.write_all_at(&[0], offset as u64).ok()?;
    }

    let area = map_area(Some(descriptor))?;
    // SAFETY: the advice does not change the content.
    let is_huge = unsafe { libc::madvise(area, LENT_BYTES, libc::MADV_COLLAPSE) } == 0;
    // SAFETY: nothing points into the area.
    unsafe { libc::munmap(area, AREA_BYTES) };
    is_huge.then_some(memory)
}

/// Maps a new area, which begins with the `lent` memory if there is any.
fn map_area(lent: Option<RawFd>) -> Option<*mut c_void> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let private = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: the mapping is new.
    let area = unsafe { libc::mmap(ptr::null_mut(), AREA_BYTES, access, private, -1, 0) };
    if area == libc::MAP_FAILED {
        return None;
    }
    if let Some(descriptor) = lent {
        let shared = libc::MAP_SHARED | libc::MAP_FIXED;
        // SAFETY: it replaces only a part of the new mapping.
        let start = unsafe { libc::mmap(area, LENT_BYTES, access, shared, descriptor, 0) };
        if start == libc::MAP_FAILED {
            return None;
        }
    }
    // SAFETY: the advice does not change the content.
    unsafe { libc::madvise(area, AREA_BYTES, libc::MADV_HUGEPAGE) };
    Some(area)
}

/// The class for `bytes`, and the size of its blocks.
const fn class_of(bytes: usize) -> (usize, usize) {
    if bytes <= LARGEST_SMALL_BLOCK {
        let grains = bytes.div_ceil(GRAIN);
        return (grains, grains * GRAIN);
    }
    let quarter_bits = (bytes - 1).ilog2() as usize - 2;
    let quarters = ((bytes - 1) >> quarter_bits) + 1;
    (4 * quarter_bits + quarters, quarters << quarter_bits)
}

impl Heap {
    /// Cuts a block off the area. It is aligned for every layout whose padded size is in its class.
    fn cut(&self, bytes: usize) -> Option<*mut u8> {
        let alignment = LARGEST_ALIGNMENT.min(1 << bytes.trailing_zeros());
        let start = self.used.get().next_multiple_of(alignment);
        if self.area.get().is_null() || start + bytes > AREA_BYTES {
            return None;
        }
        self.used.set(start + bytes);
        Some(self.area.get().wrapping_add(start))
    }

    fn take(&self, layout: Layout) -> Option<*mut u8> {
        if layout.size() > LARGEST_BLOCK || layout.align() > LARGEST_ALIGNMENT {
            return None;
        }
        let (class, bytes) = class_of(layout.pad_to_align().size());
        let block = self.free[class].get();
        if block.is_null() {
            return self.cut(bytes);
        }
        // SAFETY: `dealloc` has written the address of the next block there.
        self.free[class].set(unsafe { block.cast::<*mut u8>().read() });
        Some(block)
    }

    fn owns(&self, block: *mut u8) -> bool {
        block.addr().wrapping_sub(self.area.get().addr()) < self.used.get()
    }
}

// SAFETY: blocks do not overlap, have the size and the alignment of their layout, and return to
// the allocator and the class that they came from.
unsafe impl GlobalAlloc for Heap {
    // Inlined into its thousands of callers, it would make the program slower.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match self.take(layout) {
            Some(block) => block,
            // SAFETY: the contract is the caller's.
            None => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(block) = self.take(layout) else {
            // SAFETY: the contract is the caller's.
            return unsafe { System.alloc_zeroed(layout) };
        };
        // SAFETY: the block has at least this size.
        unsafe { block.write_bytes(0, layout.size()) };
        block
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if !self.owns(block) {
            // SAFETY: the system has allocated it, with this layout.
            return unsafe { System.dealloc(block, layout) };
        }
        let (class, _) = class_of(layout.pad_to_align().size());
        let next = self.free[class].replace(block);
        // SAFETY: the caller gives the block up, and each block has room for an address.
        unsafe { block.cast::<*mut u8>().write(next) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_class_has_one_size_which_fits_and_keeps_the_alignment() {
        let mut sizes = [None; CLASSES];
        for wanted in 1..=LARGEST_BLOCK {
            let (class, bytes) = class_of(wanted);
            assert_eq!(*sizes[class].get_or_insert(bytes), bytes);
            assert!(bytes >= wanted);
            let alignment = LARGEST_ALIGNMENT.min(1 << wanted.trailing_zeros());
            assert!(bytes.is_multiple_of(alignment.max(GRAIN)), "{wanted}");
        }
    }
}
