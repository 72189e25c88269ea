//! The dates that the wall clock has shown, along the counted time.

use std::time::Duration;

use prost::Message;

/// A smaller change of the clock against the counted time is not recorded.
const TOLERANCE_MICROS: i64 = 1_000_000;
const MAX_SPANS: usize = 64;
/// No sum of a few such times overflows. It is about 36,000 years.
const MAX_MICROS: i64 = 1 << 60;

/// A lower bound of the wall clock at each moment of the counted time. The clock is taken to have
/// been steady before the first entry.
#[derive(Clone, PartialEq, Message)]
pub struct ClockLog {
    #[prost(int64, tag = "1")]
    counted_micros: i64,
    /// Oldest first. Each lasts until the next begins.
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

/// A part of the counted time in which the clock was not set.
#[derive(Clone, Copy, PartialEq, Message)]
struct Span {
    /// The counted time at its beginning.
    #[prost(int64, tag = "1")]
    begins_micros: i64,
    /// The date minus the counted time.
    #[prost(sint64, tag = "2")]
    offset_micros: i64,
}

fn bounded(micros: impl TryInto<i64>) -> i64 {
    micros.try_into().unwrap_or(MAX_MICROS).min(MAX_MICROS)
}

impl ClockLog {
    /// The time that has been counted.
    pub fn counted(&self) -> Duration {
        Duration::from_micros(self.counted_micros.unsigned_abs())
    }

    /// Counts the time `passed`, after which the clock shows `wall_micros` since 1970. Returns
    /// whether the clock was set back.
    pub fn advance(&mut self, passed: Duration, wall_micros: u64) -> bool {
        let before_micros = self.counted_micros;
        self.counted_micros = bounded(before_micros + bounded(passed.as_micros()));
        let offset_micros = bounded(wall_micros) - self.counted_micros;
        let mut was_set_back = false;
        if let Some(last) = self.spans.last() {
            let step_micros = offset_micros - last.offset_micros;
            if step_micros.abs() <= TOLERANCE_MICROS {
                return false;
            }
            was_set_back = step_micros < 0;
        }

        // The step lies between two readings, and that time gets the earlier dates.
        let begins_micros = if was_set_back {
            before_micros
        } else {
            self.counted_micros
        };
        self.spans.push(Span {
            begins_micros,
            offset_micros,
        });
        if self.spans.len() > MAX_SPANS {
            self.merge_two_spans();
        }
        was_set_back
    }

    /// The date before which everything is older than `keep`, in microseconds since 1970: the
    /// earliest that the clock has shown within that much counted time. What is old by the count
    /// must also be old by `wall_micros`, the present date.
    pub fn cutoff_micros(&self, keep: Duration, wall_micros: u64) -> i64 {
        let keep_micros = bounded(keep.as_micros());
        let since_micros = self.counted_micros - keep_micros;
        let mut cutoff = bounded(wall_micros) - keep_micros;
        for (number, span) in self.spans.iter().enumerate().rev() {
            if number == 0 || span.begins_micros < since_micros {
                return cutoff.min(since_micros + span.offset_micros);
            }
            cutoff = cutoff.min(span.begins_micros + span.offset_micros);
        }
        cutoff
    }

