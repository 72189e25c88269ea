//! The same gets and puts on ever more entries of 256 B, in embedded engines whose memory is
//! limited.
//!
//! One child process loads the entries in key order, measures with one thread and uniformly chosen
//! keys, and exits without closing the database. A second one times the restart, up to its first
//! read. Both run in one cgroup from their start, because the kernel charges a cached page to the
//! cgroup that first uses it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use calamus_harness::process::Process;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::GrowthArgs;
use super::cgroup::{self, MemoryCgroup};
use crate::backup::memory::Peak;
use crate::cases::Case;
use crate::engine::data::{Values, ascending_key};
use crate::engine::store::{Entry, OpenOptions, Rival, Snapshot};
use crate::report::{Figures, mib};

const VALUE_BYTES: usize = 256;
/// A generous estimate of the disk space of an entry.
const ENTRY_BYTES: u64 = 350;
/// Entries per commit while loading.
const LOAD_BATCH: u64 = 2000;
/// The file, beside the database, in which the children leave their figures. Each line has a name, a
/// tab and a value.
const FIGURES_FILE: &str = "figures";
const GET_RATE: &str = "get, a second";
const OPTIONS: OpenOptions = OpenOptions {
    checkpoint_bytes: None,
    little_memory: true,
};

/// Options of the child process.
#[derive(Clone, Debug, clap::Args)]
pub struct StepArgs {
    rival: Rival,
    entries: u64,
    seconds: u64,
    dir: PathBuf,
    #[arg(long)]
    cgroup: Option<PathBuf>,
    /// Time the restart of an existing database.
    #[arg(long)]
    restart: bool,
    #[arg(long)]
    json: bool,
}

/// Measures each size on each engine. Only one database exists at a time.
pub async fn run(args: &GrowthArgs, dir: &Path) -> Result<()> {
    for rival in &args.rivals {
        rival.ensure_built()?;
    }
    let disk = rustix::fs::statvfs(dir)?;
    let needed = args.sizes.iter().max().unwrap_or(&0) * ENTRY_BYTES;
    ensure!(
        disk.f_bavail * disk.f_frsize > needed,
        "{} GiB of disk must be free; pass smaller --sizes",
        needed >> 30
    );
    let limit = || {
        MemoryCgroup::create(
            args.cgroup_parent.as_deref(),
            u64::from(args.memory_mib) << 20,
        )
    };
    let hint = "cannot limit the memory; pass a cgroup that you own with --cgroup-parent, or \
         --memory-mib 0";
    let cgroup = (args.memory_mib > 0)
        .then(limit)
        .transpose()
        .context(hint)?;
    let mut summary = Figures::default();
    for &entries in &args.sizes {
        let mut case = Case::new(format!("{entries} entries"), 1);
        for rival in &args.rivals {
            case.add(rival.name(), rival.name());
        }
        let table = case
            .measure(async |rival, _| measure(args, rival, entries, cgroup.as_ref(), dir).await)
            .await?;
        if !args.json {
            table.print();
        }
        let is_beyond_memory =
            cgroup.is_some() && entries * VALUE_BYTES as u64 > u64::from(args.memory_mib) << 20;
        let column = |wanted| args.rivals.iter().position(|rival| *rival == wanted);
        let compared = column(Rival::Calamus).zip(column(Rival::Lmdb));
        if is_beyond_memory && let Some((ours, lmdb)) = compared {
            let name = format!("gets among {entries} entries, beyond memory, against lmdb");
            summary.add(name, table.ratio(GET_RATE, ours, lmdb));
        }
    }
    summary.print_summary(args.json);
    Ok(())
}

/// Runs both children on a new database.
async fn measure(
    args: &GrowthArgs,
    rival: &str,
    entries: u64,
    cgroup: Option<&MemoryCgroup>,
    dir: &Path,
) -> Result<Figures> {
    let database = tempfile::tempdir_in(dir)?;
    let file = dir.join(FIGURES_FILE);
    for restart in [None, Some("--restart")] {
        let mut step = Command::new(std::env::current_exe()?);
        step.args(["growth-step", rival]);
        step.args([entries.to_string(), args.seconds.to_string()]);
        step.arg(database.path()).args(restart);
        step.args(args.json.then_some("--json"));
        if let Some(cgroup) = cgroup {
            step.arg("--cgroup").arg(&cgroup.path);
        }
        let status = Process::spawn_redirected(step, Path::new("/dev/null"))?
            .end(Duration::MAX)
            .await?;
        ensure!(
            status.success(),
            "{entries} entries in {} MiB: {status}; it has measured:\n{}",
            args.memory_mib,
            fs::read_to_string(&file).unwrap_or_default()
        );
    }

    let mut figures = Figures::default();
    for line in fs::read_to_string(&file)?.lines() {
        let (name, value) = line.split_once('\t').context("a figure has no value")?;
        figures.add(name, value.parse()?);
    }
    fs::remove_file(file)?;
    Ok(figures)
}

