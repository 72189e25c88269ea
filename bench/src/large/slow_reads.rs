//! A library for `LD_PRELOAD` that adds 1 ms to each read of a data file, and fails a read that
//! must not wait. `calamus-bench large` compiles it, and gets the count of slow reads from a socket.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

const DELAY: Duration = Duration::from_millis(1);
const PAGE_BYTES: usize = 8 << 10;
const RWF_NOWAIT: i32 = 8;
const POSIX_FADV_WILLNEED: i32 = 3;
const EAGAIN: i32 = 11;

static SLOW_READS: AtomicUsize = AtomicUsize::new(0);
/// When the reads that run in the background have started, by the offset of each page.
static STARTED: Mutex<BTreeMap<i64, Instant>> = Mutex::new(BTreeMap::new());

#[repr(C)]
struct IoVec {
    start: *mut u8,
    bytes: usize,
}

unsafe extern "C" {
    /// glibc's `preadv2` under a name that this library does not replace.
    fn preadv64v2(file: i32, parts: *const IoVec, count: i32, offset: i64, flags: i32) -> isize;
    /// The same for `posix_fadvise`.
    fn posix_fadvise64(file: i32, offset: i64, bytes: i64, advice: i32) -> i32;
    fn __errno_location() -> *mut i32;
}

/// Asking for a file's name costs more than a read, so the answer is kept for its inode.
fn is_data_file(descriptor: i32) -> bool {
    static KNOWN: Mutex<BTreeMap<u64, bool>> = Mutex::new(BTreeMap::new());
    // SAFETY: the caller has the descriptor open, and this handle never closes it.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    let Ok(metadata) = file.metadata() else {
        return false;
    };
    let mut known = KNOWN.lock().expect("no panic");
    *known.entry(metadata.ino()).or_insert_with(|| {
        let path = std::fs::read_link(format!("/proc/self/fd/{descriptor}"));
        path.is_ok_and(|path| path.ends_with("data"))
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn posix_fadvise(file: i32, offset: i64, bytes: i64, advice: i32) -> i32 {
    if advice == POSIX_FADV_WILLNEED && is_data_file(file) {
        let now = Instant::now();
        let pages = (offset..offset + bytes).step_by(PAGE_BYTES);
        let mut started = STARTED.lock().expect("no panic");
        started.extend(pages.map(|page| (page, now)));
    }
    // SAFETY: the caller keeps the same contract.
    unsafe { posix_fadvise64(file, offset, bytes, advice) }
}

/// A read waits for the last of its pages.
fn remaining_delay(offset: i64, bytes: i64) -> Duration {
    let mut started = STARTED.lock().expect("no panic");
    let mut longest = Duration::ZERO;
    for page in (offset..offset + bytes).step_by(PAGE_BYTES) {
        let passed = started.remove(&page).map(|started| started.elapsed());
        longest = longest.max(DELAY.saturating_sub(passed.unwrap_or_default()));
    }
    longest
}

#[unsafe(no_mangle)]
unsafe extern "C" fn preadv2(
    file: i32,
    parts: *const IoVec,
    count: i32,
    offset: i64,
    flags: i32,
) -> isize {
    if is_data_file(file) {
        if flags & RWF_NOWAIT != 0 {
            // SAFETY: the location is valid, and belongs to this thread.
            unsafe { *__errno_location() = EAGAIN };
            return -1;
        }
        SLOW_READS.fetch_add(1, Relaxed);
        // SAFETY: the caller passes so many parts.
        let buffers = unsafe { std::slice::from_raw_parts(parts, count as usize) };
        let bytes: usize = buffers.iter().map(|buffer| buffer.bytes).sum();
        std::thread::sleep(remaining_delay(offset, bytes as i64));
    }
    // SAFETY: the caller keeps the same contract.
    unsafe { preadv64v2(file, parts, count, offset, flags) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(file: i32, start: *mut u8, bytes: usize, offset: i64) -> isize {
    // SAFETY: the only part is the caller's buffer.
    unsafe { preadv2(file, &IoVec { start, bytes }, 1, offset, 0) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread(file: i32, start: *mut u8, bytes: usize, offset: i64) -> isize {
    // SAFETY: on a 64-bit system, both have the same contract.
    unsafe { pread64(file, start, bytes, offset) }
}

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = serve_count;

extern "C" fn serve_count() {
    let name = format!("calamus-reads-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(name).expect("the name is short");
    let listener = UnixListener::bind_addr(&address).expect("the name is free");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let _ = write!(socket, "{}", SLOW_READS.load(Relaxed));
        }
    });
}
