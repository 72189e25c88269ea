//! Lets a command clean up when SIGINT, SIGTERM or SIGHUP ends it.
//!
//! After a signal, [`is_requested`] is true. A command that asks it stops in order, and reports
//! that as a failure. If the process is still there after the command's grace, or a second signal
//! arrives, the command's last resort runs. The process then exits with 128 plus the signal's
//! number, which is what a shell reports for a signal.
//!
//! A signal that the process was started to ignore, as by `nohup`, stays ignored.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::select_all;
use parking_lot::Mutex;
use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The grace of a command that asks [`is_requested`]. It only runs out if a disk or a bucket is
/// slow.
pub const GRACE: Duration = Duration::from_secs(3);

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);
static PLAN: Mutex<Option<Plan>> = Mutex::new(None);

struct Plan {
    grace: Duration,
    last_resort: Box<dyn FnOnce() + Send>,
}

/// While this lives, a signal does not end the process at once. A process has one at a time.
#[must_use]
pub struct Guard(());

impl Drop for Guard {
    fn drop(&mut self) {
        *PLAN.lock() = None;
    }
}

/// Gives the command `grace` to stop after a signal, and then runs `last_resort` on another thread.
pub fn guard(grace: Duration, last_resort: impl FnOnce() + Send + 'static) -> Guard {
    static LISTENER: Once = Once::new();
    *PLAN.lock() = Some(Plan {
        grace,
        last_resort: Box::new(last_resort),
    });
    LISTENER.call_once(start_listener);
    Guard(())
}

/// Whether a signal has asked the command to stop.
pub fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}

/// Returns once the handlers are installed. If that fails, signals keep their usual effect.
fn start_listener() {
    let (installed, wait) = std::sync::mpsc::channel::<()>();
    let listener = move || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        else {
            return;
        };
        runtime.block_on(async {
            let signals = install();
            drop(installed);
            if !signals.is_empty() {
                listen(signals).await;
            }
        });
    };
    let _ = std::thread::Builder::new()
        .name("interrupt".into())
        .spawn(listener);
    let _ = wait.recv();
}

fn install() -> Vec<(i32, Signal)> {
    let ignored = ignored_signals().unwrap_or(0);
    let numbers = [Number::INT, Number::TERM, Number::HUP].map(Number::as_raw);
    let heeded = numbers
        .into_iter()
        .filter(|number| ignored & (1 << (number - 1)) == 0);
    heeded
        .filter_map(|number| Some((number, signal(SignalKind::from_raw(number)).ok()?)))
        .collect()
}

/// The signals that this process ignores. The lowest bit is signal 1.
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

async fn listen(mut signals: Vec<(i32, Signal)>) {
    let number = next(&mut signals).await;
    IS_REQUESTED.store(true, Ordering::Relaxed);
    let grace = PLAN
        .lock()
        .as_ref()
        .map_or(Duration::ZERO, |plan| plan.grace);
    let _ = tokio::time::timeout(grace, next(&mut signals)).await;
    // The lock keeps the command from ending the process in the middle of the last resort.
    let mut plan = PLAN.lock();
    if let Some(plan) = plan.take() {
        (plan.last_resort)();
    }
    std::process::exit(128 + number);
}

async fn next(signals: &mut [(i32, Signal)]) -> i32 {
    let arrivals = signals
        .iter_mut()
        .map(|(_, signal)| Box::pin(signal.recv()));
    let (_, index, _) = select_all(arrivals).await;
    signals[index].0
}
