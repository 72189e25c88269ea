//! When a mapped page is verified again.
//!
//! The kernel may evict a verified page and read it back rotten, and tells no one. A leader that changed such a page would seal
//! the damage under a new checksum, and all followers would stop at its frame, because their sound pages give another one. So a
//! verification holds only for [`PERIOD_MILLIS`]: a page in use stays in memory that long, and hot pages cost little.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use calamus_disk::ids::PageNumber;

const PERIOD_MILLIS: u128 = 8;
/// Pages that share a slot are only verified more often.
const SLOTS: usize = 1024;

/// The pages that were verified in the current period.
pub(super) struct Recheck {
    began: Instant,
    /// The period, counted from 1, in the upper half of each, and the page number in the lower.
    slots: Box<[AtomicU64]>,
}

impl Recheck {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Whether the page was found sound in this period, or `verify` finds it so now.
    pub(super) fn passes(&self, number: PageNumber, verify: impl FnOnce() -> bool) -> bool {
        let period = (self.began.elapsed().as_millis() / PERIOD_MILLIS + 1) as u64;
        let (slot, stamp) = (&self.slots[number.0 as usize % SLOTS], period << 32 | u64::from(number.0));
        if slot.load(Ordering::Relaxed) != stamp {
            if !verify() {
                return false;
            }
            slot.store(stamp, Ordering::Relaxed);
        }
        true
    }
}
