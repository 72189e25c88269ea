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

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};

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
    for row in rows {
        bench.measure(&row)?;
    }
    Ok(())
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
            let mut sizes = BTreeMap::new();
            for rival in &self.rivals {
                let dir = self.folder(dataset, *rival);
                self.child(*rival, &dir, 1, ["--fill", dataset.name])?;
                sizes.insert(*rival, rival.data_bytes(&dir));
            }
            if !self.args.json {
                let text: Vec<String> = sizes
                    .iter()
                    .map(|(rival, bytes)| format!("{} {:.1}", rival.name(), *bytes as f64 / 1e6))
                    .collect();
                println!(
                    "{} loaded, MB of data on the disk: {}",
                    dataset.name,
                    text.join(", ")
                );
            }
        }
        Ok(())
    }

    /// Prints the medians of all rounds, in which the engines take turns.
    fn measure(&self, row: &Row) -> Result<()> {
        if let Some(bytes) = row.checkpoints.interval_bytes() {
            eprintln!(
                "{}: Calamus runs with checkpoint_journal_bytes = {bytes}",
                row.name
            );
        }
        let mut rounds: BTreeMap<Rival, Vec<Measured>> = BTreeMap::new();
        for round in 0..self.args.rounds {
            // Rotate which engine runs first, so that leftover background work affects all equally.
            for rival in self
                .rivals
                .iter()
                .cycle()
                .skip(round as usize)
                .take(self.rivals.len())
            {
                let measured = self.window(row, *rival, round)?;
                if self.args.json {
                    let row = row.name;
                    let rival = rival.name();
                    println!(
                        "{}",
                        serde_json::json!({ "row": row, "engine": rival, "measured": format!("{measured:?}") })
                    );
                }
                rounds.entry(*rival).or_default().push(measured);
            }
        }
        let medians: BTreeMap<Rival, Measured> = rounds
            .into_iter()
            .map(|(rival, measured)| (rival, median(&measured)))
            .collect();
        if !self.args.json {
            println!("\n{}\n{}", row.name, table(&medians));
        }
        Ok(())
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

fn median(rounds: &[Measured]) -> Measured {
    let of = |value: fn(&Measured) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Measured {
        operations_a_second: of(|m| m.operations_a_second),
        p50: of(|m| m.p50),
        p99: of(|m| m.p99),
        written_per_user_byte: of(|m| m.written_per_user_byte),
        checkpoints: rounds.iter().map(|m| m.checkpoints).min().flatten(),
    }
}

fn table(medians: &BTreeMap<Rival, Measured>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header([
        "engine",
        "op/s",
        "p50 us",
        "p99 us",
        "written/user",
        "checkpoints",
        "calamus is x",
    ]);
    let ours = medians.get(&Rival::Calamus).map(|m| m.operations_a_second);
    for (rival, m) in medians {
        let or_none = |value: f64, text: String| if value == 0.0 { "-".to_owned() } else { text };
        table.add_row([
            rival.name().to_owned(),
            format!("{:.0}", m.operations_a_second),
            or_none(m.p50, format!("{:.1}", m.p50)),
            or_none(m.p99, format!("{:.1}", m.p99)),
            or_none(
                m.written_per_user_byte,
                format!("{:.2}", m.written_per_user_byte),
            ),
            m.checkpoints
                .map_or("-".to_owned(), |count| count.to_string()),
            ours.map_or("-".to_owned(), |ours| {
                format!("{:.2}", ours / m.operations_a_second)
            }),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_metric_has_its_own_median() {
        let one = |operations_a_second, p50, checkpoints| Measured {
            operations_a_second,
            p50,
            checkpoints,
            ..Measured::default()
        };
        let all = median(&[
            one(1.0, 9.0, Some(4)),
            one(3.0, 7.0, Some(3)),
            one(2.0, 8.0, Some(5)),
        ]);
        assert_eq!(
            (all.operations_a_second, all.p50, all.checkpoints),
            (2.0, 8.0, Some(3))
        );
    }
}
