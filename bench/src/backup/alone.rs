//! Compares backup and restore of an embedded engine with a file copy on the same disk. Also
//! measures the size of an incremental backup and the effect of a backup on concurrent writers.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use calamus_disk::RealDisk;
use calamus_engine::Database;
use calamus_engine::backup::{
    BackupOptions, Backups, DirectoryStore, Manifest, NewNode, RestoreOptions,
};

use super::memory::Peak;
use super::{BackupArgs, CopyStats, against_copy, data, fill_in_child, writers};
use crate::cases::Case;
use crate::report::{Figures, Ratios};

enum Operation {
    Copy,
    Backup,
    /// It restores the backup of the same round.
    Restore,
}

/// Runs the benchmarks in `home`.
pub fn run(args: &BackupArgs, home: &Path) -> Result<()> {
    let directory = home.join("database");
    fill_in_child(args, &directory)?;
    let mut data = data::Data::open(&directory, args.data_mib << 20, args.value_bytes)?;
    println!("{} entries of {} bytes", data.entries, args.value_bytes);

    let last_round = args.rounds - 1;
    let folder_of = |round: u64| home.join(format!("backups-{round}"));
    let mut case = against_copy(args, data.file_bytes()?);
    case.add("copy", Operation::Copy);
    case.add("backup", Operation::Backup);
    case.add("restore", Operation::Restore);
    let table = case.measure_blocking(|operation, round| {
        let folder = folder_of(round);
        match operation {
            Operation::Copy => measured(|| data.copy(&home.join("copy"))),
            Operation::Backup => {
                measured(|| Ok(full(&data.database, &backups(&folder, None))?.raw_bytes))
            }
            Operation::Restore => {
                let restored = home.join("restored");
                let figures = measured(|| restore(&backups(&folder, None), &restored))?;
                std::fs::remove_dir_all(&restored)?;
                if round != last_round {
                    std::fs::remove_dir_all(&folder)?;
                }
                Ok(figures)
            }
        }
    })?;
    table.print();
    let sizes = increment(&mut data, &backups(&folder_of(last_round), None))?;
    sizes.print("an increment after 1 % changed");
    if args.writers > 0 {
        measure_writers(args, &data, &home.join("beside"))?;
    }
    Ok(())
}

/// Measures the time and memory of `work`, which returns the number of bytes it processed.
fn measured(work: impl FnOnce() -> Result<u64>) -> Result<Figures> {
    let peak = Peak::of(std::process::id())?;
    let began = Instant::now();
    let bytes = work()?;
    let seconds = began.elapsed().as_secs_f64();
    let stats = CopyStats {
        bytes,
        seconds,
        rss_growth: peak.growth(),
    };
    Ok(stats.figures())
}

fn backups(folder: &Path, bytes_per_second: Option<u64>) -> Backups {
    let mut options = BackupOptions::default();
    options.bytes_per_second = bytes_per_second;
    Backups::new(
        Arc::new(DirectoryStore::new(Arc::new(RealDisk::new()), folder)),
        options,
    )
}

fn full(database: &Database, backups: &Backups) -> Result<Manifest> {
    let report = backups.full(database.engine(), &mut |_| ControlFlow::Continue(()))?;
    report.backup.context("no full backup was created")
}

/// Restores and verifies the latest state. Returns the size of the new data file.
fn restore(backups: &Backups, to: &Path) -> Result<u64> {
    let node = NewNode {
        name: "restored",
        listen: "127.0.0.1:0",
        advertise: "127.0.0.1:0",
        membership: None,
    };
    let disk: Arc<dyn calamus_disk::Disk> = Arc::new(RealDisk::new());
    backups.restore(&disk, to, node, &RestoreOptions::default(), &mut |_| {
        ControlFlow::Continue(())
    })?;
    data::file_bytes(to)
}

/// Compares the sizes of a full backup and an incremental backup after 1 % of the entries change.
fn increment(data: &mut data::Data, backups: &Backups) -> Result<Figures> {
    let stored = full(&data.database, backups)?.stored_bytes;
    data.change_one_in(100)?;
    let report = backups.incremental(data.database.engine(), &mut |_| ControlFlow::Continue(()))?;
    ensure!(
        report.full_because.is_none(),
        "the increment became a full backup: {:?}",
        report.full_because
    );
    let moved = report
        .backup
        .context("no incremental backup was created")?
        .stored_bytes;
    Ok(Figures::from([
        ("MB", moved as f64 / 1e6),
        ("MB of the full backup", stored as f64 / 1e6),
        ("against the full backup", moved as f64 / stored as f64),
    ]))
}

/// Measures writers during an unlimited backup and during each rate-limited backup.
///
/// Each baseline runs for the minimum duration of its rate-limited backup. A shorter baseline would
/// overstate the rate, because writers are faster before the first checkpoint.
fn measure_writers(args: &BackupArgs, data: &data::Data, folder: &Path) -> Result<()> {
    let backup = |limit: Option<u64>| full(&data.database, &backups(folder, limit)).map(drop);
    let during_backup = |limit: Option<u64>| -> Result<writers::WriterStats> {
        let written = writers::run_during(data, args.writers, || backup(limit))?;
        std::fs::remove_dir_all(folder)?;
        Ok(written)
    };
    let unlimited = during_backup(None)?.figures();
    unlimited.print("writers beside a full backup");
    for mib_a_second in &args.limit_mib_s {
        let limit = mib_a_second << 20;
        let length = Duration::from_secs((data.file_bytes()? / limit.max(1)).max(1));
        let pause = || {
            std::thread::sleep(length);
            Ok(())
        };
        let mut case = Case::new("writers", 1).ratios(Ratios::OthersToFirst);
        case.add("alone", None);
        case.add(format!("beside {mib_a_second} MiB/s"), Some(limit));
        let table = case.measure_blocking(|limit, _| {
            let written = match limit {
                None => writers::run_during(data, args.writers, pause)?,
                Some(_) => during_backup(*limit)?,
            };
            Ok(written.figures())
        })?;
        table.print();
    }
    Ok(())
}
