//! A window is one timed run of one row on one engine. It runs in its own process, which isolates
//! the kernel's counters and each engine's background threads.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::data::{Values, ascending_key, key};
use super::device::DeviceCounter;
use super::rows::{Checkpoints, DATASETS, Dataset, ROWS, Row, Work};
use super::store::{Entry, OpenOptions, Rival, Store};

/// Entries per commit while loading.
const LOAD_BATCH: usize = 2000;
/// The limit on value bytes per commit while loading.
const LOAD_BATCH_BYTES: usize = 4 << 20;
const CHECKPOINTS_WANTED: u64 = 3;
/// The time limit for a window that waits for checkpoints.
const LONGEST: Duration = Duration::from_secs(90);

/// The results of a window. The `--json` output includes the `Debug` form.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    pub operations_a_second: f64,
    /// Commit latency in microseconds, or 0 for read-only rows.
    pub p50: f64,
    pub p99: f64,
    pub written_per_user_byte: f64,
    pub checkpoints: Option<u64>,
}

impl Measured {
    fn to_json(&self) -> Value {
        json!({ "operations_a_second": self.operations_a_second, "p50_us": self.p50, "p99_us": self.p99,
            "written_per_user_byte": self.written_per_user_byte, "checkpoints": self.checkpoints })
    }

