//! Slows writers to the speed of the running checkpoint.
//!
//! A checkpoint frees memory only when it ends. Faster writers would reach the limit early, and
//! then stall for all the rest of it. So the memory that is left at its start is handed out as it
//! writes its pages: many short waits replace the long one.
//!
//! The brake delays a batch by at most [`LONGEST_DELAY`], so it never causes an error, even if the
//! checkpoint hangs.

use std::time::{Duration, Instant};

use super::PagesWritten;

/// The longest time between two batches that the brake causes.
pub(crate) const LONGEST_DELAY: Duration = Duration::from_millis(50);
/// The share of the remaining memory that writers get at once. It exceeds the lag that the pacer
/// allows, so a checkpoint never pauses while writers wait for it.
const ADVANCE_PERCENT: usize = 15;
/// The share that follows with the pages. The rest lasts until the checkpoint has ended.
const EARNED_PERCENT: usize = 80;

/// The memory that writers may use during one checkpoint. All sizes are bytes of page versions.
pub(crate) struct Brake {
    start: usize,
    limit: usize,
    earned_percent: usize,
    last_batch: Instant,
}

impl Brake {
    /// Returns `None` if no memory is left to hand out.
    pub(super) fn new(used: usize, limit: usize, now: Instant) -> Option<Self> {
        if used >= limit {
            return None;
        }
        Some(Self {
            // Below half the limit, memory is not short.
            start: used.max(limit / 2),
            limit,
            earned_percent: 0,
            last_batch: now,
        })
    }

    pub(super) fn note_progress(&mut self, progress: PagesWritten) {
        self.earned_percent = EARNED_PERCENT * progress.written / progress.all.max(1);
    }

    pub(crate) fn note_batch(&mut self, now: Instant) {
        self.last_batch = now;
    }

    /// Whether the next batch must wait.
    pub(crate) fn holds(&self, used: usize, now: Instant) -> bool {
        let allowed =
            self.start + (self.limit - self.start) / 100 * (ADVANCE_PERCENT + self.earned_percent);
        used > allowed && now < self.last_batch + LONGEST_DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_handed_out_as_pages_are_written() {
        let now = Instant::now();
        let mut brake = Brake::new(300, 2_000, now).unwrap();
        for (written, allowed) in [(0, 1_150), (5, 1_550), (10, 1_950)] {
            brake.note_progress(PagesWritten { written, all: 10 });
            assert!(
                !brake.holds(allowed, now) && brake.holds(allowed + 1, now),
                "after {written} pages"
            );
        }
        assert!(Brake::new(2_500, 2_000, now).is_none());
    }

    #[test]
    fn a_hanging_checkpoint_only_delays_batches() {
        let began = Instant::now();
        let mut brake = Brake::new(1_000, 2_000, began).unwrap();
        let later = began + LONGEST_DELAY;
        assert!(brake.holds(1_900, began) && !brake.holds(1_900, later));
        brake.note_batch(later);
        assert!(brake.holds(1_900, later));
    }
}
