//! Compares the embedded engine with LMDB, redb, fjall and optionally RocksDB. The engines take
//! turns running the same workloads on one file system.
//!
//! ```text
//! rows     the workloads
//! window   one timed run of one row on one engine, in a child process
//! store    the interface that every engine implements
//! data     keys and values
//! device   counts the bytes written to disk
//! calamus, lmdb, redb, fjall, rocksdb
//! ```

mod calamus;
pub mod data;
pub mod device;
#[cfg(feature = "rivals")]
mod fjall;
#[cfg(feature = "rivals")]
mod lmdb;
#[cfg(feature = "rivals")]
mod redb;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod rows;
pub mod store;
mod window;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::json;

use crate::cases::Case;
use crate::report::{Combine, Figures, Table};
use rows::{Dataset, ROWS, Row, Work};
use store::Rival;
use window::Measured;
pub use window::{WindowArgs, run as run_window};

#[derive(Clone, Debug, clap::Args)]
pub struct EngineArgs {
    /// Parent of the temporary data directory. Defaults to the build's target directory, because
    /// /tmp may be in memory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Run only rows whose name contains one of these texts.
    #[arg(long, value_delimiter = ';')]
    only: Vec<String>,
    /// Engines to measure. Defaults to all.
    #[arg(long, value_delimiter = ',')]
    rivals: Vec<Rival>,
    /// Also measure the engine of this other `calamus-bench`.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Number of rounds per row. Medians are reported.
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// Seconds per run.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Entries of 256 B to preload. The 4 KiB data set has 1/10 as many, and the 256 KiB data set
    /// 1/500.
    #[arg(long, default_value_t = 500_000)]
    entries: u64,
    /// Print one JSON line per run instead of tables.
    #[arg(long)]
    json: bool,
}

struct Bench {
    args: EngineArgs,
    rivals: Vec<Rival>,
    dir: tempfile::TempDir,
    program: PathBuf,
}

pub fn run(args: EngineArgs) -> Result<()> {
    ensure!(
        args.rounds > 0 && args.seconds > 0.0 && args.entries > 0,
        "rounds, seconds and entries must be greater than 0"
    );
    let within = args
        .dir
        .clone()
        .unwrap_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target"));
    reject_tmpfs(&within)?;
    let mut rivals = if args.rivals.is_empty() {
        Rival::value_variants().to_vec()
    } else {
        args.rivals.clone()
    };
    for rival in &rivals {
        rival.ensure_built()?;
    }
    rivals.extend(args.baseline.is_some().then_some(Rival::Baseline));
    let dir = tempfile::Builder::new()
        .prefix("calamus-bench-")
        .tempdir_in(&within)?;
    let bench = Bench {
        args,
        rivals,
        dir,
        program: std::env::current_exe()?,
    };
    let rows: Vec<Row> = ROWS.into_iter().filter(|row| bench.wants(row)).collect();
    ensure!(
        !rows.is_empty(),
        "no row matches; the rows are: {}",
        ROWS.map(|row| row.name).join("; ")
    );
    bench.load(&rows)?;
    let mut summary = Figures::default();
    for row in rows {
        let table = bench.measure(&row)?;
        summarise(&row, &table, &mut summary);
        bench.print(table);
    }
    summary.print_summary(bench.args.json);
    Ok(())
}

/// Adds the rate against the row's strongest rival, if both engines have run.
fn summarise(row: &Row, table: &Table, summary: &mut Figures) {
    let Some(rival) = row.strongest_rival() else {
        return;
    };
    let column_of = |engine: Rival| {
        let mut columns = table.columns.iter();
        columns.position(|column| column.name == engine.name())
    };
    if let (Some(ours), Some(theirs)) = (column_of(Rival::Calamus), column_of(rival)) {
        let name = format!("{}: operations a second against {}", row.name, rival.name());
        summary.add(name, table.ratio("op/s", ours, theirs));
    }
}

/// Rejects tmpfs, where a sync costs nothing.
fn reject_tmpfs(dir: &Path) -> Result<()> {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    let kind = rustix::fs::statfs(dir)
        .with_context(|| format!("cannot stat {}", dir.display()))?
        .f_type;
    ensure!(
        kind as u64 != TMPFS_MAGIC,
        "{} is in memory, where a sync costs nothing; pass a directory on a disk with --dir",
        dir.display()
    );
    Ok(())
}

impl Bench {
    fn wants(&self, row: &Row) -> bool {
        self.args.only.is_empty()
            || self
                .args
                .only
                .iter()
                .any(|part| row.name.contains(part.as_str()))
    }

