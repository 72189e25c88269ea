//! The pacer under a growing, idle or slow journal, and under memory pressure.

use std::time::Duration;

use super::pace::{PaceLimits, PaceSample, Pacer};

const MIB: u64 = 1 << 20;
const LIMITS: PaceLimits = PaceLimits {
    interval_bytes: 256 * MIB,
    version_bytes: 256 << 20,
};
const START: PaceSample = PaceSample {
    time: Duration::ZERO,
    journal_bytes: 1000 * MIB,
    sync: Duration::from_micros(100),
    version_bytes: 64 << 20,
    urgent: false,
};
const PIECES: usize = 1000;
const SLOW: Duration = Duration::from_micros(400);

/// A simulated load with constant growth rates. Writing a piece takes a millisecond.
struct SimulatedLoad {
    journal_bytes_per_second: u64,
    version_bytes_per_second: usize,
    sync: fn(time: Duration) -> Duration,
    awaited_from: Duration,
}

impl SimulatedLoad {
    fn sample(&self, time: Duration) -> PaceSample {
        let grown = |per_second: u64| per_second * time.as_micros() as u64 / 1_000_000;
        PaceSample {
            time,
            journal_bytes: START.journal_bytes + grown(self.journal_bytes_per_second),
            sync: (self.sync)(time),
            version_bytes: START.version_bytes
                + grown(self.version_bytes_per_second as u64) as usize,
            urgent: time >= self.awaited_from,
        }
    }

    /// Simulates a checkpoint. Returns the start time of each piece, and the final sample.
    fn run(&self) -> (Vec<Duration>, PaceSample) {
        let mut pacer = Pacer::new(LIMITS, START);
        let mut time = Duration::ZERO;
        let mut begun = Vec::new();
        while begun.len() < PIECES {
            match pacer.pause(begun.len(), PIECES, &self.sample(time)) {
                Some(wait) => time += wait,
                None => {
                    begun.push(time);
                    time += Duration::from_millis(1);
                }
            }
            assert!(
                time < Duration::from_secs(1000),
                "after {} pieces",
                begun.len()
            );
        }
        (begun, self.sample(time))
    }
}

fn steady() -> SimulatedLoad {
    SimulatedLoad {
        journal_bytes_per_second: 50 * MIB,
        version_bytes_per_second: 0,
        sync: |_| START.sync,
        awaited_from: Duration::MAX,
    }
}

#[test]
fn pages_are_spread_over_three_quarters_of_the_interval() {
    let (begun, end) = steady().run();
    let interval = Duration::from_secs_f64(256.0 / 50.0);
    assert!(
        end.time > interval * 7 / 10 && end.time < interval * 4 / 5,
        "{:?} of {interval:?}",
        end.time
    );
    // Each piece starts within 1 % of the interval of its ideal time.
    for (index, time) in begun.iter().enumerate() {
        let expected = interval * 3 / 4 * index as u32 / PIECES as u32;
        assert!(
            time.abs_diff(expected) < interval / 100,
            "piece {index} at {time:?}, not {expected:?}"
        );
    }
}

#[test]
fn an_idle_journal_causes_no_pauses() {
    let (_, end) = SimulatedLoad {
        journal_bytes_per_second: 0,
        ..steady()
    }
    .run();
    assert!(
        end.time < Duration::from_millis(PIECES as u64 + 50),
        "{:?}",
        end.time
    );
}

#[test]
fn the_checkpoint_ends_before_versions_reach_their_limit() {
    // The remaining 192 MiB would fill in a quarter of the interval.
    let (_, end) = SimulatedLoad {
        version_bytes_per_second: 150 << 20,
        ..steady()
    }
    .run();
    assert!(end.version_bytes < LIMITS.version_bytes, "{end:?}");
    assert!(
        end.journal_bytes - START.journal_bytes < 100 * MIB,
        "{end:?}"
    );
    // Versions grow faster than the disk writes, so the checkpoint runs at full speed once they
    // reach the limit.
    let (begun, _) = SimulatedLoad {
        version_bytes_per_second: 2 << 30,
        ..steady()
    }
    .run();
    let late: Vec<_> = begun
        .windows(2)
        .filter(|pair| pair[0] > Duration::from_millis(100))
        .collect();
    assert!(
        late.iter()
            .all(|pair| pair[1] - pair[0] == Duration::from_millis(1))
    );
}

#[test]
fn an_awaited_checkpoint_runs_at_full_speed() {
    let (begun, end) = SimulatedLoad {
        awaited_from: Duration::from_secs(1),
        ..steady()
    }
    .run();
    let left = begun
        .iter()
        .filter(|time| **time >= Duration::from_secs(1))
        .count() as u64;
    assert!(
        end.time <= Duration::from_millis(1000 + left + 5),
        "{:?} with {left} pieces left",
        end.time
    );
}

#[test]
fn a_slowly_growing_journal_stretches_a_checkpoint_to_a_minute_at_most() {
    let (_, end) = SimulatedLoad {
        journal_bytes_per_second: 100_000,
        ..steady()
    }
    .run();
    assert!(end.time < Duration::from_secs(62), "{:?}", end.time);
}

/// The checkpoint pauses while syncs are slow, and catches up afterwards.
#[test]
fn slow_syncs_cause_only_a_bounded_lag() {
    let load = SimulatedLoad {
        sync: |time| {
            if (1000..1200).contains(&time.as_millis()) {
                SLOW
            } else {
                START.sync
            }
        },
        ..steady()
    };
    let (begun, end) = load.run();
    let during = |from, to| {
        begun
            .iter()
            .filter(|time| (from..to).contains(&time.as_millis()))
            .count()
    };
    assert!(
        during(800, 1000) > 40,
        "{} pieces before",
        during(800, 1000)
    );
    assert!(
        during(1010, 1200) < 10,
        "{} pieces during slow syncs",
        during(1010, 1200)
    );
    let usual = steady().run().1.time;
    assert!(
        end.time <= usual + Duration::from_millis(100),
        "{:?}, not {usual:?}",
        end.time
    );

    // If syncs stay slow, the checkpoint lags by at most a tenth of its pages and still ends in
    // time.
    let (begun, end) = SimulatedLoad {
        sync: |_| SLOW,
        ..steady()
    }
    .run();
    assert!(
        end.journal_bytes - START.journal_bytes < LIMITS.interval_bytes,
        "{end:?}"
    );
    assert!(begun[PIECES / 2] > Duration::from_secs_f64(256.0 / 50.0 * 0.4));
}
