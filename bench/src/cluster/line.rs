//! The results of one row on one system, as figures and as JSON.

use std::collections::BTreeMap;

use serde_json::json;

use super::rows::ClusterRow;
use crate::process::{ThreadTimes, Usage};
use crate::report::Figures;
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

    /// The figures of all rounds together.
    pub fn figures(&self) -> Figures {
        let measured = &self.measured;
        let mut figures = Figures::from([
            ("op/s", measured.operations_a_second()),
            ("p50 ms", measured.quantile(0.5)),
            ("p99 ms", measured.quantile(0.99)),
            ("errors", measured.errors as f64),
            ("elections", self.elections as f64),
        ]);
        if let Some(checkpoints) = self.checkpoints {
            figures.add("checkpoints", checkpoints as f64);
        }
        if let Some(Delivery { lag, catch_up }) = &self.delivery {
            figures.add("watchers' lag, p50 ms", lag.quantile(0.5));
            figures.add("watchers' lag, p99 ms", lag.quantile(0.99));
            figures.add("watchers' lag at the end, ms", catch_up.as_millis() as f64);
        }
        let load_micros = self.micros_each(self.load_cpu_seconds);
        figures.add("load generator, CPU us an operation", load_micros);
        for (node, usage, _) in self.nodes_by_load() {
            let micros = self.micros_each(usage.cpu_seconds);
            figures.add(format!("{node}, CPU us an operation"), micros);
            figures.add(format!("{node}, CPU s"), usage.cpu_seconds);
            figures.add(format!("{node}, MB written"), mb(usage.written_bytes));
        }
        figures.add("RssAnon MB, at most", mb(self.rss_anon_most));
        for (kind, bytes) in &self.files {
            figures.add(format!("MB on disk, {kind}"), mb(*bytes));
        }
        figures
    }

    /// Each system has other threads, so they are not rows of the table.
    pub fn print_threads(&self) {
        for (node, _, threads) in self.nodes_by_load() {
            let mut texts = Vec::new();
            for (name, seconds) in threads.busiest().into_iter().take(THREADS_SHOWN) {
                texts.push(format!("{name} {:.1}", self.micros_each(seconds)));
            }
            if !texts.is_empty() {
                let texts = texts.join(", ");
                println!(" CPU us by thread, {}, {node}: {texts}", self.system);
            }
        }
    }

    /// In this order, a row of the table compares nodes that have the same role.
    fn nodes_by_load(&self) -> [(&'static str, &Usage, &ThreadTimes); 3] {
        let names = ["busiest node", "second node", "third node"];
        let seconds = self.usage.map(|usage| usage.cpu_seconds);
        let mut nodes = [0, 1, 2];
        nodes.sort_by(|&one, &other| seconds[other].total_cmp(&seconds[one]));
        std::array::from_fn(|rank| {
            let node = nodes[rank];
            (names[rank], &self.usage[node], &self.threads[node])
        })
    }

    fn micros_each(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.measured.answered as f64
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

fn mb(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
