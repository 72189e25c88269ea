//! Measures how long the cluster was unavailable after each fault.
//!
//! The gap of a fault is the longest time without a successful response, from the fault until full
//! recovery or the next fault. The time to the first response would be misleading, because that
//! response may have been in flight already.

use serde::Serialize;

use super::{CallKind, Ending, MarkKind, Recorded};

/// The distribution of the gaps of a drill, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// The number of gaps, one per fault.
    pub faults: usize,
    /// The median.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The maximum.
    pub max_us: u64,
}

impl Gap {
    /// Summarizes gaps that are given in microseconds, in any order.
    pub fn of(mut gaps: Vec<u64>) -> Gap {
        gaps.sort_unstable();
        let at = |share: f64| {
            // The nearest-rank percentile.
            let place = (gaps.len() as f64 * share).ceil() as usize;
            gaps.get(place.saturating_sub(1)).copied().unwrap_or(0)
        };
        Gap {
            faults: gaps.len(),
            p50_us: at(0.5),
            p99_us: at(0.99),
            max_us: gaps.last().copied().unwrap_or(0),
        }
    }
}

/// Computes the gaps between successful calls of one kind.
pub fn gaps(recorded: &Recorded, call: CallKind) -> Gap {
    let done: Vec<u64> = recorded
        .answers
        .iter()
        .filter(|answer| answer.call == call && answer.ending == Ending::Done)
        .map(|answer| answer.at_us)
        .collect();
    let faults = recorded
        .marks
        .iter()
        .enumerate()
        .filter(|(_, mark)| mark.kind == MarkKind::Fault);
    let gaps = faults.map(|(place, fault)| {
        let mut later = recorded.marks[place + 1..].iter();
        let ends = later.find(|mark| matches!(mark.kind, MarkKind::Fault | MarkKind::Whole));
        let end_us = ends.map_or(recorded.length_us, |mark| mark.at_us);
        longest(&done, fault.at_us, end_us)
    });
    Gap::of(gaps.collect())
}

/// The longest interval between responses that overlaps `from..to`. Time before `from` does not
/// count.
fn longest(done: &[u64], from: u64, to: u64) -> u64 {
    let first = done.partition_point(|at| *at <= from);
    let mut last = from;
    let mut longest = 0;
    for at in done[first..].iter().copied() {
        longest = longest.max(at - last);
        last = at;
        if at >= to {
            return longest;
        }
    }
    // There is no later response.
    longest.max(to.saturating_sub(last))
}

#[cfg(test)]
mod tests {
    use super::super::{Answer, Mark};
    use super::*;

    fn recorded(writes: &[u64], marks: &[(u64, MarkKind)], length_us: u64) -> Recorded {
        let answer = |at_us: &u64| Answer {
            at_us: *at_us,
            took_us: 1,
            call: CallKind::Write,
            ending: Ending::Done,
        };
        let mark = |(at_us, kind): &(u64, MarkKind)| Mark {
            at_us: *at_us,
            kind: *kind,
            what: String::new(),
        };
        Recorded {
            length_us,
            answers: writes.iter().map(answer).collect(),
            marks: marks.iter().map(mark).collect(),
            roles: Vec::new(),
        }
    }

    #[test]
    fn a_response_in_flight_at_the_fault_does_not_end_the_gap() {
        let found = recorded(
            &[90, 101, 160, 170, 300],
            &[(100, MarkKind::Fault), (180, MarkKind::Whole)],
            400,
        );
        // The interval from 170 to 300 counts, because it begins before the recovery.
        assert_eq!(gaps(&found, CallKind::Write).max_us, 130);
        let found = recorded(
            &[90, 101, 160, 181, 300],
            &[(100, MarkKind::Fault), (180, MarkKind::Whole)],
            400,
        );
        assert_eq!(gaps(&found, CallKind::Write).max_us, 59);
        assert_eq!(gaps(&found, CallKind::Read).max_us, 80, "no read at all");
    }

    #[test]
    fn time_before_the_fault_does_not_count_and_a_gap_ends_with_the_drill() {
        let found = recorded(&[10], &[(100, MarkKind::Fault)], 150);
        assert_eq!(
            gaps(&found, CallKind::Write),
            Gap {
                faults: 1,
                p50_us: 50,
                p99_us: 50,
                max_us: 50
            }
        );
    }

    #[test]
    fn each_fault_has_a_gap_of_its_own() {
        let marks = (0..100).flat_map(|n| {
            [
                (n * 1000, MarkKind::Fault),
                (n * 1000 + 900, MarkKind::Whole),
            ]
        });
        let marks: Vec<_> = marks.collect();
        let writes: Vec<u64> = (0..100)
            .flat_map(|n| [n * 1000 + n + 1, n * 1000 + 901])
            .collect();
        let found = gaps(&recorded(&writes, &marks, 100_000), CallKind::Write);
        assert_eq!((found.faults, found.max_us), (100, 900));
        let all: Vec<u64> = (0..100_000).collect();
        assert_eq!(
            gaps(&recorded(&all, &marks, 100_000), CallKind::Write).max_us,
            1
        );
    }
}
