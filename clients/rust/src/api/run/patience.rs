//! How long a commit waits for clones of a transaction that outlive the closure.
//!
//! A clone may belong to a task that will write, or may merely be kept. Only time tells these apart,
//! and a program that keeps its clones must not pay much for that in every run. So each place that
//! calls `run` has one allowance for the life of the process, which only needless waits use up.

use std::collections::BTreeMap;
use std::panic::Location;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const ALLOWANCE: Duration = Duration::from_secs(2);
/// A wait of this length needs no allowance.
const FREE_WAIT: Duration = Duration::from_millis(100);

static SPENT: Mutex<BTreeMap<Patience, Duration>> = Mutex::new(BTreeMap::new());

/// The allowance of one place in the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Patience(&'static Location<'static>);

impl Patience {
    #[track_caller]
    pub fn of_caller() -> Patience {
        Patience(Location::caller())
    }

    pub fn longest_wait(self) -> Duration {
        let spent = all_spent().get(&self).copied().unwrap_or_default();
        (FREE_WAIT + ALLOWANCE).saturating_sub(spent)
    }

    /// Notes a needless wait. Returns the part of it that came from the allowance.
    pub fn spend(self, waited: Duration) -> Duration {
        let mut all = all_spent();
        let spent = all.entry(self).or_default();
        let left = ALLOWANCE.saturating_sub(*spent);
        let cost = waited.saturating_sub(FREE_WAIT).min(left);
        *spent += cost;
        cost
    }

    /// The program has cancelled a wait. Its timeout may be shorter even than the free wait.
    pub fn exhaust(self) {
        all_spent().insert(self, FREE_WAIT + ALLOWANCE);
    }

    /// A late use has shown that the clones of this place are worth the wait.
    pub fn renew(self) {
        all_spent().remove(&self);
    }
}

fn all_spent() -> MutexGuard<'static, BTreeMap<Patience, Duration>> {
    SPENT.lock().unwrap_or_else(PoisonError::into_inner)
}