    pub fn from_json(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        let number = |name: &str| value.get(name)?.as_f64();
        Some(Self {
            operations_a_second: number("operations_a_second")?,
            p50: number("p50_us")?,
            p99: number("p99_us")?,
            written_per_user_byte: number("written_per_user_byte")?,
            checkpoints: value.get("checkpoints")?.as_u64(),
        })
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct WindowArgs {
    #[arg(long)]
    pub rival: Rival,
    /// The database's folder.
    #[arg(long)]
    pub dir: PathBuf,
    /// Fill this data set instead of measuring.
    #[arg(long)]
    pub fill: Option<String>,
    /// The row, by its name.
    #[arg(long, default_value = "")]
    pub row: String,
    #[arg(long)]
    pub entries: u64,
    #[arg(long)]
    pub seconds: f64,
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// The entry point of the child process. Prints one line of JSON.
pub fn run(args: &WindowArgs) -> Result<()> {
    if let Some(name) = &args.fill {
        let dataset = DATASETS
            .into_iter()
            .find(|dataset| dataset.name == name)
            .context("no such data set")?;
        return fill(args, dataset);
    }
    let row = ROWS
        .into_iter()
        .find(|row| row.name == args.row)
        .context("no such row")?;
    let checkpoint_bytes = row.checkpoints.interval_bytes();
    let store = args.rival.open(
        &args.dir,
        OpenOptions {
            checkpoint_bytes,
            little_memory: false,
        },
    )?;
    let window = Window {
        args,
        row,
        store: &*store,
        entries: (args.entries / row.dataset.share).max(1),
    };
    let measured = match row.work {
        Work::Put { threads, batch } => window.put(threads, batch)?,
        Work::BulkLoad => window.bulk_load()?,
        Work::Get { threads } => window.get(threads)?,
        Work::Scan => window.scan()?,
    };
    println!("{}", measured.to_json());
    Ok(())
}

/// Loads a data set in random key order. For aged LMDB, then overwrites random entries.
fn fill(args: &WindowArgs, dataset: Dataset) -> Result<()> {
    let store = args.rival.open(
        &args.dir,
        OpenOptions {
            checkpoint_bytes: None,
            little_memory: false,
        },
    )?;
    let entries = (args.entries / dataset.share).max(1);
    let values = Values::new(dataset.value_bytes);
    let mut rng = SmallRng::seed_from_u64(args.seed);
    let batch = LOAD_BATCH.min(LOAD_BATCH_BYTES / dataset.value_bytes) as u64;
    for first in (0..entries).step_by(batch as usize) {
        let numbers = first..(first + batch).min(entries);
        let some: Vec<Entry<'_>> = numbers
            .map(|number| (key(number), values.any(&mut rng)))
            .collect();
        store.put(&some)?;
    }
    if args.rival == Rival::LmdbAged {
        for _ in (0..entries).step_by(batch as usize) {
            let some: Vec<Entry<'_>> = (0..batch)
                .map(|_| (key(rng.random_range(0..entries)), values.any(&mut rng)))
                .collect();
            store.put(&some)?;
        }
    }
    store.settle()?;
    drop(store);
    #[cfg(feature = "rivals")]
    if args.rival == Rival::Lmdb {
        super::lmdb::compact(&args.dir)?;
    }
    println!("{{}}");
    Ok(())
}

struct Window<'a> {
    args: &'a WindowArgs,
    row: Row,
    store: &'a dyn Store,
    entries: u64,
}

/// One thread's counters.
struct Counted {
    /// Commit latency in nanoseconds.
    latency: Histogram<u64>,
    /// Operations within the window.
    operations: u64,
    /// Operations including the warm-up.
    all: u64,
}

impl Counted {
    fn new() -> Result<Self> {
        Ok(Self {
            latency: Histogram::new(3)?,
            operations: 0,
            all: 0,
        })
    }

    fn add(&mut self, other: &Self) -> Result<()> {
        self.latency.add(&other.latency)?;
        self.operations += other.operations;
        self.all += other.all;
        Ok(())
    }

    fn micros(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }
}

impl Window<'_> {
    fn rng(&self, thread: u64) -> SmallRng {
        SmallRng::seed_from_u64(self.args.seed << 32 | thread)
    }

    fn length(&self) -> Duration {
        Duration::from_secs_f64(self.args.seconds)
    }

    /// Commits from several threads, after a warm-up of one fifth of the window. The byte count
    /// includes the warm-up and the engine's deferred work.
    fn put(&self, threads: usize, batch: usize) -> Result<Measured> {
        self.store.settle()?;
        let values = Values::new(self.row.dataset.value_bytes);
        let written = DeviceCounter::for_dir(&self.args.dir)?;
        let written_before = written.bytes()?;
        let begin = Instant::now() + self.length() / 5;
        let ended = AtomicBool::new(false);
        let mut all = Counted::new()?;
        let mut seconds = 0.0;
        let mut checkpoints = None;
        std::thread::scope(|scope| -> Result<()> {
            let writers: Vec<_> = (0..threads as u64)
                .map(|thread| {
                    let values = &values;
                    let ended = &ended;
                    scope.spawn(move || {
                        self.put_until(ended, begin, batch, values, self.rng(thread))
                    })
                })
                .collect();
            std::thread::sleep(begin.saturating_duration_since(Instant::now()));
            let checkpoints_before = self.store.checkpoints();
            let taken = || {
                self.store
                    .checkpoints()
                    .zip(checkpoints_before)
                    .map(|(now, before)| now - before)
            };
            let wanted = matches!(
                self.row.checkpoints,
                Checkpoints::With | Checkpoints::Frequent
            );
            while !writers
                .iter()
                .any(std::thread::ScopedJoinHandle::is_finished)
            {
                let passed = begin.elapsed();
                let enough = !wanted || taken().is_none_or(|taken| taken >= CHECKPOINTS_WANTED);
                if passed >= self.length() && (enough || passed >= LONGEST) {
                    break;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            ended.store(true, Ordering::Release);
            seconds = begin.elapsed().as_secs_f64();
            checkpoints = taken();
            for writer in writers {
                all.add(&writer.join().expect("a writer does not panic")?)?;
            }
            Ok(())
        })?;
        self.store.settle()?;
        Ok(self.writes(
            &all,
            seconds,
            written.bytes()? - written_before,
            checkpoints,
        ))
    }

    fn writes(
        &self,
        counted: &Counted,
        seconds: f64,
        bytes: u64,
        checkpoints: Option<u64>,
    ) -> Measured {
        const KEY_BYTES: usize = 16;
        let user = counted.all as f64 * (self.row.dataset.value_bytes + KEY_BYTES) as f64;
        Measured {
            operations_a_second: counted.operations as f64 / seconds,
            p50: counted.micros(0.5),
            p99: counted.micros(0.99),
            written_per_user_byte: bytes as f64 / user,
            checkpoints,
        }
    }

    fn put_until(
        &self,
        ended: &AtomicBool,
        begin: Instant,
        batch: usize,
        values: &Values,
        mut rng: SmallRng,
    ) -> Result<Counted> {
        let mut counted = Counted::new()?;
        let mut some: Vec<Entry<'_>> = Vec::with_capacity(batch);
        while !ended.load(Ordering::Acquire) {
            some.clear();
            some.extend(
                (0..batch).map(|_| (key(rng.random_range(0..self.entries)), values.any(&mut rng))),
            );
            let sent = Instant::now();
            self.store.put(&some)?;
            let answered = Instant::now();
            counted.all += batch as u64;
            if answered >= begin {
                counted.operations += batch as u64;
                counted
                    .latency
                    .record((answered - sent).as_nanos() as u64)?;
            }
        }
        Ok(counted)
    }

    fn bulk_load(&self) -> Result<Measured> {
        let values = Values::new(self.row.dataset.value_bytes);
        let mut rng = self.rng(0);
        let written = DeviceCounter::for_dir(&self.args.dir)?;
        let written_before = written.bytes()?;
        let mut counted = Counted::new()?;
        let begun = Instant::now();
        for first in (0..self.entries).step_by(LOAD_BATCH) {
            let numbers = first..(first + LOAD_BATCH as u64).min(self.entries);
            let some: Vec<Entry<'_>> = numbers
                .map(|number| (ascending_key(number), values.any(&mut rng)))
                .collect();
            let sent = Instant::now();
            self.store.append(&some)?;
            counted.latency.record(sent.elapsed().as_nanos() as u64)?;
            counted.operations += some.len() as u64;
        }
        let seconds = begun.elapsed().as_secs_f64();
        let checkpoints = self.store.checkpoints();
        self.store.settle()?;
        counted.all = counted.operations;
        Ok(self.writes(
            &counted,
            seconds,
            written.bytes()? - written_before,
            checkpoints,
        ))
    }

    /// Measures random reads after a full scan has warmed the cache.
    fn get(&self, threads: usize) -> Result<Measured> {
        self.warm()?;
        let begin = Instant::now() + self.length() / 5;
        let end = begin + self.length();
        let mut operations = 0;
        std::thread::scope(|scope| -> Result<()> {
            let readers: Vec<_> = (0..threads as u64)
                .map(|thread| scope.spawn(move || self.get_until(begin, end, thread)))
                .collect();
            for reader in readers {
                operations += reader.join().expect("a reader does not panic")?;
            }
            Ok(())
        })?;
        Ok(self.reads(operations as f64 / self.args.seconds))
    }

    fn get_until(&self, begin: Instant, end: Instant, thread: u64) -> Result<u64> {
        /// Gets between two clock reads.
        const AT_ONCE: u64 = 256;
        let mut rng = self.rng(thread);
        let mut operations = 0;
        let mut sum = 0;
        self.store.read(&mut |snapshot| {
            loop {
                for _ in 0..AT_ONCE {
                    let number = rng.random_range(0..self.entries);
                    let (length, ends) = snapshot
                        .get(&key(number))?
                        .context("a key that was loaded is missing")?;
                    ensure!(
                        length == self.row.dataset.value_bytes,
                        "a value of {length} bytes was read"
                    );
                    sum += ends;
                }
                let now = Instant::now();
                if now >= end {
                    break;
                }
                operations += if now >= begin { AT_ONCE } else { 0 };
            }
            Ok(())
        })?;
        std::hint::black_box(sum);
        Ok(operations)
    }

    fn warm(&self) -> Result<()> {
        self.store.read(&mut |snapshot| {
            let (count, sum) = snapshot.scan()?;
            std::hint::black_box(sum);
            ensure!(
                count == self.entries,
                "found {count} entries, expected {}",
                self.entries
            );
            Ok(())
        })
    }

    fn scan(&self) -> Result<Measured> {
        self.warm()?;
        let begun = Instant::now();
        let mut scans = 0;
        while begun.elapsed() < self.length() {
            self.warm()?;
            scans += 1;
        }
        Ok(self.reads((scans * self.entries) as f64 / begun.elapsed().as_secs_f64()))
    }

    fn reads(&self, operations_a_second: f64) -> Measured {
        Measured {
            operations_a_second,
            checkpoints: self.store.checkpoints(),
            ..Measured::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_round_trip_through_json() {
        let measured = Measured {
            operations_a_second: 2.5,
            p50: 1.0,
            p99: 3.0,
            ..Measured::default()
        };
        let back = Measured::from_json(&measured.to_json().to_string()).unwrap();
        assert_eq!(
            (back.operations_a_second, back.p99, back.checkpoints),
            (2.5, 3.0, None)
        );
        assert!(Measured::from_json("{}").is_none());
    }

    #[test]
    fn every_engine_reads_back_its_writes() {
        use clap::ValueEnum;
        let all = Rival::value_variants().iter();
        for rival in all.filter(|rival| rival.ensure_built().is_ok()) {
            let dir = tempfile::tempdir().unwrap();
            let args = |fill: Option<&str>, row: &str| WindowArgs {
                rival: *rival,
                dir: dir.path().join("db"),
                fill: fill.map(str::to_owned),
                row: row.to_owned(),
                entries: 2000,
                seconds: 0.05,
                seed: 1,
            };
            run(&args(Some("256B"), "")).unwrap();
            // The read rows check the entry count and fail on a missing key.
            for row in ROWS
                .iter()
                .filter(|row| row.dataset.name == "256B" && !row.work.writes())
            {
                run(&args(None, row.name)).unwrap();
            }
            run(&args(None, "put 256 B, 1 thread, no checkpoint")).unwrap();
            run(&args(None, "scan 256 B")).unwrap();
        }
    }
}
