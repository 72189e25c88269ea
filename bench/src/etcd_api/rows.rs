//! The workloads, their results on one system, and the ratios between the systems.

use serde_json::json;

use crate::report::{Mark, median};
use crate::watchers::Delivery;
use crate::workload::WorkloadResult;

pub const MOST_CLIENTS: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    /// Compares a key's last revision, then puts it.
    Txn,
    /// A linearizable read of one key.
    Get,
    /// A linearizable read of a hundred keys.
    Page,
    /// Puts beside watchers of everything. Its latency is that from sending a put until a watcher
    /// has it.
    Watch,
    /// Each client renews its own lease, on a stream of its own.
    Renewal,
    /// A health check, which does no work: the ceiling of the rows of single calls.
    Empty,
    /// Like `Txn` for objects of 4 KiB, beside a watcher on each node and a client that lists all
    /// objects in pages.
    Kubernetes,
    /// Like `Kubernetes`, but an update changes the whole value, as with encryption at rest.
    WholeValues,
}

impl Kind {
    pub fn has_objects(self) -> bool {
        matches!(self, Kind::Kubernetes | Kind::WholeValues)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub kind: Kind,
    pub clients: usize,
}

pub fn all() -> impl Iterator<Item = Row> {
    let kinds = [
        Kind::Put,
        Kind::Txn,
        Kind::Get,
        Kind::Page,
        Kind::Watch,
        Kind::Renewal,
        Kind::Empty,
    ];
    kinds
        .into_iter()
        .flat_map(|kind| [1, 64, MOST_CLIENTS].map(|clients| Row { kind, clients }))
        .chain([Kind::Kubernetes, Kind::WholeValues].map(|kind| Row { kind, clients: 64 }))
}

impl Row {
    pub fn name(&self) -> String {
        let kind = match self.kind {
            Kind::Put => "put",
            Kind::Txn => "transaction",
            Kind::Get => "range of one key",
            Kind::Page => "range of 100 keys",
            Kind::Watch => "watch",
            Kind::Renewal => "lease renewal",
            Kind::Empty => "empty call",
            Kind::Kubernetes => "Kubernetes",
            Kind::WholeValues => "Kubernetes, whole",
        };
        format!(
            "{kind}, {} client{}",
            self.clients,
            if self.clients == 1 { "" } else { "s" }
        )
    }

    /// Lengthens the rounds in which one response can take a large part of a second.
    pub fn stretch(&self) -> u32 {
        match (self.kind, self.clients) {
            (Kind::Page, MOST_CLIENTS) | (Kind::Kubernetes | Kind::WholeValues, _) => 3,
            _ => 1,
        }
    }
}

/// The rounds of one row on one system.
pub struct Line {
    system: &'static str,
    row: Row,
    rates: Vec<f64>,
    /// Milliseconds.
    p50s: Vec<f64>,
    p99s: Vec<f64>,
    /// By how many bytes the database has grown for each revision, if that was measured.
    pub growth: Option<f64>,
    errors: u64,
    first_error: Option<String>,
}

impl Line {
    pub fn new(system: &'static str, row: Row) -> Line {
        Line {
            system,
            row,
            rates: Vec::new(),
            p50s: Vec::new(),
            p99s: Vec::new(),
            growth: None,
            errors: 0,
            first_error: None,
        }
    }

    pub fn add(&mut self, measured: &WorkloadResult, delivery: Option<&Delivery>) {
        let timed = delivery.map_or(measured, |delivery| &delivery.lag);
        // A round without a response has no latency, but it must not count as a fast one.
        let quantile = |share| {
            if timed.latency.is_empty() {
                f64::INFINITY
            } else {
                timed.quantile(share)
            }
        };
        self.rates.push(measured.operations_a_second());
        self.p50s.push(quantile(0.5));
        self.p99s.push(quantile(0.99));
        self.errors += measured.errors;
        self.first_error = self
            .first_error
            .take()
            .or_else(|| measured.first_error.clone());
    }

