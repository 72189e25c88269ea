//! Runs a test under many schedules, and reports the first failure.
//!
//! A seed determines a workload and its schedules. Any panic ends the process at once: the engine
//! would catch that of a background task, and would wait for other threads while it unwinds.

use std::cell::Cell;
use std::io::Write;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, FailurePersistence, Runner};

use crate::clock;

/// The schedules of a seed in which each step goes to a random thread.
const RANDOM_SCHEDULES: usize = 3;
/// Those in which a thread runs until it waits, or until one of a few random steps. The first of them
/// only counts the steps.
const PCT_SCHEDULES: usize = 7;
/// A seed takes one of these as the number of those steps, plus one. A workload has thousands of
/// steps, and meets each race several times, so larger depths than usual pay.
const PCT_DEPTHS: [usize; 4] = [3, 20, 60, 120];

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
    /// The schedules that the test on this real thread has begun.
    static SCHEDULES: Cell<usize> = const { Cell::new(0) };
}

/// For each seed, calls `prepare` once, and then `run` under each schedule.
pub fn explore<W: Send + Sync + 'static>(
    default_seeds: u64,
    prepare: fn(&mut StdRng) -> W,
    run: fn(&W),
) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| std::panic::set_hook(Box::new(report_and_exit)));

    let first = variable("CALAMUS_SEED").unwrap_or(1);
    let count = variable("CALAMUS_CASES").unwrap_or(default_seeds);
    for seed in first..first + count {
        // A process that a signal ends has no other way to name its seed.
        println!("seed {seed}");
        SEED.set(Some(seed));
        explore_seed(seed, prepare, run);
    }
}

fn explore_seed<W: Send + Sync + 'static>(seed: u64, prepare: fn(&mut StdRng) -> W, run: fn(&W)) {
    let workload = Arc::new(OnceLock::new());
    let prepared = workload.clone();
    run_under(RandomScheduler::new_from_seed(seed, 1), move || {
        prepared.get_or_init(|| prepare(&mut StdRng::seed_from_u64(seed)));
    });

    let schedule = move || {
        SCHEDULES.set(SCHEDULES.get() + 1);
        run(workload.get().expect("it is prepared"));
    };
    let random = RandomScheduler::new_from_seed(seed, RANDOM_SCHEDULES);
    run_under(random, schedule.clone());
    let depth = PCT_DEPTHS[seed as usize % PCT_DEPTHS.len()];
    let pct = PctScheduler::new_from_seed(seed, depth, PCT_SCHEDULES);
    run_under(pct, schedule);
}

fn run_under(scheduler: impl Scheduler + 'static, test: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    // Shuttle's atomics are large, and the engine builds tables of them on the stack.
    config.stack_size = 16 << 20;
    config.failure_persistence = FailurePersistence::None;
    // It would warn that it treats all orderings as `SeqCst`.
    config.silence_warnings = true;
    Runner::new(scheduler, config).run(move || {
        clock::reset();
        test();
    });
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} must be a number, and is {text:?}")))
}

fn report_and_exit(panic: &std::panic::PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let backtrace = std::backtrace::Backtrace::capture();
    let mut report = format!("\n{test} {panic}\n{backtrace}\n");
    if let Some(seed) = SEED.get() {
        let schedules = SCHEDULES.get();
        report += &format!("It failed in schedule {schedules} of the search. To repeat it:\n");
        report += &format!("CALAMUS_SEED={seed} CALAMUS_CASES=1 engine/tests/threads/run {test}\n");
    }
    // The test harness would capture `eprintln`, and never show it.
    let _ = std::io::stderr().write_all(report.as_bytes());
    std::process::exit(1);
}

/// Lets the scheduler choose the next thread.
pub fn switch() {
    shuttle::thread::sleep(Duration::ZERO);
}

/// Ends the thread's turn half of the time. Between operations, this keeps PCT from running one
/// thread to its end before the next one begins.
pub fn maybe_yield() {
    use shuttle::rand::Rng;
    if shuttle::rand::thread_rng().gen_bool(0.5) {
        shuttle::thread::yield_now();
    }
}

/// One of `choices`.
pub fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}
