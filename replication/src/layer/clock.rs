//! When leases end.
//!
//! # Why no living lease ends early
//!
//! A lease is *living* for its time to live, counted from the moment at which its client sent the last request that was
//! granted or renewed.
//!
//! - **Same leader.** It reads its clock after the request has arrived, and ends the lease only a time to live later. The
//!   end is a transaction that checks this again, in the same order as the renewals.
//! - **Later leader.** A renewal is answered only after a quorum has confirmed its leader, so any later leader starts
//!   after it was sent. That leader gives every lease its full time again.
//! - **Earlier leader.** It may believe that a lease has ended, but it can commit nothing.
//! - **Clocks.** No wall time is used, and no reading is stored or sent. A leap of the monotonic clock, or a pause of the
//!   process, counts as at most [`MAX_STEP`]. Each lease gets a thousandth extra, twice what time daemons may slew.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use calamus_disk::ids::TxnId;

use super::LayerError;

/// The most time that passes between two readings. The leader takes one ten times a second.
const MAX_STEP: Duration = Duration::from_millis(500);
/// The most leases that one call of [`LeaseClock::due`] looks at, and returns.
const LOOKED_AT: usize = 1024;
const RETURNED: usize = 256;

/// The leader's memory of when each lease was last renewed.
///
/// The layer's trees say which leases exist and how long they live. This may know more leases than they do, so it needs
/// no repair when staged changes are lost. Each `reading` is the node's monotonic clock.
#[derive(Debug, Default)]
pub struct LeaseClock {
    /// Time without leaps and pauses.
    now: Duration,
    last_reading: Option<Duration>,
    leases: HashMap<u64, Times>,
    /// Each lease once, at its [`Times::check_at`].
    checks: BTreeSet<(Duration, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Times {
    renewed: Duration,
    /// It cannot have expired before this. A renewal leaves it alone, and so costs one lookup.
    check_at: Duration,
    /// The staged transaction that granted or ended it. An earlier state does not tell whether it exists.
    changed_by: TxnId,
}

impl LeaseClock {
    /// For a node that begins to lead: gives these leases, and all that it knows, their full time again.
    pub fn restart(&mut self, reading: Duration, stored: impl IntoIterator<Item = u64>) {
        self.advance(reading);
        // Another leader may have granted an id again, with a shorter time.
        self.leases.values_mut().for_each(|times| (times.renewed, times.check_at) = (self.now, self.now));
        self.checks = self.leases.keys().map(|id| (self.now, *id)).collect();
        stored.into_iter().for_each(|id| self.renew(reading, id));
    }

    /// Starts the time of a lease that the transaction `txn` grants.
    pub fn grant(&mut self, reading: Duration, id: u64, txn: TxnId) {
        self.advance(reading);
        self.set(id, Times { renewed: self.now, check_at: self.now, changed_by: txn });
    }

    /// Restarts the time of a lease.
    pub fn renew(&mut self, reading: Duration, id: u64) {
        self.advance(reading);
        match self.leases.get_mut(&id) {
            Some(times) => times.renewed = self.now,
            None => self.grant(reading, id, TxnId(0)),
        }
    }

    /// Notes that the transaction `txn` ends a lease. It is forgotten once that is applied.
    pub fn end(&mut self, id: u64, txn: TxnId) {
        if let Some(times) = self.leases.get(&id).copied() {
            self.set(id, Times { check_at: self.now, changed_by: txn, ..times });
        }
    }

    /// How much is left of `ttl`.
    pub fn remaining(&mut self, reading: Duration, id: u64, ttl: Duration) -> Duration {
        self.advance(reading);
        self.leases.get(&id).map_or(ttl, |times| ttl.saturating_sub(self.now - times.renewed))
    }

    /// Whether a lease with this time to live may be ended now.
    pub fn has_expired(&mut self, reading: Duration, id: u64, ttl: Duration) -> bool {
        self.advance(reading);
        self.leases.get(&id).is_some_and(|times| times.deadline(ttl) <= self.now)
    }

    /// Returns leases that have expired. `ttl_of` reads a lease in the state after the transaction `applied`.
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
        let (now, mut due) = (self.now, Vec::new());
        let soon = now + Duration::from_millis(1);
        for _ in 0..LOOKED_AT {
            let Some(&(at, id)) = self.checks.first().filter(|(at, _)| *at <= now && due.len() < RETURNED) else {
                break;
            };
            let times = self.leases[&id];
            let is_settled = times.changed_by <= applied;
            match ttl_of(id)?.map(|ttl| times.deadline(ttl)) {
                None if is_settled => {
                    self.checks.remove(&(at, id));
                    self.leases.remove(&id);
                }
                Some(deadline) if deadline > now && is_settled => self.set(id, Times { check_at: deadline, ..times }),
                deadline => {
                    due.extend(deadline.filter(|deadline| *deadline <= now).map(|_| id));
                    self.set(id, Times { check_at: soon, ..times });
                }
            }
        }
        Ok(due)
    }

    #[cfg(test)]
    pub(super) fn known(&self) -> usize {
        self.leases.len()
    }

    fn advance(&mut self, reading: Duration) {
        let last = self.last_reading.unwrap_or(reading);
        self.now += reading.saturating_sub(last).min(MAX_STEP);
        self.last_reading = Some(last.max(reading));
    }

    fn set(&mut self, id: u64, times: Times) {
        if let Some(old) = self.leases.insert(id, times) {
            self.checks.remove(&(old.check_at, id));
        }
        self.checks.insert((times.check_at, id));
    }
}

impl Times {
    fn deadline(&self, ttl: Duration) -> Duration {
        self.renewed.saturating_add(ttl).saturating_add(ttl / 1000)
    }
}
