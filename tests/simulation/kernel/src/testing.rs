//! Runs a test that is marked `#[simulated]`.
//!
//! A simulation needs a process to itself, so the test program starts itself again for that one test.
//! The test runs there on the first machine, whose files are real. Computing and calls on files take
//! no simulated time, so the result does not depend on the speed of the real machine.

use std::ffi::CString;
use std::os::unix::ffi::OsStringExt;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;
use std::{env, panic, process, thread};

use crate::{ALLOCATOR_SETTINGS, as_carrier, call, trace};

/// Tells the child process that it is the one to simulate.
const CHILD_VARIABLE: &str = "CALAMUS_SIMULATED";
const SEED_VARIABLE: &str = "CALAMUS_SEED";
/// The child's exit code after a success. A child that has run no test exits with 0.
const PASSED: i32 = 42;
const FAILED: i32 = 1;
/// A test that takes this much simulated time hangs.
const TIME_LIMIT: Duration = Duration::from_secs(600);
/// A test may start processes on the other machines.
const OTHER_MACHINES: usize = 9;

/// Runs `body` as the test with this path, which begins with the name of its crate.
///
/// # Panics
/// If the test fails. The message has all of its output.
pub fn run(path: &str, body: fn()) {
    let seed = env::var(SEED_VARIABLE).map_or(1, |text| text.parse().expect("a seed is a number"));
    if env::var_os(CHILD_VARIABLE).is_some() {
        // SAFETY: the call only asks for a signal when the parent ends.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) };
        // The hash maps of this thread have random keys already.
        let _ = thread::spawn(move || simulate(seed, body)).join();
        process::exit(FAILED);
    }

    let (_, name) = path.split_once("::").expect("a test is in a crate");
    // All simulations draw the same names for their temporary files.
    let files = tempfile::tempdir().expect("a temporary directory");
    let output = Command::new(env::current_exe().expect("the program has a path"))
        .args([name, "--exact", "--include-ignored", "--nocapture"])
        .env(CHILD_VARIABLE, "1")
        .env("GLIBC_TUNABLES", ALLOCATOR_SETTINGS)
        .env("TMPDIR", files.path())
        .output()
        .expect("the program starts again");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(PASSED),
        "{printed}\nthe simulated test has failed with {SEED_VARIABLE}={seed} ({})",
        output.status
    );
    print!("{printed}");
}

/// Runs the body of an asynchronous test, as `#[tokio::test]` does.
///
/// # Panics
/// If the body does.
pub fn block_on(body: impl Future<Output = ()>) {
    // The runtime is thus compiled once, and not for each test.
    fn block_on_boxed(body: Pin<Box<dyn Future<Output = ()> + '_>>) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime can start");
        runtime.block_on(body);
    }
    block_on_boxed(Box::pin(body));
}

fn simulate(seed: u64, body: fn()) {
    panic::set_hook(Box::new(|panic| trace::note(panic)));
    let files = env::temp_dir().into_os_string().into_vec();
    let files = CString::new(files).expect("it is a path");
    let mut names = vec!["test".to_owned()];
    names.extend((1..=OTHER_MACHINES).map(|number| format!("n{number}")));

    crate::run(seed, &names, move || {
        call(|kernel| {
            let process = kernel.process(kernel.current_process());
            process.is_test = true;
            process.variables.insert(c"TMPDIR".into(), files);
        });
        thread::spawn(|| {
            thread::sleep(TIME_LIMIT);
            end("does not end", FAILED);
        });
        match panic::catch_unwind(body) {
            Ok(()) => end("has passed", PASSED),
            Err(_) => end("has panicked", FAILED),
        }
    });
}

fn end(how: &str, code: i32) {
    trace::note(format_args!(
        "the test {how}; its hash is {:016x}",
        trace::hash()
    ));
    as_carrier(|| process::exit(code));
}