    /// Gives two neighbours the earlier dates of both, which can only delay a deletion. It chooses
    /// the pair whose difference is smallest in proportion to its age.
    fn merge_two_spans(&mut self) {
        let loss = |later: usize| {
            let step = self.spans[later].offset_micros - self.spans[later - 1].offset_micros;
            let age = self.counted_micros - self.spans[later + 1].begins_micros;
            step.abs() as f64 / (age + TOLERANCE_MICROS) as f64
        };
        let ended_spans = 1..self.spans.len() - 1;
        let cheapest = ended_spans.min_by(|one, other| loss(*one).total_cmp(&loss(*other)));
        let later = cheapest.expect("the log is full");
        let removed = self.spans.remove(later);
        let merged = &mut self.spans[later - 1];
        merged.offset_micros = merged.offset_micros.min(removed.offset_micros);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const HOUR: i64 = 3600;
    const DAY: i64 = 24 * HOUR;
    const YEAR: i64 = 365 * DAY;

    /// A machine. Its times are seconds.
    struct Machine {
        log: ClockLog,
        real: i64,
        error: i64,
    }

    fn seconds(count: i64) -> Duration {
        Duration::from_secs(count.unsigned_abs())
    }

    impl Machine {
        fn with_error(error: i64) -> Machine {
            let mut machine = Machine {
                log: ClockLog::default(),
                real: 57 * YEAR,
                error,
            };
            machine.run(0);
            machine
        }

        fn date_micros(&self) -> i64 {
            (self.real + self.error) * 1_000_000
        }

        fn run(&mut self, time: i64) {
            self.real += time;
            self.log
                .advance(seconds(time), self.date_micros().unsigned_abs());
        }

        fn restart(&mut self, down_for: i64, error: i64) {
            self.log = ClockLog::decode(&self.log.encode_to_vec()[..]).unwrap();
            self.real += down_for;
            self.error = error;
            self.run(0);
        }

        fn is_old(&self, date_micros: i64, keep: i64) -> bool {
            let now_micros = self.date_micros().unsigned_abs();
            date_micros < self.log.cutoff_micros(seconds(keep), now_micros)
        }
    }

    #[test]
    fn a_date_is_old_after_its_time_and_not_before_whatever_the_clock_did() {
        for (then, now) in [(0, 0), (-5 * HOUR, 0), (0, 3 * YEAR), (-HOUR, YEAR)] {
            let mut machine = Machine::with_error(0);
            machine.run(DAY);
            machine.restart(0, then);
            let made = machine.date_micros();
            machine.restart(0, now);
            machine.run(HOUR);
            assert!(!machine.is_old(made, HOUR), "{then}, {now}");
            machine.run(1);
            assert!(machine.is_old(made, HOUR), "{then}, {now}");
        }
    }

    #[test]
    fn a_clock_that_was_ahead_for_a_while_delays_nothing() {
        let mut machine = Machine::with_error(0);
        let made = machine.date_micros();
        machine.restart(0, YEAR);
        machine.run(HOUR);
        machine.restart(0, 0);
        machine.run(HOUR + 1);
        assert!(machine.is_old(made, 2 * HOUR));
    }

    #[test]
    fn frequent_restarts_cost_little_more_than_their_downtime() {
        let mut machine = Machine::with_error(0);
        for _ in 0..5000 {
            machine.run(600);
            machine.restart(6, 0);
        }
        assert_eq!(machine.log.spans.len(), MAX_SPANS);
        for keep in [HOUR, DAY, 30 * DAY] {
            let made = machine.date_micros() - (keep + keep / 20) * 1_000_000;
            assert!(machine.is_old(made, keep), "{keep} s");
        }
    }

    #[test]
    fn nothing_is_old_early_among_more_steps_than_the_log_holds() {
        let seed = rand::random();
        let mut random = StdRng::seed_from_u64(seed);
        let mut machine = Machine::with_error(0);
        let mut things = Vec::new();
        for _ in 0..300 {
            let size = [0, 60, 5 * HOUR, 9 * YEAR][random.random_range(0..4)];
            machine.restart(
                random.random_range(0..60),
                random.random_range(-size..=size),
            );
            things.push((machine.date_micros(), machine.real));
            machine.run(random.random_range(0..HOUR));
            for &(date_micros, made_at) in &things {
                let longer_than_its_age = machine.real - made_at + 2;
                assert!(
                    !machine.is_old(date_micros, longer_than_its_age),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn extreme_times_do_not_overflow() {
        let mut log = ClockLog::default();
        log.advance(Duration::ZERO, 0);
        log.advance(Duration::MAX, u64::MAX);
        log.advance(Duration::MAX, 0);
        assert!(log.cutoff_micros(Duration::MAX, u64::MAX) <= 0);
    }

    #[test]
    fn the_stored_form_is_fixed() {
        let mut log = ClockLog::default();
        log.advance(Duration::ZERO, 3);
        log.advance(Duration::from_micros(5), (1 << 20) + 5);
        let golden = b"\x08\x05\x12\x02\x10\x06\x12\x07\x08\x05\x10\x80\x80\x80\x01";
        assert_eq!(log.encode_to_vec(), golden);
    }
}
