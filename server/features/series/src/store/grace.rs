//! The hour in which a collection still stores what a slip may have expired.
//!
//! Queries and appends go by the collection's horizon. Sweeps go by the *stored horizon*, which is
//! that of the oldest grace. Always, for samples and for rollups:
//!
//! ```text
//! any sweep's horizon  <=  the oldest grace's  <=  ..  <=  the newest grace's  <=  the collection's
//! ```
//!
//! So the collection's horizon may return as far as the stored one, and finds every sample there.
//!
//! The leader counts a grace down in the record, a minute at a time and by its monotonic clock. A
//! restart or a change of leader can only lengthen it, and no wall clock matters.
//!
//! A node of 0.1 ignores graces, and answers queries correctly. As the leader, it drops them with
//! the first record that it saves, so none outlives its data.

use calamus_proto::v1::{RetentionGrace, SeriesRetention};
use calamus_replication::layer::{LayerError, State};
use calamus_replication::version::{self, Capability};
use prost::Message;

use super::collection::{Collection, Horizon};
use crate::time::MINUTE_MS;

/// An hour, and the minute that is already running.
const MINUTES: u64 = 61;
/// Instead of a further grace, the newest one begins again.
const MAX_GRACES: usize = 8;

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Grace {
    /// Nothing from these times on is removed while it lasts.
    #[prost(message, required, tag = "1")]
    pub horizon: Horizon,
    /// The retention that makes it needless.
    #[prost(message, required, tag = "2")]
    pub undo: SeriesRetention,
    #[prost(uint64, tag = "3")]
    pub minutes_left: u64,
}

/// The shortest retention that keeps all that either keeps.
pub fn longer(first: SeriesRetention, second: SeriesRetention) -> SeriesRetention {
    let longer_ms = |a: u64, b: u64| if a == 0 || b == 0 { 0 } else { a.max(b) };
    let mut both = SeriesRetention::default();
    both.samples_ms = longer_ms(first.samples_ms, second.samples_ms);
    both.rollups_ms = longer_ms(first.rollups_ms, second.rollups_ms);
    both
}

/// Whether `retention` keeps samples or rollups for less time than `other`.
pub fn is_shorter(retention: SeriesRetention, other: SeriesRetention) -> bool {
    longer(retention, other) != retention
}

impl Collection {
    pub fn stored_horizon(&self) -> Horizon {
        self.graces
            .first()
            .map_or(self.horizon, |grace| grace.horizon)
    }

    pub fn begin_grace(&mut self, horizon: Horizon, undo: SeriesRetention) {
        match self.graces.get_mut(MAX_GRACES - 1) {
            Some(newest) => {
                newest.undo = longer(newest.undo, undo);
                newest.minutes_left = MINUTES;
            }
            None => self.graces.push(Grace {
                horizon,
                undo,
                minutes_left: MINUTES,
            }),
        }
    }

    /// After a change of the retention, ends the graces that it has undone, and restores the order
    /// of the horizons.
    pub fn fit_graces(&mut self) {
        let is_undone = |grace: &mut Grace| !is_shorter(self.retention, grace.undo);
        while self.graces.pop_if(is_undone).is_some() {}
        for Grace { horizon, .. } in &mut self.graces {
            horizon.samples_ms = horizon.samples_ms.min(self.horizon.samples_ms);
            horizon.rollups_ms = horizon.rollups_ms.min(self.horizon.rollups_ms);
        }
    }

    /// Returns whether a grace has ended.
    pub fn count_grace_minute(&mut self) -> bool {
        let before = self.graces.len();
        self.graces.retain(|grace| grace.minutes_left > 1);
        for grace in &mut self.graces {
            grace.minutes_left -= 1;
        }
        self.graces.len() < before
    }

    /// `None` if no grace hides anything.
    pub(super) fn describe_grace(
        &self,
        state: &impl State,
    ) -> Result<Option<RetentionGrace>, LayerError> {
        if self.expired_before_ms().is_none() || self.stored_horizon() == self.horizon {
            return Ok(None);
        }
        let whole_minutes = self.graces[0].minutes_left.clamp(1, MINUTES) - 1;
        let mut described = RetentionGrace::default();
        described.left_ms = whole_minutes * MINUTE_MS as u64;
        described.undo = self.graces.iter().map(|grace| grace.undo).reduce(longer);
        described.needs_upgrade = !version::allows(state, Capability::RetentionGrace)?;
        Ok(Some(described))
    }
}
