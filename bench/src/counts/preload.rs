//! A library for `LD_PRELOAD` that counts the bytes which a process passes to `memcpy` and
//! `memmove`. `calamus-bench counts` compiles it, and reads the count from a socket.

#![no_builtins]

use std::io::Write;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

static COPIED_BYTES: AtomicUsize = AtomicUsize::new(0);

unsafe extern "C" {
    /// glibc's `memmove` under a name that this library does not replace.
    fn __memmove_chk(to: *mut u8, from: *const u8, bytes: usize, capacity: usize) -> *mut u8;
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memmove(to: *mut u8, from: *const u8, bytes: usize) -> *mut u8 {
    COPIED_BYTES.fetch_add(bytes, Relaxed);
    // With a known capacity, the compiler would call `memmove` instead.
    let capacity = std::hint::black_box(bytes);
    // SAFETY: the caller keeps the same contract.
    unsafe { __memmove_chk(to, from, bytes, capacity) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcpy(to: *mut u8, from: *const u8, bytes: usize) -> *mut u8 {
    // SAFETY: `memmove` accepts all arguments that `memcpy` does.
    unsafe { memmove(to, from, bytes) }
}

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = serve_count;

extern "C" fn serve_count() {
    let name = format!("calamus-copied-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(name).expect("the name is short");
    let listener = UnixListener::bind_addr(&address).expect("the name is free");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let _ = write!(socket, "{}", COPIED_BYTES.load(Relaxed));
        }
    });
}
