//! The figures that compare lines. One whose lines were not measured is left out.

use serde_json::json;

use super::line::Line;
use super::rows::{ClusterRow, DEEPER, DEEPEST, MILLION, STREAM};
use super::{BASELINE, CALAMUS, ETCD};
use crate::report::{Figures, median, ratios};

const BEST_RATE: &str = "puts by stream at the best depth, op/s against etcd";
const BEST_COST: &str = "the nodes' processor time for such a put, against the baseline's";
const MILLION_COST: &str = "the nodes' processor time for a put, a million keys against 100,000";
const MILLION_READS: &str = "read calls for a put among a million keys, on the node with the most";

/// Each line of Calamus, with each other line of its row.
fn pairs(lines: &[Line]) -> Vec<(&Line, &Line)> {
    let mut pairs = Vec::new();
    for ours in lines.iter().filter(|line| line.system == CALAMUS) {
        let is_other = |line: &&Line| line.row.is(&ours.row) && line.system != CALAMUS;
        pairs.extend(lines.iter().filter(is_other).map(|theirs| (ours, theirs)));
    }
    pairs
}

/// Prints the lines of a row, and then their ratios.
pub fn print_json(lines: &[Line]) {
    for line in lines {
        println!("{}", line.json());
    }
    for (ours, theirs) in pairs(lines) {
        let rate = ours.measured.operations_a_second() / theirs.measured.operations_a_second();
        let [p50, p99] = [0.5, 0.99]
            .map(|share| ours.measured.quantile(share) / theirs.measured.quantile(share));
        let rounds = ratios(&ours.rates, &theirs.rates);
        let line = json!({
            "workload": ours.row.workload.name, "against": theirs.system, "rate_ratio": rate,
            "p50_ratio": p50, "p99_ratio": p99, "median_rate_ratio": median(rounds.clone()), "rate_ratios": rounds,
        });
        println!("{line}");
    }
}

/// With errors on either side, a ratio is NaN.
pub fn of(lines: &[Line]) -> Figures {
    let find = |row: &ClusterRow, system| {
        lines
            .iter()
            .find(|line| line.row.is(row) && line.system == system)
    };
    let best_stream = |system| {
        [STREAM, DEEPER, DEEPEST]
            .iter()
            .filter_map(|row| find(row, system))
            .max_by(|one, other| rate(one).total_cmp(&rate(other)))
    };

    let mut figures = Figures::default();
    for (ours, theirs) in pairs(lines) {
        let name = format!("{}, op/s against {}", ours.row.workload.name, theirs.system);
        let ratio = median(ratios(&ours.rates, &theirs.rates));
        figures.add(name, if_valid(ours, theirs, ratio));
    }
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(ETCD)) {
        figures.add(BEST_RATE, if_valid(ours, theirs, rate(ours) / rate(theirs)));
    }
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(BASELINE)) {
        figures.add(BEST_COST, cost_ratio(ours, theirs));
    }
    if let Some((many, few)) = find(&MILLION, CALAMUS).zip(find(&DEEPER, CALAMUS)) {
        figures.add(MILLION_COST, cost_ratio(many, few));
    }
    if let Some(line) = find(&MILLION, CALAMUS) {
        let most = line.usage.iter().map(|usage| usage.read_calls).max();
        let reads = most.unwrap_or(0) as f64 / line.measured.answered as f64;
        figures.add(MILLION_READS, reads);
    }
    figures
}

fn rate(line: &Line) -> f64 {
    median(line.rates.clone())
}

fn cost_ratio(ours: &Line, theirs: &Line) -> f64 {
    let cost = |line: &Line| {
        let seconds: f64 = line.usage.iter().map(|usage| usage.cpu_seconds).sum();
        seconds / line.measured.answered as f64
    };
    if_valid(ours, theirs, cost(ours) / cost(theirs))
}

fn if_valid(ours: &Line, theirs: &Line, figure: f64) -> f64 {
    if ours.measured.errors + theirs.measured.errors == 0 {
        figure
    } else {
        f64::NAN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A round of one second, in which the nodes used one second of processor time.
    fn line(row: ClusterRow, system: &'static str, rate: u32) -> Line {
        let mut line = Line::new(system, row);
        line.rates.push(rate.into());
        line.measured.answered = rate.into();
        line.usage[0].cpu_seconds = 1.0;
        line
    }

    #[test]
    fn each_figure_compares_the_right_lines_in_the_right_direction() {
        let mut lines = vec![
            line(STREAM, CALAMUS, 32),
            line(STREAM, BASELINE, 16),
            line(STREAM, ETCD, 4),
            line(DEEPER, CALAMUS, 64),
            line(DEEPER, ETCD, 2),
            line(MILLION, CALAMUS, 32),
        ];
        lines[5].usage[1].read_calls = 16;
        let one_row = "put 256 B, 1024 by stream, op/s against etcd";
        let names = [one_row, BEST_RATE, BEST_COST, MILLION_COST, MILLION_READS];
        let found = names.map(|name| of(&lines).get(name));
        assert_eq!(found, [32.0, 16.0, 0.25, 2.0, 0.5]);

        lines[3].measured.errors = 1;
        assert!(names[..4].iter().all(|name| of(&lines).get(name).is_nan()));
    }
}
