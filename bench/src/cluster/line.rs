//! The results of one row on one system, as text and as JSON.

use std::collections::BTreeMap;

use serde_json::json;

use super::rows::ClusterRow;
use crate::process::{ThreadTimes, Usage};
use crate::watchers::Delivery;
use crate::workload::WorkloadResult;

/// How many of a node's busiest threads the text shows.
const THREADS_SHOWN: usize = 5;

/// The results of one workload on one system over all rounds.
#[derive(Clone, Debug)]
pub struct Line {
    pub system: &'static str,
    pub row: ClusterRow,
    /// Operations a second in each round.
    pub rates: Vec<f64>,
    pub measured: WorkloadResult,
    delivery: Option<Delivery>,
    /// Resource usage per node, including the warm-ups.
    pub usage: [Usage; 3],
    /// Per node. Threads that ended during a round are missing.
    pub threads: [ThreadTimes; 3],
    /// The CPU time of the load generator and the watchers.
    pub load_cpu_seconds: f64,
    /// The total of completed checkpoints on all nodes, or `None` if the system has no checkpoints.
    pub checkpoints: Option<u64>,
    /// The number of new terms.
    pub elections: u64,
    /// Final disk usage by file kind, summed over all nodes.
    pub files: BTreeMap<String, u64>,
    /// The peak anonymous memory of any node, in bytes.
    pub rss_anon_most: u64,
}

impl Line {
    pub fn new(system: &'static str, row: ClusterRow) -> Line {
        Line {
            system,
            row,
            rates: Vec::new(),
            measured: WorkloadResult::new(),
            delivery: None,
            usage: Default::default(),
            threads: Default::default(),
            load_cpu_seconds: 0.0,
            checkpoints: None,
            elections: 0,
            files: BTreeMap::new(),
            rss_anon_most: 0,
        }
    }

    /// Adds what the clients saw in a round.
    pub fn add(&mut self, measured: &WorkloadResult, delivery: Option<Delivery>) {
        self.rates.push(measured.operations_a_second());
        self.measured.add(measured);
        match (&mut self.delivery, delivery) {
            (Some(all), Some(round)) => {
                all.lag.add(&round.lag);
                all.catch_up = all.catch_up.max(round.catch_up);
            }
            (all, first) => *all = first,
        }
    }

    /// The rate of each round, divided by the other line's.
    pub fn rate_ratios(&self, other: &Line) -> Vec<f64> {
        let pairs = self.rates.iter().zip(&other.rates);
        pairs.map(|(ours, theirs)| ours / theirs).collect()
    }

    /// The CPU time of an operation, by process and thread.
    fn cpu_text(&self) -> String {
        let each = |seconds: f64| format!("{:.1}", seconds * 1e6 / self.measured.answered as f64);
        let mut text = format!(
            "\n         CPU us an operation: load generator {}",
            each(self.load_cpu_seconds)
        );
        for (node, (usage, threads)) in (1..).zip(self.usage.iter().zip(&self.threads)) {
            let busiest = threads.busiest().into_iter().take(THREADS_SHOWN);
            let busiest: Vec<String> = busiest
                .map(|(name, seconds)| format!("{name} {}", each(seconds)))
                .collect();
            text += &format!("\n           node {node} {}", each(usage.cpu_seconds));
            text.extend((!busiest.is_empty()).then(|| format!(" ({})", busiest.join(", "))));
        }
        text
    }

    pub fn text(&self) -> String {
        let m = &self.measured;
        let cpu: Vec<String> = self
            .usage
            .iter()
            .map(|usage| format!("{:.1}", usage.cpu_seconds))
            .collect();
        let written: Vec<String> = self
            .usage
            .iter()
            .map(|usage| mb(usage.written_bytes))
            .collect();
        let files: Vec<String> = self
            .files
            .iter()
            .map(|(kind, bytes)| format!("{kind} {}", mb(*bytes)))
            .collect();
        let checkpoints = self
            .checkpoints
            .map_or("-".to_owned(), |count| count.to_string());
        let mut text = format!(
            "{:<9} {:<25} {:>9.0} op/s   p50 {:>8.2} ms   p99 {:>8.2} ms\n         keys {}, \
             checkpoints {checkpoints}, elections {}, written MB by node {}, on disk MB {}, CPU s \
             by node {}, RssAnon MB max {}",
            self.system,
            self.row.workload.name,
            m.operations_a_second(),
            m.quantile(0.5),
            m.quantile(0.99),
            self.row.workload.keys,
            self.elections,
            written.join(" "),
            files.join(", "),
            cpu.join(" "),
            mb(self.rss_anon_most),
        );
        text += &self.cpu_text();
        if let Some(Delivery { lag, catch_up }) = &self.delivery {
            let p50 = lag.quantile(0.5);
            let p99 = lag.quantile(0.99);
            let last = catch_up.as_millis();
            text += &format!(
                "\n         watchers' lag p50 {p50:.1} ms, p99 {p99:.1} ms, at the end {last} ms"
            );
        }
        if let Some(error) = &m.first_error {
            text.push_str(&format!(
                "\n         {} ERRORS, the first: {error}",
                m.errors
            ));
        }
        text
    }

    pub fn json(&self) -> serde_json::Value {
        let m = &self.measured;
        let workload = self.row.workload;
        let lag = |Delivery { lag, catch_up }: &Delivery| json!({ "p50_ms": lag.quantile(0.5), "p99_ms": lag.quantile(0.99), "end_ms": catch_up.as_millis() });
        json!({
            "system": self.system, "workload": workload.name, "clients": workload.clients,
            "value_bytes": workload.value_bytes, "keys": workload.keys, "rounds": self.rates.len(),
            "seconds": m.seconds, "operations_a_second": m.operations_a_second(), "p50_ms": m.quantile(0.5),
            "p99_ms": m.quantile(0.99), "errors": m.errors, "checkpoints": self.checkpoints, "elections": self.elections,
            "written_bytes": self.usage.iter().map(|usage| usage.written_bytes).collect::<Vec<_>>(),
            "cpu_seconds": self.usage.iter().map(|usage| usage.cpu_seconds).collect::<Vec<_>>(),
            "files": self.files, "rss_anon_most": self.rss_anon_most, "operations_with_warm_up": m.answered,
            "thread_cpu_seconds": self.threads.each_ref().map(ThreadTimes::busiest),
            "load_cpu_seconds": self.load_cpu_seconds,
            "watchers": self.row.watchers, "watcher_lag": self.delivery.as_ref().map(lag),
        })
    }
}

fn mb(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e6)
}
