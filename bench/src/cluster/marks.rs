//! The marks of a cluster. A mark whose lines were not measured is left out.

use super::line::Line;
use super::rows::{CALLS, ClusterRow, DEEPER, DEEPEST, GETS, HUNDREDS, LONE, MILLION, STREAM};
use super::{BASELINE, CALAMUS, EMPTY, ETCD, PLAIN, POSTGRES, SHALLOW};
use crate::report::{Mark, median};

/// The lowest rate of a row, as a multiple of another line's in the same rounds.
const RATES: [(ClusterRow, &str, f64); 8] = [
    (LONE, POSTGRES, 1.1),
    (CALLS, EMPTY, 0.7),
    (GETS, EMPTY, 0.8),
    (DEEPEST, SHALLOW, 1.0),
    (HUNDREDS, ETCD, 8.0),
    (LONE, PLAIN, 0.9),
    (CALLS, PLAIN, 0.8),
    (STREAM, PLAIN, 0.8),
];

/// Judges the lines of a run. With errors on either side, a mark has no figure and is missed.
pub fn of(lines: &[Line]) -> Vec<Mark> {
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

    let mut marks = Vec::new();
    for (row, against, bound) in RATES {
        if let Some((ours, theirs)) = find(&row, CALAMUS).zip(find(&row, against)) {
            let what = format!("{}, op/s against {against}", row.workload.name);
            let found = if_valid(ours, theirs, median(ours.rate_ratios(theirs)));
            marks.push(Mark::at_least(what, found, bound));
        }
    }
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(ETCD)) {
        let what = "puts by stream at the best depth, op/s against etcd";
        let found = if_valid(ours, theirs, rate(ours) / rate(theirs));
        marks.push(Mark::at_least(what, found, 12.0));
    }
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(BASELINE)) {
        let what = "the nodes' processor time for such a put, against the baseline's";
        marks.push(Mark::at_most(what, cost_ratio(ours, theirs), 0.4));
    }
    if let Some((many, few)) = find(&MILLION, CALAMUS).zip(find(&DEEPER, CALAMUS)) {
        let what = "the nodes' processor time for a put, a million keys against 100,000";
        marks.push(Mark::at_most(what, cost_ratio(many, few), 1.4));
    }
    marks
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
    fn each_mark_compares_the_right_lines_in_the_right_direction() {
        let mut lines = vec![
            line(LONE, CALAMUS, 8),
            line(LONE, ETCD, 1),
            line(LONE, POSTGRES, 8),
            line(STREAM, CALAMUS, 32),
            line(STREAM, BASELINE, 16),
            line(STREAM, ETCD, 4),
            line(DEEPER, CALAMUS, 64),
            line(DEEPER, ETCD, 2),
            line(MILLION, CALAMUS, 32),
        ];
        let found: Vec<_> = of(&lines)
            .iter()
            .map(|mark| (mark.found, mark.reached()))
            .collect();
        assert_eq!(
            found,
            [(1.0, false), (16.0, true), (0.25, true), (2.0, false)]
        );

        lines[6].measured.errors = 1;
        assert!(!of(&lines).iter().any(Mark::reached));
    }
}
