//! Memory for the node's own work, such as sorting the entries of an index.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::account::{Account, Link, Reservation};
use crate::budget::{Budget, Claim};
use crate::sizes::Lane;

/// A part of [`Lane::Large`] that one job holds until it drops this. A job may hold it for long, so
/// all jobs of a node together get at most a quarter of that lane.
pub struct WorkMemory {
    account: Account,
    budget: Arc<Budget>,
    reservation: Reservation,
    bytes: usize,
}

struct NoConnection;

impl Link for NoConnection {
    fn cut(&self) -> bool {
        false
    }
}

impl WorkMemory {
    /// It holds nothing at first.
    #[must_use]
    pub fn new(budget: &Arc<Budget>) -> WorkMemory {
        WorkMemory {
            account: Account::new(budget.client(), Arc::new(NoConnection)),
            budget: budget.clone(),
            reservation: Reservation::default(),
            bytes: 0,
        }
    }

    /// Grows to at least `bytes`, if that fits now and passes no waiting call. Otherwise it stays as
    /// it is, and returns `false`.
    pub fn try_cover(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        }
        let Some(call) = &self.account.0 else {
            unreachable!("the account has a budget");
        };
        let lane = Lane::Large;
        let more = bytes - self.bytes;
        let of_all_jobs = self.budget.work_bytes.fetch_add(more, Relaxed) + more;
        let fits = of_all_jobs <= self.budget.sizes.capacity(lane) / 4;
        if fits && self.reservation.try_grow(call, Claim { lane, bytes }) {
            self.bytes = bytes;
            return true;
        }
        self.budget.work_bytes.fetch_sub(more, Relaxed);
        false
    }
}

impl Drop for WorkMemory {
    fn drop(&mut self) {
        self.budget.work_bytes.fetch_sub(self.bytes, Relaxed);
    }
}