/// The entry point of the child process.
pub fn run_step(args: &StepArgs) -> Result<()> {
    args.cgroup.as_deref().map_or(Ok(()), cgroup::enter)?;
    if args.restart {
        args.time_restart()
    } else {
        args.load_and_measure()
    }
}

impl StepArgs {
    fn load_and_measure(&self) -> Result<()> {
        let values = Values::new(VALUE_BYTES);
        let mut rng = SmallRng::seed_from_u64(1);
        let memory = Peak::of(std::process::id())?;
        let store = self.rival.open(&self.dir, OPTIONS)?;
        let began = Instant::now();
        for first in (0..self.entries).step_by(LOAD_BATCH as usize) {
            let numbers = first..(first + LOAD_BATCH).min(self.entries);
            let batch: Vec<Entry<'_>> = numbers
                .map(|number| (ascending_key(number), values.any(&mut rng)))
                .collect();
            store.append(&batch)?;
        }
        store.settle()?;
        let rate = self.entries as f64 / began.elapsed().as_secs_f64();
        self.record(
            "load in key order",
            &[
                ("a_second", rate),
                ("file_mib", mib(self.rival.data_bytes(&self.dir))),
            ],
        )?;

        store.read(&mut |snapshot| {
            self.repeat("get", 1, &mut || {
                get(snapshot, rng.random_range(0..self.entries))
            })
        })?;
        for (work, puts) in [("put", 1), ("put, 1,000 a commit", 1000)] {
            self.repeat(work, puts, &mut || {
                let entry = |_| {
                    (
                        ascending_key(rng.random_range(0..self.entries)),
                        values.any(&mut rng),
                    )
                };
                store.put(&(0..puts).map(entry).collect::<Vec<_>>())
            })?;
        }
        self.record("peak memory", &[("anonymous_mib", mib(memory.growth()))])?;
        // The restart must find the database as a crash leaves it.
        std::process::exit(0)
    }

    fn time_restart(&self) -> Result<()> {
        let began = Instant::now();
        let store = self.rival.open(&self.dir, OPTIONS)?;
        store.read(&mut |snapshot| get(snapshot, self.entries - 1))?;
        self.record(
            "restart after a crash",
            &[("ms", began.elapsed().as_secs_f64() * 1e3)],
        )
    }

    /// Repeats a step of `operations` operations. After a warm-up, measures their rate and the
    /// latency of a step.
    fn repeat(
        &self,
        work: &str,
        operations: u64,
        step: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let length = Duration::from_secs(self.seconds);
        let warming = Instant::now();
        while warming.elapsed() < length / 5 {
            step()?;
        }
        let mut nanos = Histogram::<u64>::new(3)?;
        let began = Instant::now();
        let mut passed = Duration::ZERO;
        while passed < length {
            step()?;
            let before = std::mem::replace(&mut passed, began.elapsed());
            nanos.record((passed - before).as_nanos() as u64)?;
        }
        let rate = (nanos.len() * operations) as f64 / passed.as_secs_f64();
        self.record(
            work,
            &[
                ("a_second", rate),
                ("p99_us", nanos.value_at_quantile(0.99) as f64 / 1e3),
            ],
        )
    }

    /// Leaves the figures for the parent. Each has its key in the JSON line.
    fn record(&self, work: &str, figures: &[(&str, f64)]) -> Result<()> {
        let path = self.dir.with_file_name(FIGURES_FILE);
        let mut file = File::options().create(true).append(true).open(path)?;
        let mut line =
            json!({ "engine": self.rival.name(), "entries": self.entries, "work": work });
        for &(key, value) in figures {
            let unit = key.replace('_', " ").replace("mib", "MiB");
            writeln!(file, "{work}, {unit}\t{value}")?;
            line[key] = value.into();
        }
        if self.json {
            println!("{line}");
        }
        Ok(())
    }
}

fn get(snapshot: &mut dyn Snapshot, number: u64) -> Result<()> {
    let found = std::hint::black_box(snapshot.get(&ascending_key(number))?);
    ensure!(
        matches!(found, Some((VALUE_BYTES, _))),
        "entry {number} is missing or has another length"
    );
    Ok(())
}