    fn medians(&self) -> [f64; 3] {
        [&self.rates, &self.p50s, &self.p99s].map(|rounds| median(rounds.clone()))
    }

    pub fn text(&self) -> String {
        let [rate, p50, p99] = self.medians();
        let system = self.system;
        let name = self.row.name();
        let mut text = format!(
            "{system:<9} {name:<31} {rate:>9.0} op/s   p50 {p50:>8.2} ms   p99 {p99:>8.2} ms"
        );
        if let Some(bytes) = self.growth {
            text += &format!("   {bytes:.0} B a revision");
        }
        text.extend(
            self.first_error
                .iter()
                .map(|first| format!("\n          {} ERRORS, the first: {first}", self.errors)),
        );
        text
    }

    pub fn json(&self) -> serde_json::Value {
        let [rate, p50, p99] = self.medians();
        json!({
            "system": self.system, "workload": self.row.name(), "clients": self.row.clients,
            "operations_a_second": rate, "p50_ms": p50, "p99_ms": p99, "errors": self.errors,
            "rates": self.rates, "p99s_ms": self.p99s, "bytes_a_revision": self.growth,
        })
    }
}

/// The medians of the ratios between rounds that ran next to each other.
pub struct Comparison {
    name: String,
    growth: Option<f64>,
    rate: f64,
    p99: f64,
}

impl Comparison {
    /// A row with errors on either side has no figures.
    pub fn of(ours: &Line, theirs: &Line) -> Comparison {
        let valid = ours.errors + theirs.errors == 0;
        let ratio = |ours: &[f64], theirs: &[f64]| {
            if valid {
                median(
                    ours.iter()
                        .zip(theirs)
                        .map(|(ours, theirs)| ours / theirs)
                        .collect(),
                )
            } else {
                f64::NAN
            }
        };
        Comparison {
            name: ours.row.name(),
            growth: ours
                .growth
                .zip(theirs.growth)
                .map(|(ours, theirs)| ours / theirs),
            rate: ratio(&ours.rates, &theirs.rates),
            p99: ratio(&ours.p99s, &theirs.p99s),
        }
    }

    pub fn text(&self) -> String {
        format!(
            "  {:<31} op/s x {:.2}   p99 x {:.2}",
            self.name, self.rate, self.p99
        )
    }

    pub fn json(&self) -> serde_json::Value {
        json!({ "workload": self.name, "against": "etcd", "median_rate_ratio": self.rate, "median_p99_ratio": self.p99 })
    }

    /// The ratio of the disk space for a revision, if that was measured.
    pub fn disk(&self) -> Option<Mark> {
        let what = format!("{}, disk against etcd", self.name);
        Some(Mark::figure(what, self.growth?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A line with a round of one second for each rate.
    fn line(rates: &[u32], errors: u64) -> Line {
        let mut line = Line::new(
            "any",
            Row {
                kind: Kind::Kubernetes,
                clients: 64,
            },
        );
        for &rate in rates {
            let mut measured = WorkloadResult {
                seconds: 1.0,
                errors,
                ..WorkloadResult::new()
            };
            (0..rate).for_each(|_| measured.record(Duration::from_secs(1) / rate));
            line.add(&measured, None);
        }
        line
    }

    #[test]
    fn ratios_follow_the_median_round_and_are_void_with_errors() {
        let compare =
            |rates: &[u32], errors| Comparison::of(&line(rates, errors), &line(&[10; 3], 0));
        assert_eq!(compare(&[5, 40, 40], 0).rate, 4.0);
        assert_eq!(compare(&[15, 15, 900], 0).rate, 1.5);
        assert_eq!(compare(&[0, 0, 0], 0).p99, f64::INFINITY);
        let failed = compare(&[40, 40, 40], 1);
        assert!(failed.rate.is_nan() && failed.p99.is_nan());
    }
}
