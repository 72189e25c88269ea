//! What a soak records in each interval, and whether that stayed flat.
//!
//! A quarter of the run is represented by its median. The last quarter is compared with the lower
//! of the first and the third. The first shows what the faults left behind. The third shows a leak
//! that the restarts before it would hide.

use anyhow::{Result, ensure};
use calamus_harness::Node;
use serde_json::{Value, json};

use crate::calamus::file_kind;
use crate::process::{disk_usage, rss_anon};
use crate::report::{Figures, Ratios, Table, median, mib};

/// One interval. Each resource is the highest reading of any node.
#[derive(Clone, Debug, Default)]
pub struct Interval {
    pub rate: f64,
    /// Counted from when each put was due.
    pub p99_ms: f64,
    /// Counted from when the put was sent.
    pub slowest_ms: f64,
    pub events: Vec<&'static str>,
    memory_mib: f64,
    data_mib: f64,
    journal_mib: f64,
    descriptors: f64,
}

impl Interval {
    /// Takes a reading of a running node.
    pub fn observe(&mut self, node: &Node) -> Result<()> {
        let pid = node.running()?.id();
        let files = disk_usage(node.directory(), file_kind);
        let size = |kind| mib(files.get(kind).copied().unwrap_or(0));
        self.memory_mib = self.memory_mib.max(mib(rss_anon(pid)?));
        self.data_mib = self.data_mib.max(size("data"));
        self.journal_mib = self.journal_mib.max(size("journal"));
        self.descriptors = self
            .descriptors
            .max(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64);
        Ok(())
    }

    pub fn print(&self, number: u32, json: bool) {
        let Interval {
            rate,
            p99_ms,
            slowest_ms,
            events,
            memory_mib,
            data_mib,
            journal_mib,
            descriptors,
        } = self;
        let text = format!(
            "{number:>3} {rate:>7.0} op/s   p99 {p99_ms:>7.1} ms   slowest answer \
             {slowest_ms:>5.0} ms   MiB: RssAnon {memory_mib:>4.0}, data {data_mib:>4.0}, journal \
             {journal_mib:>5.0}   descriptors {descriptors:>3}   {}",
            events.join(", ")
        );
        let value = json!({
            "interval": number, "operations_a_second": rate, "p99_ms": p99_ms, "rss_anon_mib": memory_mib,
            "data_mib": data_mib, "journal_mib": journal_mib, "descriptors": descriptors, "events": events,
            "slowest_answer_ms": slowest_ms,
        });
        print_line(json, &text, &value);
    }
}

/// Prints one line, as text or as JSON.
pub fn print_line(json: bool, text: &str, value: &Value) {
    if json {
        println!("{value}")
    } else {
        println!("{text}")
    }
}

/// A figure that must keep a bound, or the soak fails.
pub struct Check {
    what: String,
    found: f64,
    bound: f64,
    is_minimum: bool,
}

impl Check {
    pub fn at_least(what: impl Into<String>, found: f64, bound: f64) -> Check {
        Check {
            is_minimum: true,
            ..Check::at_most(what, found, bound)
        }
    }

    fn at_most(what: impl Into<String>, found: f64, bound: f64) -> Check {
        Check {
            what: what.into(),
            found,
            bound,
            is_minimum: false,
        }
    }

    fn has_passed(&self) -> bool {
        if self.is_minimum {
            self.found >= self.bound
        } else {
            self.found <= self.bound
        }
    }
}

/// Prints the checks, and fails unless all have passed.
pub fn judge(checks: &[Check], json: bool) -> Result<()> {
    if json {
        for check in checks {
            let line = json!({
                "mark": check.what, "found": check.found, "bound": check.bound, "reached": check.has_passed(),
            });
            println!("{line}");
        }
    } else {
        table(checks).print();
    }
    let failed = checks.iter().filter(|check| !check.has_passed());
    let failed: Vec<&str> = failed.map(|check| check.what.as_str()).collect();
    ensure!(
        failed.is_empty(),
        "the data is intact, but these checks have failed: {}",
        failed.join("; ")
    );
    Ok(())
}

fn table(checks: &[Check]) -> Table {
    let mut found = Figures::default();
    let mut minima = Figures::default();
    let mut maxima = Figures::default();
    for check in checks {
        found.add(&check.what, check.found);
        if check.is_minimum {
            minima.add(&check.what, check.bound);
        } else {
            maxima.add(&check.what, check.bound);
        }
    }
    let mut table = Table::new("Checks", Ratios::None);
    table.add("found", found);
    table.add("at least", minima);
    table.add("at most", maxima);
    table
}

/// Judges at least four intervals of a load of `rate` puts a second.
pub fn checks(intervals: &[Interval], rate: f64) -> Vec<Check> {
    let quarter = |nth: usize, figure: fn(&Interval) -> f64| {
        median(
            intervals[(nth - 1) * intervals.len() / 4..nth * intervals.len() / 4]
                .iter()
                .map(figure)
                .collect(),
        )
    };
    let flat = |what: &str, figure: fn(&Interval) -> f64, bound| {
        let growth = quarter(4, figure) / quarter(1, figure).min(quarter(3, figure));
        Check::at_most(
            format!("{what}, last quarter against earlier"),
            growth,
            bound,
        )
    };
    vec![
        flat("memory", |interval| interval.memory_mib, 1.25),
        flat("p99", |interval| interval.p99_ms, 1.5),
        flat("data file", |interval| interval.data_mib, 1.1),
        flat("journal", |interval| interval.journal_mib, 1.25),
        flat("descriptors", |interval| interval.descriptors, 1.25),
        Check::at_least(
            "rate, last quarter against the plan",
            quarter(4, |interval| interval.rate) / rate,
            0.95,
        ),
    ]
}

#[test]
fn growth_fails_the_checks_but_a_spike_does_not() {
    let failures = |levels: [u8; 12]| {
        let interval = |level: f64| Interval {
            rate: 100.0 / level,
            p99_ms: level,
            slowest_ms: level,
            events: Vec::new(),
            memory_mib: level,
            data_mib: level,
            journal_mib: level,
            descriptors: level,
        };
        let checks = checks(&levels.map(f64::from).map(interval), 100.0);
        let count = checks.iter().filter(|check| !check.has_passed()).count();
        assert_eq!(judge(&checks, false).is_ok(), count == 0);
        count
    };
    assert_eq!(failures([1, 9, 1, 9, 9, 1, 1, 1, 1, 1, 9, 1]), 0);
    assert_eq!(
        failures([1, 1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2]),
        6,
        "left behind by a fault"
    );
    assert_eq!(
        failures([4, 5, 6, 7, 8, 9, 1, 2, 3, 4, 5, 6]),
        6,
        "hidden by a restart"
    );
}
