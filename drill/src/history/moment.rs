//! Unique timestamps and the clock that issues them.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

/// Nanoseconds since the clock was created. No two moments of a clock are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Moment(pub u64);

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:09} s",
            self.0 / 1_000_000_000,
            self.0 % 1_000_000_000
        )
    }
}

/// A monotonic clock that never returns the same moment twice. Clones share their state, so their
/// moments are comparable.
#[derive(Clone, Debug)]
pub struct Clock {
    began: Instant,
    last: Arc<AtomicU64>,
}

impl Clock {
    /// Creates a clock that starts now.
    pub fn new() -> Clock {
        Clock {
            began: Instant::now(),
            last: Arc::new(AtomicU64::new(0)),
        }
    }

    /// Returns the current moment, which is at least one nanosecond after the previous one.
    ///
    /// A call that happens after another call gets a greater moment, because all updates of one
    /// atomic are totally ordered.
    pub fn now(&self) -> Moment {
        let read = u64::try_from(self.began.elapsed().as_nanos())
            .expect("a process does not run for 584 years");
        let next = |last: u64| Some(read.max(last + 1));
        let last = self
            .last
            .try_update(Ordering::AcqRel, Ordering::Acquire, next)
            .expect("`next` never fails");
        Moment(read.max(last + 1))
    }
}

impl Default for Clock {
    fn default() -> Clock {
        Clock::new()
    }
}
