//! When leases end.
//!
//! # Why no living lease ends early
//!
//! A lease is *living* for its time to live, counted from the moment at which its client sent the
//! last request that was granted or renewed.
//!
//! - **Same leader.** It reads its clock after the request has arrived, and ends the lease only a
//!   time to live later. The end is a transaction that checks this again, in the same order as the
//!   renewals.
//! - **Later leader.** A renewal is answered only after a quorum has confirmed its leader, so any
//!   later leader starts after it was sent. That leader gives every lease its full time again, less
//!   the time for which [`IdleTimes`](super::IdleTimes) proves that it was not renewed.
//! - **Earlier leader.** It may believe that a lease has ended, but it can commit nothing.
//! - **Clocks.** No wall time is used, and no two nodes' readings are compared. A leap of the
//!   monotonic clock, or a pause of the process, counts as at most half a second. That clock is
//!   [not slewed](calamus_disk::clock), and each lease gets a thousandth extra for the error of its
//!   oscillator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use calamus_disk::ids::TxnId;

use super::led_time::SteadyClock;
use super::{LayerError, time_left};

/// The most leases that one call of [`LeaseClock::due`] looks at, and returns.
const LOOKED_AT: usize = 1024;
const RETURNED: usize = 256;

/// The leader's memory of when each lease was last renewed.
///
/// The layer's trees say which leases exist and how long they live. This may know more leases than
/// they do, so it needs no repair when staged changes are lost. Each `reading` is the node's
/// monotonic clock. [`LeaseTimes`](super::LeaseTimes) adds what a change of leader needs.
#[derive(Debug, Default)]
pub struct LeaseClock {
    /// Time without leaps and pauses.
    now: Duration,
    clock: SteadyClock,
    /// Not a hash table, which would stop all writes while it grows.
    leases: BTreeMap<u64, Times>,
    /// Each lease once, at its [`Times::check_at`].
    checks: BTreeSet<(Duration, u64)>,
    /// How often all leases were given their full time again, and when that last happened.
    restarts: u64,
    restarted: Duration,
    /// Whether the last search has stopped at [`LOOKED_AT`].
    is_behind: bool,
}

#[derive(Clone, Copy, Debug)]
struct Times {
    renewed: Duration,
    /// How long it had been idle at `renewed`, if that is when this node began to lead.
    inherited: Duration,
    /// It cannot have expired before this. A renewal leaves it alone, and so costs one lookup.
    check_at: Duration,
    /// The staged transaction that granted or ended it. An earlier state does not tell whether it
    /// exists.
    changed_by: TxnId,
    /// If the clock has had more restarts, the last of them replaces `renewed` and `inherited`.
    restarts: u64,
}

impl LeaseClock {
    /// For a node that begins to lead: gives these leases, and all that it knows, their full time
    /// again.
    pub fn restart(&mut self, reading: Duration, stored: impl IntoIterator<Item = u64>) {
        self.advance(reading);
        self.restarts += 1;
        self.restarted = self.now;
        for id in stored {
            self.adopt(id, Duration::ZERO, Duration::ZERO);
        }
    }

    /// Directly after [`Self::restart`]: shortens the time of leases that were idle under earlier
    /// leaders.
    pub fn inherit(&mut self, idle_times: impl IntoIterator<Item = (u64, Duration)>) {
        for (id, idle) in idle_times {
            if self.knows(id) {
                self.adopt(id, Duration::ZERO, idle);
            }
        }
    }

    /// Starts the time of a lease at the last restart, when it had been idle for `idle`. Its time to
    /// live is at least `least_ttl`. It must not have been granted or renewed since that restart.
    pub(super) fn adopt(&mut self, id: u64, least_ttl: Duration, idle: Duration) {
        let mut times = Times {
            renewed: self.restarted,
            inherited: idle,
            ..self.starting_now(TxnId(0))
        };
        times.check_at = times.deadline(least_ttl);
        if let Some(earlier) = self.leases.get(&id) {
            // A staged transaction may have granted the id again, with a shorter time.
            times.check_at = times.check_at.min(earlier.check_at);
            times.changed_by = earlier.changed_by;
        }
        self.set(id, times);
    }

