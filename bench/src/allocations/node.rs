//! The `calamus` binary, with counters in the allocator and around `memcpy` and `memmove`. It is a
//! program of its own, which `calamus-bench allocations` links to the server library of any
//! release.

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::Write;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

static ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);
static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);
static COPIED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The default `realloc` allocates and copies, so the counts do not depend on an allocator's luck
/// in growing in place.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Relaxed);
        ALLOCATED_BYTES.fetch_add(layout.size(), Relaxed);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block came from `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

// The linker's `--wrap=NAME` sends calls of NAME to `__wrap_NAME`, and calls of `__real_NAME` to
// the C library.
unsafe extern "C" {
    fn __real_memmove(to: *mut u8, from: *const u8, bytes: usize) -> *mut u8;
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_memmove(to: *mut u8, from: *const u8, bytes: usize) -> *mut u8 {
    COPIED_BYTES.fetch_add(bytes, Relaxed);
    // SAFETY: the caller keeps the same contract.
    unsafe { __real_memmove(to, from, bytes) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_memcpy(to: *mut u8, from: *const u8, bytes: usize) -> *mut u8 {
    // SAFETY: `memmove` accepts all arguments that `memcpy` does.
    unsafe { __wrap_memmove(to, from, bytes) }
}

fn counts() -> [usize; 3] {
    [&ALLOCATIONS, &ALLOCATED_BYTES, &COPIED_BYTES].map(|counter| counter.load(Relaxed))
}

/// Panics unless a known allocation and copy count exactly.
fn check_counters() {
    let before = counts();
    std::hint::black_box(std::hint::black_box(&[1_u8; 1000][..]).to_vec());
    assert_eq!(
        counts(),
        [before[0] + 1, before[1] + 1000, before[2] + 1000],
        "the counters do not work"
    );
}

fn main() -> std::io::Result<ExitCode> {
    check_counters();
    let address = SocketAddr::from_abstract_name(format!("calamus-counts-{}", std::process::id()))?;
    let listener = UnixListener::bind_addr(&address)?;
    std::thread::spawn(move || {
        listener
            .incoming()
            .try_for_each(|socket| write!(socket?, "{:?}", counts()))
    });
    Ok(calamus_server::cli::main())
}
