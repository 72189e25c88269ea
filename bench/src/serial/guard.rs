//! Fails if a count is far above the one in `recorded.txt`, or if idle watchers make a put cost more.
//!
//! CI has only the profile `test`, and a busy machine. So one client sends the updates: each batch
//! then has one update at any speed. What remains of the speed is the nodes' timers, which can only
//! add to a count. So a run that fails is repeated, and the lowest of each count decides.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result, bail};

use super::parts::PARTS;
use super::{
    BESIDE_MANY, BESIDE_NONE, BESIDE_ONE, HUB_BESIDE_MANY, IDLE_COLUMN, Scale, SerialArgs, Unit,
    WHOLE_LEADER, WHOLE_LEADER_DIRECT, measure,
};
use crate::report::Column;

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/serial/recorded.txt");
/// The factor by which a count may exceed the recorded one.
const TOLERANCE: f64 = 1.3;
/// The factor by which many idle watchers may raise the count of a put beside one.
const MOST_FOR_IDLE_WATCHERS: f64 = 1.2;
const ATTEMPTS: usize = 3;
/// In this profile, openraft's checks of itself hide much in the count of a whole node. So the hub's
/// own count beside the idle watchers is recorded too.
const SCALE: Scale = Scale {
    unit: Unit::Instructions,
    clients: 1,
    keys: 1_000,
    updates: 64,
    idle_watchers: 5_000,
};

/// Instructions, by the load and the part.
type Counts = BTreeMap<String, f64>;

pub async fn run(args: &SerialArgs, binary: &Path) -> Result<()> {
    if args.record {
        let table = table(&counts(&measure(args, binary, SCALE).await?));
        print!("{table}");
        return std::fs::write(RECORDED, table).context(RECORDED);
    }
    if !cfg!(target_arch = "x86_64") {
        println!("Nothing is checked, because the recorded counts are those of x86-64.");
        return Ok(());
    }
    let recorded = parse(&std::fs::read_to_string(RECORDED).context(RECORDED)?)?;
    let mut lowest = Counts::new();
    for attempt in 1..=ATTEMPTS {
        let faults = match measure(args, binary, SCALE).await {
            Ok(columns) => {
                for (name, count) in counts(&columns) {
                    let lowest = lowest.entry(name).or_insert(count);
                    *lowest = lowest.min(count);
                }
                print!("{}", table(&lowest));
                faults(&recorded, &lowest)
            }
            Err(error) => vec![format!("{error:#}")],
        };
        if faults.is_empty() {
            return Ok(());
        }
        eprintln!("attempt {attempt} failed:\n{}", faults.join("\n"));
    }
    bail!("the counts fail their check; if a rise is intended, run this with --record")
}

fn label(column: &str, row: &str) -> String {
    format!("{column}: {row}")
}

fn counts(columns: &[Column]) -> Counts {
    let mut counts = Counts::new();
    for column in columns {
        let mut rows = vec![BESIDE_NONE, BESIDE_ONE, BESIDE_MANY, HUB_BESIDE_MANY];
        if column.name != IDLE_COLUMN {
            rows = vec![WHOLE_LEADER, WHOLE_LEADER_DIRECT];
            rows.extend(PARTS.iter().map(|part| part.name));
        }
        for row in rows {
            counts.insert(label(&column.name, row), column.figures.get(row).round());
        }
    }
    counts
}

fn table(counts: &Counts) -> String {
    let mut table = String::new();
    for (name, count) in counts {
        writeln!(table, "{name:<52} | {count:>9}").expect("a string takes any text");
    }
    table
}

fn parse(table: &str) -> Result<Counts> {
    let mut counts = Counts::new();
    for row in table.lines() {
        let (name, count) = row.split_once('|').context("a recorded row has no count")?;
        counts.insert(name.trim().to_owned(), count.trim().parse()?);
    }
    Ok(counts)
}

fn faults(recorded: &Counts, found: &Counts) -> Vec<String> {
    let mut faults = Vec::new();
    for (name, &now) in found {
        match recorded.get(name) {
            Some(&before) if now <= before * TOLERANCE => {}
            Some(before) => faults.push(format!("{name}: {now} instead of {before}")),
            None => faults.push(format!("{name}: nothing is recorded")),
        }
    }
    let put = |row| found[&label(IDLE_COLUMN, row)];
    let ratio = put(BESIDE_MANY) / put(BESIDE_ONE);
    if ratio > MOST_FOR_IDLE_WATCHERS {
        faults.push(format!(
            "idle watchers multiply the cost of a put by {ratio:.2}"
        ));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(merger: f64, beside_many: f64) -> Counts {
        Counts::from([
            ("merger".to_owned(), merger),
            (label(IDLE_COLUMN, BESIDE_ONE), 100.0),
            (label(IDLE_COLUMN, BESIDE_MANY), beside_many),
        ])
    }

    #[test]
    fn a_large_rise_fails_and_so_does_a_cost_of_idle_watchers_that_was_recorded() {
        let recorded = parse(&table(&sample(1000.0, 130.0))).unwrap();
        assert!(faults(&recorded, &sample(1290.0, 119.0)).is_empty());
        assert_eq!(
            faults(&recorded, &sample(1310.0, 130.0)),
            [
                "merger: 1310 instead of 1000",
                "idle watchers multiply the cost of a put by 1.30"
            ]
        );
        assert_eq!(faults(&Counts::new(), &sample(1.0, 1.0)).len(), 3);
    }
}
