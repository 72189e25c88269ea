//! Compares the lines of each row, and prints ratios and marks.

use serde_json::json;

use super::line::Line;
use super::{CALAMUS, marks};
use crate::report::{Mark, median, mib, print_line, print_marks};

/// Prints results as they arrive and collects the final summary.
pub struct Summary {
    json: bool,
    ratios: Vec<String>,
    pub lines: Vec<Line>,
}

impl Summary {
    pub fn new(json: bool) -> Summary {
        Summary {
            json,
            ratios: Vec::new(),
            lines: Vec::new(),
        }
    }

    /// Prints the lines of a row and records its ratios.
    pub fn row(&mut self, lines: &[Line]) {
        lines
            .iter()
            .for_each(|line| print_line(self.json, &line.text(), &line.json()));
        self.lines.extend_from_slice(lines);
        if let [
            ours @ Line {
                system: CALAMUS, ..
            },
            others @ ..,
        ] = lines
        {
            others.iter().for_each(|theirs| self.compare(ours, theirs));
        }
    }

    fn compare(&mut self, ours: &Line, theirs: &Line) {
        let name = ours.row.workload.name;
        let against = theirs.system;
        let rate = ours.measured.operations_a_second() / theirs.measured.operations_a_second();
        let [p50, p99] = [0.5, 0.99]
            .map(|share| ours.measured.quantile(share) / theirs.measured.quantile(share));
        let rounds = ours.rate_ratios(theirs);
        let median = median(rounds.clone());
        if self.json {
            let ratios = json!({
                "workload": name, "against": against, "rate_ratio": rate, "p50_ratio": p50, "p99_ratio": p99,
                "median_rate_ratio": median, "rate_ratios": rounds,
            });
            println!("{ratios}");
        }
        self.ratios.push(format!(
            "{name:<25} {against:<9} op/s x {rate:.2}   p50 x {p50:.2}   p99 x {p99:.2}   \
             median round x {median:.3} of {}",
            spread(rounds)
        ));
    }

    /// Prints ratios and marks. `rss_anon_most` is in bytes.
    pub fn end(self, rss_anon_most: Option<u64>) {
        let memory = |bytes| Mark::figure("RssAnon of a node, MiB, throughout", mib(bytes));
        let mut marks = marks::of(&self.lines);
        marks.extend(rss_anon_most.map(memory));
        if !self.json && !self.ratios.is_empty() {
            println!(
                "\nCalamus against the others\n  {}",
                self.ratios.join("\n  ")
            );
        }
        print_marks(self.json, &marks);
    }
}

/// The ratios of a few rounds. For many, the range that holds their true median with a confidence
/// of 95 %.
fn spread(mut rounds: Vec<f64>) -> String {
    let count = rounds.len();
    if count <= 30 {
        return format!("{rounds:.2?}");
    }
    rounds.sort_by(f64::total_cmp);
    let ranks = (count as f64).sqrt().ceil() as usize;
    format!(
        "{count} (95 %: {:.3} to {:.3})",
        rounds[count / 2 - ranks],
        rounds[count / 2 + ranks]
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::rows::{ClusterRow, ROWS};
    use crate::workload::WorkloadResult;

    /// A line with a round of one second for each rate.
    fn line(system: &'static str, row: ClusterRow, rates: &[u32]) -> Line {
        let mut line = Line::new(system, row);
        for &rate in rates {
            let mut measured = WorkloadResult {
                seconds: 1.0,
                ..WorkloadResult::new()
            };
            (0..rate).for_each(|_| measured.record(Duration::from_secs(1) / rate));
            line.add(&measured, None);
        }
        line
    }

    #[test]
    fn rounds_add_up_and_are_compared_in_pairs() {
        let mut summary = Summary::new(false);
        summary.row(&[
            line(CALAMUS, ROWS[0], &[10, 30, 80]),
            line("baseline", ROWS[0], &[10, 10, 40]),
        ]);
        let text = &summary.ratios[0];
        assert!(
            text.contains("op/s x 2.00") && text.ends_with("x 2.000 of [1.00, 3.00, 2.00]"),
            "{text}"
        );
        assert_eq!(
            spread((0..100).rev().map(f64::from).collect()),
            "100 (95 %: 40.000 to 60.000)"
        );
    }
}
