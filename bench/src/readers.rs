//! Times opening and dropping read transactions: separately in batches, and together for one reader
//! at a time.

use std::hint::black_box;
use std::path::PathBuf;
use std::sync::Barrier;
use std::time::Instant;

use anyhow::Result;
use calamus_engine::Database;

use crate::cases::Case;
use crate::report::{Figures, Ratios};

#[derive(Clone, Debug, clap::Args)]
pub struct ReadersArgs {
    /// Parent of the temporary data directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Read transactions that each thread opens and drops.
    #[arg(long, default_value_t = 2_000_000)]
    rounds: usize,
    /// Readers that each thread holds at once when opening and dropping are timed separately.
    #[arg(long, default_value_t = 100)]
    batch: usize,
    /// Additional readers that stay open throughout.
    #[arg(long, default_value_t = 0)]
    held: usize,
}

/// Times in nanoseconds per reader.
#[derive(Clone, Copy)]
struct Nanos {
    /// Opening and immediately dropping a reader.
    both: f64,
    /// Opening a reader of a batch, with its slot already allocated.
    open: f64,
    /// Dropping a reader of a batch, in opening order.
    drop: f64,
}

impl Nanos {
    fn slower(self, other: Self) -> Self {
        Self {
            both: self.both.max(other.both),
            open: self.open.max(other.open),
            drop: self.drop.max(other.drop),
        }
    }
}

fn nanos_each(started: Instant, count: usize) -> f64 {
    started.elapsed().as_nanos() as f64 / count as f64
}

/// Measures one thread. Timing whole batches keeps the clock overhead negligible.
fn measure(database: &Database, rounds: usize, batch: usize) -> Nanos {
    let started = Instant::now();
    for _ in 0..rounds {
        drop(black_box(database.read()));
    }
    let both = nanos_each(started, rounds);
    let mut readers = Vec::with_capacity(batch);
    let mut open = 0.0;
    let mut drop = 0.0;
    let batches = (rounds / batch).max(1);
    // The first batch allocates the slots and is not counted.
    for number in 0..=batches {
        let started = Instant::now();
        for _ in 0..batch {
            readers.push(black_box(database.read()));
        }
        let opened = nanos_each(started, batch);
        let started = Instant::now();
        readers.clear();
        if number > 0 {
            open += opened;
            drop += nanos_each(started, batch);
        }
    }
    Nanos {
        both,
        open: open / batches as f64,
        drop: drop / batches as f64,
    }
}

/// The slowest of `threads` threads that begin together.
fn measure_threads(database: &Database, threads: usize, rounds: usize, batch: usize) -> Nanos {
    let start = Barrier::new(threads);
    let run = || {
        start.wait();
        measure(database, rounds, batch)
    };
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        let each = running
            .into_iter()
            .map(|thread| thread.join().expect("a reader does not panic"));
        each.reduce(Nanos::slower).expect("at least one thread ran")
    })
}

pub fn run(args: ReadersArgs) -> Result<()> {
    let home = match args.dir {
        Some(dir) => tempfile::tempdir_in(dir)?,
        None => tempfile::tempdir()?,
    };
    let database = Database::open(home.path())?;
    database.write(|txn| txn.create_tree("t"))?;
    let held: Vec<_> = (0..args.held).map(|_| database.read()).collect();
    let batch = args.batch.max(1);
    let mut case = Case::new("read transactions", 1).ratios(Ratios::None);
    case.add("1 thread", 1);
    case.add("2 threads", 2);
    let table = case.measure_blocking(|&mut threads, _| {
        let nanos = measure_threads(&database, threads, args.rounds, batch);
        Ok(Figures::from([
            ("open at once", (held.len() + threads * batch) as f64),
            ("open ns", nanos.open),
            ("drop ns", nanos.drop),
            ("one by one ns", nanos.both),
        ]))
    })?;
    table.print();
    Ok(())
}
