//! A shared map of a file, and the handler of faults in it.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::path::Path;
use std::sync::{Once, OnceLock};

use memmap2::{Advice, Mmap, MmapOptions};

use crate::ids::{PAGE_BYTES, PageNumber};
use crate::map_fault::{self, LINE_BYTES, Listed};

/// A read-only memory map that may be longer than its file. It is opaque outside the engine,
/// because only the engine knows which pages are safe to read.
pub struct FileMap {
    /// Before `map`, so that it is dropped first.
    _listed: Listed,
    map: Mmap,
}

impl FileMap {
    /// Maps the first `length` bytes of `file`. A fault in the map ends the process, with a line
    /// that names `path`.
    ///
    /// # Errors
    /// Errors of `mmap`, and `OutOfMemory` if `length` exceeds the address space.
    pub(crate) fn new(file: &std::fs::File, path: &Path, length: u64) -> std::io::Result<Self> {
        let length = usize::try_from(length).map_err(|_| std::io::ErrorKind::OutOfMemory)?;
        // SAFETY: the map is shared and read-only. The file belongs to this process as long as the
        // map lives (the store that the map is part of holds the directory's lock), and bytes of it
        // change only by the checkpointer, which by contract never touches a page that a live
        // reader may hold a slice of. Bytes beyond the end of the file are reached only through
        // `page`, whose contract forbids it.
        let map = unsafe { MmapOptions::new().len(length).map(file)? };
        // A fault on an evicted page would otherwise read up to megabytes around it, and evict
        // still more. The map also works without the advice.
        let _ = map.advise(Advice::Random);
        handle_bus_errors();
        Ok(Self {
            _listed: Listed::new(path, map.as_ptr().addr(), map.len()),
            map,
        })
    }

    /// The length of the map. It may be less than requested.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// The bytes of a page. Reading a page past the end of the file raises SIGBUS.
    ///
    /// # Safety
    /// The page must not be written in the file while the reference lives.
    ///
    /// # Panics
    /// When the page lies outside the map.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub unsafe fn page(&self, number: PageNumber) -> &[u8; PAGE_BYTES] {
        let start = number.0 as usize * PAGE_BYTES;
        self.map[start..start + PAGE_BYTES]
            .try_into()
            .expect("a slice of the length of a page")
    }
}

/// The SIGBUS action that was installed before ours.
static FORMER: OnceLock<libc::sigaction> = OnceLock::new();

/// Installs [`on_bus_error`], once for the process.
fn handle_bus_errors() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        // SAFETY: all zeros is a valid `sigaction`, with an empty mask. The pointers are to locals,
        // or null where that is allowed. The handler has the signature that `SA_SIGINFO` asks for.
        unsafe {
            let mut former: libc::sigaction = std::mem::zeroed();
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(libc::SIGBUS, std::ptr::null(), &raw mut former);
            FORMER.get_or_init(|| former);
            action.sa_sigaction = on_bus_error as *const () as usize;
            action.sa_flags =
                libc::SA_SIGINFO | libc::SA_ONSTACK | (former.sa_flags & libc::SA_RESTART);
            action.sa_mask = former.sa_mask;
            libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut());
        }
    });
}

/// Reports a fault in a mapped data file and exits, which recovery treats as a crash. Continuing is
/// impossible, because the reader already holds a slice of the page. Any other SIGBUS goes to the
/// previous handler. Async-signal-safe.
extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    /// An unread log must not keep the process alive.
    const LOG_WAIT_MILLIS: c_int = 2000;
    // SAFETY: the kernel passes a valid `info`. A positive code means a fault, which has an
    // address.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    let mut buffer = [0; LINE_BYTES];
    if let Some(line) = address.and_then(|address| map_fault::describe(address, &mut buffer)) {
        let mut log = libc::pollfd {
            fd: libc::STDERR_FILENO,
            events: libc::POLLOUT,
            revents: 0,
        };
        // SAFETY: the pointers are to locals of the given lengths.
        unsafe {
            if libc::poll(&raw mut log, 1, LOG_WAIT_MILLIS) > 0 {
                libc::write(log.fd, line.as_ptr().cast(), line.len());
            }
            libc::_exit(libc::EXIT_FAILURE);
        }
    }

    type Plain = extern "C" fn(c_int);
    type WithInfo = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);
    let (handler, flags) = match FORMER.get() {
        Some(former) => (former.sa_sigaction, former.sa_flags),
        None => (libc::SIG_DFL, 0),
    };
    // SAFETY: a handler other than the two constants is a function, and its flags determine its
    // signature.
    unsafe {
        if flags & libc::SA_RESETHAND != 0 {
            libc::signal(signal, libc::SIG_DFL);
        }
        match handler {
            // A fault cannot be ignored.
            libc::SIG_IGN if address.is_none() => {}
            libc::SIG_DFL | libc::SIG_IGN => {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
            _ if flags & libc::SA_SIGINFO != 0 => {
                std::mem::transmute::<usize, WithInfo>(handler)(signal, info, context)
            }
            _ => std::mem::transmute::<usize, Plain>(handler)(signal),
        }
    }
}

#[cfg(test)]
impl FileMap {
    /// All mapped bytes.
    pub(crate) fn contents(&self) -> &[u8] {
        &self.map
    }

    /// Unregisters the map, so that the handler treats it as foreign.
    pub(crate) fn unlisted(self) -> Mmap {
        self.map
    }
}
