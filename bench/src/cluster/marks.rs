//! The figures that compare different rows. One whose lines were not measured is left out.

use super::line::Line;
use super::rows::{ClusterRow, DEEPER, DEEPEST, MILLION, STREAM};
use super::{BASELINE, CALAMUS, ETCD};
use crate::report::{Mark, median};

/// With errors on either side, a ratio is NaN.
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
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(ETCD)) {
        let what = "puts by stream at the best depth, op/s against etcd";
        let found = if_valid(ours, theirs, rate(ours) / rate(theirs));
        marks.push(Mark::figure(what, found));
    }
    if let Some((ours, theirs)) = best_stream(CALAMUS).zip(best_stream(BASELINE)) {
        let what = "the nodes' processor time for such a put, against the baseline's";
        marks.push(Mark::figure(what, cost_ratio(ours, theirs)));
    }
    if let Some((many, few)) = find(&MILLION, CALAMUS).zip(find(&DEEPER, CALAMUS)) {
        let what = "the nodes' processor time for a put, a million keys against 100,000";
        marks.push(Mark::figure(what, cost_ratio(many, few)));
    }
    if let Some(line) = find(&MILLION, CALAMUS) {
        let most = line.usage.iter().map(|usage| usage.read_calls).max();
        let reads = most.unwrap_or(0) as f64 / line.measured.answered as f64;
        let what = "read calls for a put among a million keys, on the node with the most";
        marks.push(Mark::figure(what, reads));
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
            line(STREAM, CALAMUS, 32),
            line(STREAM, BASELINE, 16),
            line(STREAM, ETCD, 4),
            line(DEEPER, CALAMUS, 64),
            line(DEEPER, ETCD, 2),
            line(MILLION, CALAMUS, 32),
        ];
        lines[5].usage[1].read_calls = 16;
        let found: Vec<_> = of(&lines).iter().map(|mark| mark.found).collect();
        assert_eq!(found, [16.0, 0.25, 2.0, 0.5]);

        lines[3].measured.errors = 1;
        assert!(of(&lines)[..3].iter().all(|mark| mark.found.is_nan()));
    }
}