    pub(super) fn knows(&self, id: u64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Whether the lease was granted, renewed or adopted since the last restart.
    pub(super) fn is_current(&self, id: u64) -> bool {
        self.leases
            .get(&id)
            .is_some_and(|times| times.restarts == self.restarts)
    }

    /// Starts the time of a lease that the transaction `txn` grants.
    pub fn grant(&mut self, reading: Duration, id: u64, txn: TxnId) {
        self.advance(reading);
        self.set(id, self.starting_now(txn));
    }

    /// Restarts the time of a lease.
    pub fn renew(&mut self, reading: Duration, id: u64) {
        self.advance(reading);
        match self.leases.get_mut(&id) {
            Some(times) if times.restarts == self.restarts => {
                times.renewed = self.now;
                times.inherited = Duration::ZERO;
            }
            // Its next check may be too late, because a load can replace a lease.
            earlier => {
                let changed_by = earlier.map_or(TxnId(0), |times| times.changed_by);
                self.grant(reading, id, changed_by);
            }
        }
    }

    /// Notes that the transaction `txn` ends a lease. It is forgotten once that is applied.
    pub fn end(&mut self, id: u64, txn: TxnId) {
        if let Some(times) = self.leases.get(&id).copied() {
            self.set(
                id,
                Times {
                    check_at: self.now,
                    changed_by: txn,
                    ..times
                },
            );
        }
    }

    /// How much is left of `ttl`.
    pub fn remaining(&mut self, reading: Duration, id: u64, ttl: Duration) -> Duration {
        self.advance(reading);
        let Some(times) = self.times(id) else {
            return ttl;
        };
        time_left(ttl, times.inherited).saturating_sub(self.now - times.renewed)
    }

    /// Whether a lease with this time to live may be ended now.
    pub fn has_expired(&mut self, reading: Duration, id: u64, ttl: Duration) -> bool {
        self.advance(reading);
        self.times(id)
            .is_some_and(|times| times.has_expired(ttl, self.now))
    }

    /// Returns leases that have expired. `ttl_of` reads a lease in the state after the transaction
    /// `applied`.
    ///
    /// # Errors
    /// Fails if `ttl_of` does.
    pub fn due(
        &mut self,
        reading: Duration,
        applied: TxnId,
        mut ttl_of: impl FnMut(u64) -> Result<Option<Duration>, LayerError>,
    ) -> Result<Vec<u64>, LayerError> {
        self.advance(reading);
        let now = self.now;
        let mut due = Vec::new();
        let soon = now + Duration::from_millis(1);
        self.is_behind = false;
        for _ in 0..LOOKED_AT {
            let Some(&(at, id)) = self.checks.first() else {
                return Ok(due);
            };
            if at > now || due.len() >= RETURNED {
                return Ok(due);
            }
            let times = self.times(id).expect("each check has its lease");
            let is_settled = times.changed_by <= applied;
            match ttl_of(id)?.map(|ttl| times.deadline(ttl)) {
                None if is_settled => {
                    self.checks.remove(&(at, id));
                    self.leases.remove(&id);
                }
                Some(deadline) if deadline > now && is_settled => self.set(
                    id,
                    Times {
                        check_at: deadline,
                        ..times
                    },
                ),
                deadline => {
                    if deadline.is_some_and(|deadline| deadline <= now) {
                        due.push(id);
                    }
                    self.set(
                        id,
                        Times {
                            check_at: soon,
                            ..times
                        },
                    );
                }
            }
        }
        self.is_behind = true;
        Ok(due)
    }

    /// Whether the last call of [`Self::due`] has left leases that it should have looked at.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    #[cfg(test)]
    pub(super) fn known(&self) -> usize {
        self.leases.len()
    }

    fn advance(&mut self, reading: Duration) {
        self.now = self.clock.advance(reading);
    }

    /// The times of a lease, with the effect of the last restart.
    fn times(&self, id: u64) -> Option<Times> {
        let mut times = *self.leases.get(&id)?;
        if times.restarts != self.restarts {
            times.renewed = self.restarted;
            times.inherited = Duration::ZERO;
        }
        Some(times)
    }

    fn starting_now(&self, changed_by: TxnId) -> Times {
        Times {
            renewed: self.now,
            inherited: Duration::ZERO,
            check_at: self.now,
            changed_by,
            restarts: self.restarts,
        }
    }

    fn set(&mut self, id: u64, times: Times) {
        if let Some(old) = self.leases.insert(id, times) {
            self.checks.remove(&(old.check_at, id));
        }
        self.checks.insert((times.check_at, id));
        assert_eq!(
            self.checks.len(),
            self.leases.len(),
            "each lease has exactly one check"
        );
    }
}

impl Times {
    fn has_expired(&self, ttl: Duration, now: Duration) -> bool {
        if now < self.deadline(ttl) {
            return false;
        }
        let idle = self.inherited.saturating_add(now - self.renewed);
        assert!(
            idle >= ttl.saturating_add(ttl / 1000),
            "a lease of {ttl:?} and its extra time are not over after {idle:?}"
        );
        true
    }
    fn deadline(&self, ttl: Duration) -> Duration {
        // The extra time counts from the last renewal, also if that was under an earlier leader.
        let inherited = self.inherited.saturating_sub(ttl / 1000);
        let extra = (ttl / 1000).saturating_sub(self.inherited);
        self.renewed
            .saturating_add(time_left(ttl, inherited))
            .saturating_add(extra)
    }
}
