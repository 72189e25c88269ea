//! The node that sends pulses, and their times.

use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;

use crate::transport::connections::Connector;

/// The pulses in one minimum election timeout.
const PULSES_PER_TIMEOUT: u32 = 10;
/// Shorter intervals would take ordinary delays of the scheduler for failures.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);

/// The node that sends.
pub(super) struct Origin {
    pub name: String,
    pub connector: Connector,
    pub times: Times,
    /// Held while a lead begins or the thread ends, so that no lead is left without a thread.
    pub thread_change: Mutex<()>,
}

/// The times of the pulses. They follow the settings of the default database.
#[derive(Clone, Copy)]
pub(crate) struct Times {
    /// The time between two pulses.
    pub interval: Duration,
    /// A longer gap is an outage, and says nothing about ordinary delays.
    pub longest_gap: Duration,
    pub(super) answer_limit: Duration,
}

impl Times {
    pub(crate) fn new(election_timeout: &Range<Duration>, answer_limit: Duration) -> Self {
        Self {
            interval: (election_timeout.start / PULSES_PER_TIMEOUT).max(SHORTEST_INTERVAL),
            longest_gap: election_timeout.end,
            answer_limit,
        }
    }
}
