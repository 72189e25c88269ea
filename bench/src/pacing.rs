//! Measures how checkpoints affect commit latency. One thread commits single puts without
//! checkpoints, with paced checkpoints, and with checkpoints at full speed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use calamus_disk::RealDisk;
use calamus_engine::{Database, EngineOptions};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::cases::Case;
use crate::report::{Figures, Ratios};

const TREE: &str = "t";

#[derive(Clone, Debug, clap::Args)]
pub struct PacingArgs {
    /// Parent of the temporary data directory. Defaults to the build's target directory.
    #[arg(long)]
    dir: Option<std::path::PathBuf>,
    /// Entries of 256 B to preload.
    #[arg(long, default_value_t = 200_000)]
    entries: u64,
    /// Seconds per checkpoint mode.
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Journal bytes between checkpoints.
    #[arg(long, default_value_t = 8 << 20)]
    interval_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PacingMode {
    None,
    Paced,
    FullSpeed,
}

pub fn run(args: &PacingArgs) -> Result<()> {
    ensure!(
        args.entries > 0 && args.seconds > 0.0,
        "entries and seconds must be greater than 0"
    );
    let mut case = Case::new("commits", 1).ratios(Ratios::None);
    for (name, checkpoints) in [
        ("no checkpoint", PacingMode::None),
        ("paced", PacingMode::Paced),
        ("at full speed", PacingMode::FullSpeed),
    ] {
        case.add(name, (name, checkpoints));
    }
    let table =
        case.measure_blocking(|&mut (name, checkpoints), _| part(args, name, checkpoints))?;
    table.print();
    Ok(())
}

fn part(args: &PacingArgs, name: &str, checkpoints: PacingMode) -> Result<Figures> {
    let within = args
        .dir
        .clone()
        .unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/../target").into());
    let dir = tempfile::Builder::new()
        .prefix("calamus-bench-")
        .tempdir_in(within)?;
    let interval = if checkpoints == PacingMode::Paced {
        args.interval_bytes
    } else {
        u64::MAX
    };
    let mut options = EngineOptions::default();
    options.checkpoint_journal_bytes = interval;
    // Memory must not start a checkpoint of its own.
    options.version_bytes_limit = 1 << 30;
    eprintln!(
        "{name}: checkpoint_journal_bytes = {interval}, version_bytes_limit = {}",
        options.version_bytes_limit
    );
    let database = Database::open_with(Arc::new(RealDisk::new()), dir.path(), options)?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut value = [0; 256];
    random.fill_bytes(&mut value);
    let keys: Vec<[u8; 16]> = (0..args.entries).map(|_| random.random()).collect();
    database.write(|txn| txn.create_tree(TREE))?;
    for part in keys.chunks(1000) {
        database.write(|txn| {
            part.iter()
                .try_for_each(|key| txn.put(TREE, key, &value).map(drop))
        })?;
    }
    database.engine().checkpoint()?;
    let before = database.engine().status().checkpoints;

    let stop = AtomicBool::new(false);
    let mut during = Histogram::<u64>::new(3)?;
    let mut between = Histogram::<u64>::new(3)?;
    std::thread::scope(|scope| -> Result<()> {
        let checkpointer = scope.spawn(|| -> Result<()> {
            let written = || database.engine().status().journal_bytes_written;
            let mut last = written();
            while checkpoints == PacingMode::FullSpeed && !stop.load(Ordering::Relaxed) {
                if written() - last >= args.interval_bytes {
                    last = written();
                    database.engine().checkpoint()?;
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            Ok(())
        });
        let began = Instant::now();
        let mut put = || -> Result<()> {
            while began.elapsed().as_secs_f64() < args.seconds {
                let key = &keys[random.random_range(0..keys.len())];
                random.fill_bytes(&mut value[..16]);
                let running = database.engine().is_checkpointing();
                let commit = Instant::now();
                database.write(|txn| txn.put(TREE, key, &value).map(drop))?;
                let micros = u64::try_from(commit.elapsed().as_micros())?;
                if running || database.engine().is_checkpointing() {
                    &mut during
                } else {
                    &mut between
                }
                .record(micros)?;
            }
            Ok(())
        };
        let done = put();
        stop.store(true, Ordering::Relaxed);
        checkpointer
            .join()
            .expect("the checkpoint thread does not panic")?;
        done
    })?;
    let finished = database.engine().status().checkpoints - before;
    let mut figures = Figures::from([("checkpoints", finished as f64)]);
    for (when, times) in [("", &between), (", beside a checkpoint", &during)] {
        if !times.is_empty() {
            figures.add(format!("number{when}"), times.len() as f64);
            for (name, share) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
                figures.add(
                    format!("{name} us{when}"),
                    times.value_at_quantile(share) as f64,
                );
            }
            figures.add(format!("max ms{when}"), times.max() as f64 / 1e3);
        }
    }
    Ok(figures)
}
