//! The flags for named databases and replicas that a seed draws.

use std::time::Duration;

use super::one_of;

/// A scrub opens each copy, and so does the work that the copy may have forgotten.
const WEEK_SECONDS: u32 = 7 * 86_400;
/// A copy stays open this long after its idle time.
const GRACE: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub idle_s: u32,
    pub open_databases: u32,
    /// The period of the scrub, unless a node is to find its rot soon.
    pub scrub_pass_s: u32,
    /// How many replicas a replica feeds.
    pub feeds: u8,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            idle_s: 1,
            open_databases: 64,
            scrub_pass_s: 30,
            feeds: calamus_relay::tree::DEFAULT_FEEDS as u8,
        }
    }
}

impl Limits {
    /// `most_in_use` is the number of databases that a run may need at once. With that many slots, a
    /// node closes idle copies sooner, and postpones their work while it has few slots left.
    pub fn draw(most_in_use: u32) -> Limits {
        let usual = Limits::default();
        Limits {
            idle_s: one_of(&[1, 1, 2]),
            open_databases: one_of(&[most_in_use, usual.open_databases]),
            scrub_pass_s: one_of(&[usual.scrub_pass_s, WEEK_SECONDS, WEEK_SECONDS]),
            feeds: one_of(&[1, usual.feeds]),
        }
    }

    /// A copy then opens only for a call, or for work of its own.
    #[cfg(test)]
    pub fn without_scrub() -> Limits {
        Limits {
            scrub_pass_s: WEEK_SECONDS,
            ..Limits::default()
        }
    }

    /// How long after the last call the copies close, unless their nodes have few slots left.
    pub fn closes_after(self) -> Duration {
        Duration::from_secs(self.idle_s.into()) + GRACE
    }
}