    fn folder(&self, dataset: Dataset, rival: Rival) -> PathBuf {
        self.dir.path().join(dataset.name).join(rival.name())
    }

    /// Runs a window or a fill in a child process and returns its output.
    fn child(&self, rival: Rival, dir: &Path, seed: u64, more: [&str; 2]) -> Result<String> {
        let (program, engine) = match &self.args.baseline {
            Some(baseline) if rival == Rival::Baseline => (baseline, Rival::Calamus),
            _ => (&self.program, rival),
        };
        let output = Command::new(program)
            .args([
                "engine-window",
                "--rival",
                engine
                    .to_possible_value()
                    .context("unnamed engine")?
                    .get_name(),
            ])
            .arg("--dir")
            .arg(dir)
            .args([
                "--entries",
                &self.args.entries.to_string(),
                "--seconds",
                &self.args.seconds.to_string(),
            ])
            .args(["--seed", &seed.to_string()])
            .args(more)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .output()?;
        ensure!(
            output.status.success(),
            "{} ended with {}",
            rival.name(),
            output.status
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Loads the required data sets into every engine and prints the file sizes.
    fn load(&self, rows: &[Row]) -> Result<()> {
        for dataset in rows::DATASETS {
            if !rows
                .iter()
                .any(|row| row.dataset == dataset && row.work != Work::BulkLoad)
            {
                continue;
            }
            let title = format!("the data set {}", dataset.name);
            let table = self.case(&title, 1).measure_blocking(|&mut rival, _| {
                let dir = self.folder(dataset, rival);
                self.child(rival, &dir, 1, ["--fill", dataset.name])?;
                Ok([(
                    "MB of data on the disk",
                    rival.data_bytes(&dir) as f64 / 1e6,
                )]
                .into())
            })?;
            self.print(table);
        }
        Ok(())
    }

    /// Runs all rounds, in which the engines take turns.
    fn measure(&self, row: &Row) -> Result<Table> {
        if let Some(bytes) = row.checkpoints.interval_bytes() {
            eprintln!(
                "{}: Calamus runs with checkpoint_journal_bytes = {bytes}",
                row.name
            );
        }
        let case = self.case(row.name, self.args.rounds);
        case.measure_blocking(|&mut rival, round| {
            let measured = self.window(row, rival, round)?;
            if self.args.json {
                let measured = format!("{measured:?}");
                let line = json!({ "row": row.name, "engine": rival.name(), "measured": measured });
                println!("{line}");
            }
            Ok(figures(row, &measured))
        })
    }

    fn case(&self, title: &str, rounds: u64) -> Case<Rival> {
        let mut case = Case::new(title, rounds).rotating_from(0).dividing_medians();
        for &rival in &self.rivals {
            case.add(rival.name(), rival);
        }
        case
    }

    /// Calamus gets the first column, so that the ratios are its own.
    fn print(&self, mut table: Table) {
        if !self.args.json {
            let ours = Rival::Calamus.name();
            table.columns.sort_by_key(|column| column.name != ours);
            table.print();
        }
    }

    fn window(&self, row: &Row, rival: Rival, round: u64) -> Result<Measured> {
        let loaded = self.folder(row.dataset, rival);
        let scratch = self.dir.path().join("scratch");
        let fresh = row.work == Work::BulkLoad || (rival == Rival::Lmdb && row.work.writes());
        if fresh && row.work != Work::BulkLoad {
            copy_synced(&loaded, &scratch)?;
        }
        let dir = if fresh { &scratch } else { &loaded };
        let printed = self.child(rival, dir, round + 2, ["--row", row.name])?;
        if fresh {
            fs::remove_dir_all(&scratch)?;
        }
        Measured::from_json(printed.trim())
            .with_context(|| format!("{} printed {printed:?}", rival.name()))
    }
}

fn copy_synced(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        fs::copy(entry.path(), &copy)?;
        File::open(copy)?.sync_all()?;
    }
    Ok(())
}

fn figures(row: &Row, measured: &Measured) -> Figures {
    let mut figures = Figures::from([("op/s", measured.operations_a_second)]);
    if row.work.writes() {
        figures.add("p50 us", measured.p50);
        figures.add("p99 us", measured.p99);
        figures.add("bytes written for a byte", measured.written_per_user_byte);
    }
    if let Some(count) = measured.checkpoints {
        figures.add_as(Combine::Least, "checkpoints, at least", count as f64);
    }
    figures
}
