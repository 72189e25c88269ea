//! Runs many seeds, each in a process of its own, and sums up their reports.
//!
//! A fresh process has fresh statics, so a seed gives the same run whatever ran before it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::trace::Report;
use crate::{Arguments, heap};

/// A run that uses this many seconds of a real processor has a thread that never waits. A limit on
/// the clock would also end a sound run on a busy machine.
const PROCESSOR_SECONDS: u64 = 300;
const PROCESSOR_SECONDS_OF_A_YEAR: u64 = 3000;
/// A run that takes this long has blocked in a call that is not simulated.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(3600);
/// How many lines of its trace a failure shows.
const LAST_LINES: usize = 40;
/// With fewer seeds for each job, memory to lend costs more time than it saves.
const LEAST_SEEDS_TO_LEND: u64 = 4;

struct Run {
    trace: String,
    report: Report,
    real_time: Duration,
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    failed_seeds: Vec<u64>,
    simulated_seconds: f64,
    real_time: Duration,
    counts: BTreeMap<String, u64>,
}

/// Runs the seeds that `arguments` name. Fails if one of them does.
pub fn search(arguments: &Arguments) -> ExitCode {
    let end = arguments.seed.saturating_add(arguments.count);
    let next = AtomicU64::new(arguments.seed);
    let totals = Mutex::new(Totals::default());
    let seeds_per_job = arguments.count / arguments.jobs.get() as u64;
    let work = || {
        let memory = if seeds_per_job >= LEAST_SEEDS_TO_LEND {
            heap::memory_to_lend()
        } else {
            None
        };
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let has_failed = !totals.lock().failed_seeds.is_empty();
            if seed >= end || (has_failed && !arguments.keep_going) {
                return;
            }
            let run = try_seed(arguments, seed, memory.as_ref());
            let mut totals = totals.lock();
            print_run(arguments, seed, &run);
            totals.add(seed, run);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs.get() {
            scope.spawn(work);
        }
    });

    let mut totals = totals.into_inner();
    totals.print();
    if totals.failed_seeds.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn try_seed(arguments: &Arguments, seed: u64, memory: Option<&File>) -> Run {
    let run_once = || {
        let run = run_child(arguments, seed, memory);
        run.unwrap_or_else(|error| panic!("cannot run this program again: {error}"))
    };
    let mut run = run_once();
    if arguments.twice && run.report.violation.is_none() {
        let second = run_once();
        if second.report.hash != run.report.hash {
            let mut pairs = run.trace.lines().zip(second.trace.lines());
            let first_difference = pairs.find(|(one, other)| one != other);
            let violation = format!("two runs differ, first in {first_difference:#?}");
            run.report.violation = Some(violation);
        }
    }
    run
}

fn run_child(arguments: &Arguments, seed: u64, memory: Option<&File>) -> io::Result<Run> {
    let began = Instant::now();
    let mut command = Command::new(std::env::current_exe()?);
    match memory {
        Some(memory) => command.arg("--lent-heap").stdin(memory.try_clone()?),
        None => command.stdin(Stdio::null()),
    };
    let real_folder = tempfile::tempdir()?;
    let mut child = command
        .current_dir(real_folder.path())
        .arg("--in-this-process")
        .args(arguments.flags_for(seed))
        .env_clear()
        .env("GLIBC_TUNABLES", calamus_kernel::ALLOCATOR_SETTINGS)
        .stdout(Stdio::piped())
        .spawn()?;
    let seconds = if arguments.year {
        PROCESSOR_SECONDS_OF_A_YEAR
    } else {
        PROCESSOR_SECONDS
    };
    let limit = Rlimit {
        current: Some(seconds),
        maximum: Some(seconds + 1),
    };
    prlimit(Some(Pid::from_child(&child)), Resource::Cpu, limit)?;
    let mut pipe = child.stdout.take().expect("it is piped");
    let (done, is_done) = mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut output = Vec::new();
        let read = pipe.read_to_end(&mut output);
        let _ = done.send(());
        read.map(|_| String::from_utf8_lossy(&output).into_owned())
    });
    let has_hung = is_done.recv_timeout(REAL_TIME_LIMIT).is_err();
    if has_hung {
        child.kill()?;
    }
    let status = child.wait()?;
    let mut trace = reader.join().expect("reading does not panic")?;

    let last_line_at = trace.trim_end().rfind('\n').map_or(0, |at| at + 1);
    let report = match serde_json::from_str(&trace[last_line_at..]) {
        Ok(report) => {
            trace.truncate(last_line_at);
            report
        }
        Err(_) => Report {
            violation: Some(if has_hung {
                format!("the run has not ended after {REAL_TIME_LIMIT:?} of real time")
            } else if status.signal() == Some(libc::SIGXCPU) {
                format!("the run has not ended after {seconds} s of processor time")
            } else {
                format!("the run has ended without a report, with {status}")
            }),
            ..Report::default()
        },
    };
    Ok(Run {
        trace,
        report,
        real_time: began.elapsed(),
    })
}

fn print_run(arguments: &Arguments, seed: u64, run: &Run) {
    if arguments.trace {
        print!("{}", run.trace);
    }
    let Some(violation) = &run.report.violation else {
        return;
    };
    if !arguments.trace && !arguments.keep_going {
        let lines: Vec<&str> = run.trace.lines().collect();
        let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
        println!("{}\n", last.join("\n"));
    }
    println!("seed {seed} FAILED: {violation}");
    println!(
        "to repeat it, with its whole trace: {}",
        arguments.command_for(seed)
    );
}

impl Totals {
    fn add(&mut self, seed: u64, run: Run) {
        self.seeds += 1;
        if run.report.violation.is_some() {
            self.failed_seeds.push(seed);
        }
        self.simulated_seconds += run.report.simulated_seconds;
        self.real_time += run.real_time;
        for (event, times) in run.report.counts {
            *self.counts.entry(event).or_default() += times;
        }
    }

    fn print(&mut self) {
        for (event, times) in &self.counts {
            println!("{times:10}  {event}");
        }
        let speed = self.simulated_seconds / self.real_time.as_secs_f64();
        println!(
            "{:.0} simulated seconds, {speed:.1} for each second of one job",
            self.simulated_seconds
        );
        self.failed_seeds.sort_unstable();
        if let Some(first) = self.failed_seeds.first() {
            println!("the first seed that failed is {first}");
        }
        let failed = self.failed_seeds.len() as u64;
        println!("seeds: {} passed, {failed} failed", self.seeds - failed);
    }
}
