//! What a process learns of itself and its machine: its environment, its id, and random bytes.

use std::ffi::{CStr, CString, c_char, c_int, c_uint};
use std::sync::atomic::Ordering;

use rand::Rng;

use super::{replace, returned};
use crate::fiber::is_fiber;
use crate::processes::is_test;
use crate::{DIRECTORY, HAS_BEGUN, ProcessState, REAL_FOLDER, Variables, call, exit};

/// The number of processors of every machine.
const PROCESSORS: usize = 2;

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// It gives the carrier zeros, whose hash maps then have the same order in every run.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    if !HAS_BEGUN.load(Ordering::Relaxed) {
        // SAFETY: the arguments are the caller's.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    // SAFETY: the caller passes a buffer and its length.
    unsafe { fill_at_random(buffer, length) }
}

replace! {
    fn getpid() -> libc::pid_t {
        let process = call(|kernel| kernel.current_process());
        1000 + process.0 as libc::pid_t
    }

    fn getenv(name: *const c_char) -> *const c_char {
        // SAFETY: the caller passes a C string.
        let name = unsafe { CStr::from_ptr(name) };
        call(|kernel| {
            let variables = &kernel.process(kernel.current_process()).variables;
            variables.get(name).map_or(std::ptr::null(), |value| value.as_ptr())
        })
    }

    /// A node with little memory turns huge pages off, which would slow down the whole simulation.
    fn prctl(option: c_int, second: usize, third: usize, fourth: usize, fifth: usize) -> c_int
    where (option == libc::PR_SET_THP_DISABLE) {
        0
    }

    fn sched_getaffinity(process: libc::pid_t, size: usize, set: *mut libc::cpu_set_t) -> c_int {
        // SAFETY: the caller passes a whole set.
        unsafe {
            libc::CPU_ZERO(&mut *set);
            for processor in 0..PROCESSORS {
                libc::CPU_SET(processor, &mut *set);
            }
        }
        0
    }

    /// A node's files are on its simulated disk. It asks the real file system only for the identity
    /// of its directory, so that is the only path which exists here, apart from [`REAL_FOLDER`].
    fn statx(
        directory: c_int,
        path: *const c_char,
        flags: c_int,
        mask: c_uint,
        found: *mut libc::statx,
    ) -> c_int
    // SAFETY: the caller passes a C string.
    where (directory == libc::AT_FDCWD && !is_test() && unsafe { !is_real(path) }) {
        // SAFETY: the caller passes a C string, and a place for the result. All of the result's
        // fields are numbers.
        unsafe {
            if CStr::from_ptr(path) == DIRECTORY {
                found.write(std::mem::zeroed());
                (*found).stx_mask = libc::STATX_BASIC_STATS;
                (*found).stx_mode = (libc::S_IFDIR | 0o700) as u16;
                0
            } else {
                returned(Err(libc::ENOENT))
            }
        }
    }

    /// A node restarts itself in this way. The standard library has put the new environment into
    /// `environ`, and would take it back only if the call returned.
    fn execvp(program: *const c_char, arguments: *const *const c_char) -> c_int {
        // SAFETY: no other thread runs.
        let added = unsafe { take_environment() };
        call(|kernel| {
            let id = kernel.current_process();
            kernel.kill(id);
            let process = kernel.process(id);
            let mut variables = process.variables.clone();
            variables.extend(added);
            process.state = ProcessState::Replaced(variables);
        });
        exit()
    }
}

/// # Safety
/// `path` must be a C string.
unsafe fn is_real(path: *const c_char) -> bool {
    // SAFETY: the caller vouches for it.
    let path = unsafe { CStr::from_ptr(path) };
    path.to_bytes().starts_with(REAL_FOLDER.as_bytes())
}

/// Fills a buffer from the seed, and returns its length.
///
/// # Safety
/// `length` bytes at `buffer` must be writable.
pub(super) unsafe fn fill_at_random(buffer: *mut u8, length: usize) -> isize {
    let mut bytes = vec![0; length];
    if is_fiber() {
        call(|kernel| kernel.entropy.fill_bytes(&mut bytes));
    }
    if length > 0 {
        // SAFETY: the caller vouches for the buffer.
        unsafe { buffer.copy_from(bytes.as_ptr(), length) };
    }
    length.cast_signed()
}

/// Empties the real environment, which all simulated processes share, and returns what it held. A
/// simulation starts with nothing in it that a node reads.
///
/// # Safety
/// No other thread may use `environ`.
unsafe fn take_environment() -> Variables {
    let mut variables = Variables::new();
    // SAFETY: `environ` is null, or a list of C strings that ends with null.
    unsafe {
        let mut entry = environ;
        while !entry.is_null() && !(*entry).is_null() {
            let text = CStr::from_ptr(*entry).to_string_lossy();
            if let Some((name, value)) = text.split_once('=') {
                let c_string = |text: &str| CString::new(text).expect("it came from a C string");
                variables.insert(c_string(name), c_string(value));
            }
            entry = entry.add(1);
        }
        environ = std::ptr::null();
    }
    variables
}
