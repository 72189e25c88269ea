//! The `calamus` binary and its allocator. All other code lives in the library so that tests can
//! use it.

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long, c_void};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use calamus_host::process::free_memory;
use mimalloc::MiMalloc;

// A request makes many small allocations; the system's allocator takes a tenth of a busy node's
// time.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// mimalloc, without its slower call for aligned blocks where any block would do.
struct Allocator;

#[expect(unsafe_code, reason = "an allocator has no safe interface")]
// SAFETY: each block comes from mimalloc, which aligns all of them to a word at least. It frees and
// resizes a block whichever of its functions has allocated it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        make_room_for(layout.size());
        if layout.align() <= align_of::<usize>() {
            return mi_malloc(layout.size()).cast();
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        make_room_for(layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        make_room_for(new_bytes);
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.realloc(block, layout, new_bytes) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Whether the node is short of memory.
static IS_HURRIED: AtomicBool = AtomicBool::new(false);
/// From about this size, mimalloc gives each thread regions of 512 KiB or more for each class of sizes.
const LARGE_BYTES: usize = 10 << 10;

/// Only a thread itself can give up its regions that other threads have emptied. Otherwise each of the
/// threads of many busy databases keeps some MiB.
#[inline]
fn make_room_for(bytes: usize) {
    if bytes > LARGE_BYTES && IS_HURRIED.load(Relaxed) {
        mi_collect(false);
    }
}

/// `mi_option_purge_delay` of `mimalloc.h`: the milliseconds until free memory goes back to the
/// kernel.
const PURGE_DELAY: c_int = 15;
const USUAL_PURGE_DELAY: c_long = 10_000;

// The `mimalloc` crate links these functions, but does not expose them.
#[expect(
    unsafe_code,
    reason = "the options of the allocator have no safe interface"
)]
unsafe extern "C" {
    safe fn mi_malloc(bytes: usize) -> *mut c_void;
    safe fn mi_collect(force: bool);
    fn mi_option_set(option: c_int, value: c_long);
    #[cfg(test)]
    fn mi_option_get(option: c_int) -> c_long;
}

/// glibc reserves 64 MiB of addresses for each thread, though hardly anything here allocates from
/// it. Under `ulimit -v`, that would leave none for the data.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "as above")]
fn share_one_glibc_arena() {
    /// From `malloc.h`.
    const M_ARENA_MAX: c_int = -8;
    unsafe extern "C" {
        fn mallopt(option: c_int, value: c_int) -> c_int;
    }
    // SAFETY: the option exists, and no other thread runs yet.
    unsafe {
        mallopt(M_ARENA_MAX, 1);
    }
}

#[expect(unsafe_code, reason = "as above")]
fn set_purge_delay(milliseconds: c_long) {
    // SAFETY: the option exists, and only the main thread sets it. It is one aligned word, which the
    // other threads read anew for each decision, and either value is valid.
    unsafe {
        mi_option_set(PURGE_DELAY, milliseconds);
    }
}

fn hurry(is_hurried: bool) {
    IS_HURRIED.store(is_hurried, Relaxed);
    if is_hurried {
        // Without a delay, the allocator no longer looks at what has been waiting.
        mi_collect(true);
        set_purge_delay(0);
    } else {
        set_purge_delay(USUAL_PURGE_DELAY);
    }
}

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    share_one_glibc_arena();
    // Each checkpoint frees memory that the next writes need again. After the default of a second,
    // the kernel would take it back and zero it again, which costs a tenth of the rate of large
    // puts.
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        set_purge_delay(USUAL_PURGE_DELAY);
        free_memory::hurry_with(hurry);
    }
    free_memory::collect_with(|| mi_collect(false));
    calamus_server::cli::main()
}

#[test]
#[expect(unsafe_code, reason = "as above")]
fn the_option_number_is_that_of_the_purge_delay() {
    let expected = std::env::var("MIMALLOC_PURGE_DELAY").map_or(1000, |text| text.parse().unwrap());
    // SAFETY: no thread sets an option.
    assert_eq!(unsafe { mi_option_get(PURGE_DELAY) }, expected);
}
