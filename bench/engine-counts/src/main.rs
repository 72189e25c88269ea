//! Counts the engine's instructions and cache misses for one put or get, and fails if a count is a
//! tenth above the one in `recorded.txt`. It needs Valgrind.
//!
//! ```text
//! cargo run --release -p calamus-engine-counts
//! cargo run --release -p calamus-engine-counts -- --record
//! ```
//!
//! The second command replaces the recorded counts. Run it after a gain, so that the gain is kept.

mod steps;

use std::fmt::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use calamus_callgrind::{CALLGRIND, sum_in_dump};

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recorded.txt");
const COLUMNS: [&str; 2] = ["instructions", "cache misses"];
/// The factor by which a count may exceed the recorded one.
const TOLERANCE: f64 = 1.1;
/// A smaller rise never fails. The few misses of a hot loop depend on where its memory lies.
const SMALLEST_RISE: f64 = 3.0;
/// The simulated caches are the same on every machine: size, ways and line, in bytes.
const CACHES: [&str; 4] = [
    "--cache-sim=yes",
    "--I1=32768,8,64",
    "--D1=32768,8,64",
    "--LL=2097152,16,64",
];

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.join(" ").as_str() {
        "" => check(),
        "--record" => Ok(std::fs::write(RECORDED, measure()?)?),
        "--steps" => steps::run(),
        other => bail!("unknown arguments {other:?}; give none to check the counts, or --record"),
    }
}

fn check() -> Result<()> {
    let found = measure()?;
    if !cfg!(target_arch = "x86_64") {
        println!("Nothing is checked, because the recorded counts are those of x86-64.");
        return Ok(());
    }
    let recorded = std::fs::read_to_string(RECORDED).context(RECORDED)?;
    let rises = rises(&recorded, &found)?;
    ensure!(
        rises.is_empty(),
        "counts have risen by over a tenth:\n{}\nIf that is intended, run this with --record.",
        rises.join("\n")
    );
    Ok(())
}

/// Runs the steps under callgrind. Prints and returns the table of their counts.
fn measure() -> Result<String> {
    if cfg!(debug_assertions) {
        bail!("the counts are those of an optimised build; run this with --release");
    }
    let dumps = tempfile::tempdir()?;
    let child = Command::new(CALLGRIND[0])
        .args(&CALLGRIND[1..])
        .args(CACHES)
        .arg(format!("--zero-before={}", steps::COUNTED_FUNCTION))
        .arg(format!("--dump-after={}", steps::COUNTED_FUNCTION))
        .arg("--callgrind-out-file=step")
        .arg(std::env::current_exe()?)
        .arg("--steps")
        .current_dir(&dumps)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(
        child.status.success(),
        "the steps failed; they need Valgrind"
    );

    let mut table = format!("{:<42} | {}\n", "one operation", COLUMNS.join(" | "));
    for (number, line) in (1..).zip(String::from_utf8(child.stdout)?.lines()) {
        let (operations, name) = line.split_once(' ').context("a step has no name")?;
        let operations: f64 = operations.parse()?;
        let dump = dumps.path().join(format!("step.{number}"));
        let instructions = sum_in_dump(&dump, &["Ir"])? as f64 / operations;
        let misses = sum_in_dump(&dump, &["DLmr", "DLmw"])? as f64 / operations;
        writeln!(table, "{name:<42} | {instructions:>12.0} | {misses:>12.1}")?;
    }
    print!("{table}");
    Ok(table)
}

/// Describes each count of the table `found` that is too far above the one in `recorded`.
fn rises(recorded: &str, found: &str) -> Result<Vec<String>> {
    let recorded: Vec<Vec<&str>> = recorded.lines().map(cells).collect();
    let mut rises = Vec::new();
    for new in found.lines().skip(1).map(cells) {
        let name = new[0];
        let old = recorded
            .iter()
            .find(|old| old[0] == name && old.len() == new.len())
            .with_context(|| format!("{name:?} has no recorded counts; run this with --record"))?;
        for (column, what) in (1..).zip(COLUMNS) {
            let before: f64 = old[column].parse()?;
            let now: f64 = new[column].parse()?;
            if now > before * TOLERANCE && now >= before + SMALLEST_RISE {
                rises.push(format!("{name}: {now} {what} instead of {before}"));
            }
        }
    }
    Ok(rises)
}

fn cells(row: &str) -> Vec<&str> {
    row.split('|').map(str::trim).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_rise_of_over_a_tenth_fails() {
        let rises = |row| super::rises("head\nput | 1000 | 50", &format!("head\n{row}"));
        assert!(rises("put | 1090 | 10").unwrap().is_empty());
        assert_eq!(
            rises("put | 1110 | 56").unwrap(),
            [
                "put: 1110 instructions instead of 1000",
                "put: 56 cache misses instead of 50"
            ]
        );
        assert!(rises("get | 1 | 1").is_err());
    }
}
