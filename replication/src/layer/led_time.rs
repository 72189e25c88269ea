//! Clocks that never run ahead of real time, and that use no wall time.

use std::time::Duration;

use calamus_disk::FailPoints;

/// The most time that passes between two readings. The leader takes one ten times a second.
const MAX_STEP: Duration = Duration::from_millis(500);

/// The node's monotonic clock without its leaps, and without the pauses of the process.
#[derive(Debug, Default)]
pub(super) struct SteadyClock {
    now: Duration,
    last_reading: Option<Duration>,
}

impl SteadyClock {
    /// The time since the first reading.
    pub fn advance(&mut self, reading: Duration) -> Duration {
        let last = self.last_reading.unwrap_or(reading);
        let mut step = reading.saturating_sub(last);
        // The simulated year needs this fail point, because it skips the idle time of all machines.
        if step > MAX_STEP && !FailPoints::from_environment().is_set("clock.leaps_counted") {
            step = MAX_STEP;
        }
        self.now += step;
        self.last_reading = Some(last.max(reading));
        self.now
    }
}

/// The *led time*: how long the cluster has had a leader, added up over all leaders.
///
/// A layer stores it now and then, and the next leader resumes from the stored value. That value
/// was read before the next leader began. So the difference of two values is never more than the
/// real time between them, whatever the nodes' wall clocks say. Time without a leader is not
/// counted. Each `reading` is the node's monotonic clock.
#[derive(Debug, Default)]
pub struct LedTime {
    resumed_at: Duration,
    clock: SteadyClock,
}

impl LedTime {
    /// A leader that lasts this long stores the time at least once.
    pub const SHORTEST_STEP: Duration = Duration::from_millis(250);

    /// Continues from the time that an earlier leader has stored.
    #[must_use]
    pub fn resume(stored: Duration, reading: Duration) -> Self {
        let mut clock = SteadyClock::default();
        clock.advance(reading);
        Self {
            resumed_at: stored,
            clock,
        }
    }

    /// The led time. Call it at least twice a second, because longer gaps are not counted in full.
    pub fn now(&mut self, reading: Duration) -> Duration {
        self.resumed_at + self.clock.advance(reading)
    }

    /// Moves the led time forward to `time`, unless it is there already.
    pub(crate) fn advance_to(&mut self, time: Duration, reading: Duration) {
        let missed = time.saturating_sub(self.now(reading));
        self.resumed_at += missed;
    }

    /// Whether the time should be stored again, at least `least_step` after `stored`.
    ///
    /// The steps grow with the time for which this node has led. So a leader loses at most a fifth
    /// of its time, or `least_step`, and writes about 40 times in its first hour and 15 times in
    /// the rest of its first day.
    pub fn is_worth_storing(
        &mut self,
        reading: Duration,
        stored: Duration,
        least_step: Duration,
    ) -> bool {
        let saved = stored.saturating_sub(self.resumed_at);
        let step = least_step.max(saved / 4);
        self.now(reading) >= stored + step
    }
}
