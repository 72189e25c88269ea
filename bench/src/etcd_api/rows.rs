//! The workloads, their results on one system, and the ratios between the systems.

use serde_json::json;

use super::plot::Comparison;
use crate::report::{Combine, Figures, Table};
use crate::watchers::Delivery;
use crate::workload::WorkloadResult;

pub const MOST_CLIENTS: usize = 256;

const RATE: &str = "op/s";
const P50: &str = "p50 ms";
const P99: &str = "p99 ms";
const ERRORS: &str = "errors";
/// By how much the database has grown. Only the rows with objects measure it.
pub const GROWTH: &str = "bytes a revision";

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

/// The figures of one round.
pub fn figures(measured: &WorkloadResult, delivery: Option<&Delivery>) -> Figures {
    let timed = delivery.map_or(measured, |delivery| &delivery.lag);
    // A round without a response has no latency, but it must not count as a fast one.
    let quantile = |share| {
        if timed.latency.is_empty() {
            f64::INFINITY
        } else {
            timed.quantile(share)
        }
    };
    let mut figures = Figures::from([
        (RATE, measured.operations_a_second()),
        (P50, quantile(0.5)),
        (P99, quantile(0.99)),
    ]);
    figures.add_as(Combine::Sum, ERRORS, measured.errors as f64);
    figures
}

/// Whether a call has failed on either system. Their figures then cannot be compared.
pub fn has_errors(table: &Table) -> bool {
    table.figures(0).get(ERRORS) + table.figures(1).get(ERRORS) > 0.0
}

/// Calamus against etcd. It is NaN if either had errors.
fn ratio(table: &Table, name: &str) -> f64 {
    if has_errors(table) {
        f64::NAN
    } else {
        table.ratio(name, 0, 1)
    }
}

impl Row {
    /// Prints a line for each system.
    pub fn print_json(&self, table: &Table) {
        for column in &table.columns {
            let figures = &column.figures;
            let line = json!({
                "system": column.name, "workload": self.name(), "clients": self.clients,
                "operations_a_second": figures.get(RATE), "p50_ms": figures.get(P50), "p99_ms": figures.get(P99),
                "errors": figures.get(ERRORS) as u64, "rates": figures.values(RATE), "p99s_ms": figures.values(P99),
                "bytes_a_revision": figures.values(GROWTH).first(),
            });
            println!("{line}");
        }
    }

    pub fn print_json_ratios(&self, table: &Table) {
        let line = json!({
            "workload": self.name(), "against": "etcd",
            "median_rate_ratio": ratio(table, RATE), "median_p99_ratio": ratio(table, P99),
        });
        println!("{line}");
    }

    pub fn comparison(&self, table: &Table) -> Comparison {
        Comparison {
            load: self.name(),
            rate: ratio(table, RATE),
            p99: ratio(table, P99),
        }
    }

    pub fn summarise(&self, table: &Table, summary: &mut Figures) {
        let name = |figure| format!("{}, {figure} against etcd", self.name());
        summary.add(name("op/s"), ratio(table, RATE));
        summary.add(name("p99"), ratio(table, P99));
        if self.kind.has_objects() {
            summary.add(name("disk"), table.ratio(GROWTH, 0, 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::report::Ratios;

    /// A round of one second for each rate.
    fn rounds(rates: [u32; 3], errors: u64) -> Figures {
        let mut all = Figures::default();
        for rate in rates {
            let mut measured = WorkloadResult {
                seconds: 1.0,
                errors,
                ..WorkloadResult::new()
            };
            (0..rate).for_each(|_| measured.record(Duration::from_secs(1) / rate));
            all.append(figures(&measured, None));
        }
        all
    }

    #[test]
    fn ratios_follow_the_median_round_and_are_void_with_errors() {
        let compare = |name, rates, errors| {
            let mut table = Table::new("", Ratios::FirstToOthers);
            table.add("ours", rounds(rates, errors));
            table.add("theirs", rounds([10; 3], 0));
            ratio(&table, name)
        };
        assert_eq!(compare(RATE, [5, 40, 40], 0), 4.0);
        assert_eq!(compare(RATE, [15, 15, 900], 0), 1.5);
        assert_eq!(compare(P99, [0, 0, 0], 0), f64::INFINITY);
        assert!(compare(RATE, [40, 40, 40], 1).is_nan());
    }
}
