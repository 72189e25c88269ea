//! Hands a target to libFuzzer, <https://llvm.org/docs/LibFuzzer.html#using-libfuzzer-as-a-library>.

#![expect(unsafe_code, reason = "libFuzzer has an interface in C")]

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{env, fs, ptr};

use crate::{Accepted, Fuzz};

/// Names the target's folder, which gets its corpus and its failing inputs.
const FOLDER_VARIABLE: &str = "CALAMUS_FUZZ_FOLDER";
const SECONDS_VARIABLE: &str = "CALAMUS_FUZZ_SECONDS";
/// An input that takes longer counts as a hang.
const TIMEOUT_SECONDS: u32 = 30;
/// Longer inputs slow the search, unless the samples are long too.
const USUAL_BYTES: usize = 4096;

type Target<'a> = &'a dyn Fn(&[u8]) -> Accepted;

thread_local! {
    /// Points to a [`Target`] while libFuzzer runs.
    static TARGET: Cell<*const ()> = const { Cell::new(ptr::null()) };
}
static ACCEPTED: AtomicU64 = AtomicU64::new(0);

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        count: *mut c_int,
        arguments: *mut *const *const c_char,
        try_input: unsafe extern "C" fn(*const u8, usize) -> c_int,
    ) -> c_int;
}

/// Searches until the time is over or an input fails, and then ends the process. Returns at once if
/// no search is asked for.
pub fn search(fuzz: &Fuzz, target: Target<'_>) {
    let Ok(folder) = env::var(FOLDER_VARIABLE) else {
        return;
    };
    write_samples_and_words(fuzz, Path::new(&folder)).expect("the folder is writable");
    let seconds = env::var(SECONDS_VARIABLE).expect("the time is given");
    let longest_bytes = fuzz.samples.iter().map(Vec::len).max().unwrap_or(0);
    let max_bytes = (longest_bytes + USUAL_BYTES).min(fuzz.max_bytes);
    let arguments = [
        "fuzz".to_owned(),
        format!("-max_total_time={seconds}"),
        format!("-max_len={max_bytes}"),
        format!("-timeout={TIMEOUT_SECONDS}"),
        // The thread that watches the memory could take the signal of the timeout.
        "-rss_limit_mb=0".to_owned(),
        format!("-dict={folder}/words"),
        format!("-artifact_prefix={folder}/"),
        format!("{folder}/corpus"),
    ];
    let arguments = arguments.map(|text| CString::new(text).expect("it has no NUL"));
    let mut pointers: Vec<_> = arguments.iter().map(|text| text.as_ptr()).collect();
    let mut count = pointers.len() as c_int;
    pointers.push(ptr::null());
    let mut first = pointers.as_ptr();

    take_alarms();
    TARGET.set((&raw const target).cast());
    // SAFETY: the arguments and the target outlive the call.
    unsafe {
        libc::atexit(report);
        LLVMFuzzerRunDriver(&raw mut count, &raw mut first, try_input);
    }
}

fn write_samples_and_words(fuzz: &Fuzz, folder: &Path) -> std::io::Result<()> {
    let corpus = folder.join("corpus");
    fs::create_dir_all(&corpus)?;
    for (number, sample) in fuzz.samples.iter().enumerate() {
        fs::write(corpus.join(format!("sample-{number}")), sample)?;
    }
    let mut dictionary = String::new();
    for word in &fuzz.words {
        let escaped: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        dictionary += &format!("\"{escaped}\"\n");
    }
    fs::write(folder.join("words"), dictionary)
}

/// libFuzzer notices a hang only if its own thread gets SIGALRM. So the program is started with that
/// signal blocked, and only this thread unblocks it.
fn take_alarms() {
    // SAFETY: zeros are a valid set, and the pointers are valid for the calls.
    unsafe {
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, libc::SIGALRM);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const signals, ptr::null_mut());
    }
}

unsafe extern "C" fn try_input(start: *const u8, length: usize) -> c_int {
    // SAFETY: libFuzzer calls this within `search`, on its thread.
    let target = unsafe { *TARGET.get().cast::<Target<'_>>() };
    // SAFETY: libFuzzer passes an allocation of this length, also if that is 0.
    let input = unsafe { std::slice::from_raw_parts(start, length) };
    match catch_unwind(AssertUnwindSafe(|| target(input))) {
        Ok(accepted) => ACCEPTED.fetch_add(accepted.is_some().into(), Ordering::Relaxed),
        // libFuzzer then saves the input.
        Err(_) => std::process::abort(),
    };
    0
}

extern "C" fn report() {
    eprintln!("accepted: {}", ACCEPTED.load(Ordering::Relaxed));
}
