//! Makes a follower forward a backlog of writes a few at a time, while its database has only a share of
//! the node.
//!
//! Serving a client's call costs the follower more than executing its write costs the leader, also
//! when the writes travel in batches. So a backlog would not wait in the leader's merger, which
//! [takes turns](crate::Node::set_share), but among the tasks of the follower. Every call of another
//! database would then wait behind all of it, at each of its steps.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::Node;

/// With all of a thread, a database could have so many writes under way.
const WRITES_OF_A_THREAD: u32 = 160;
/// A write takes this many permits, divided by the percentage of its database.
const WRITE_PERMITS: u32 = 2000;
/// Without a leader no write ends, and the others must still get their errors in time.
const LONGEST_WAIT: Duration = Duration::from_secs(2);

pub(super) struct ForwardTurns {
    /// As in [`Node::set_share`].
    percent: AtomicU32,
    permits: Semaphore,
}

impl Default for ForwardTurns {
    fn default() -> ForwardTurns {
        ForwardTurns {
            percent: AtomicU32::new(0),
            permits: Semaphore::new((WRITES_OF_A_THREAD * WRITE_PERMITS / 100) as usize),
        }
    }
}

impl ForwardTurns {
    pub fn set_share(&self, percent: u32) {
        self.percent.store(percent, Relaxed);
    }

    /// The permits of one write; `None` without a limit.
    fn permits_of_write(&self) -> Option<u32> {
        let percent = self.percent.load(Relaxed);
        (1..100).contains(&percent).then(|| WRITE_PERMITS / percent)
    }

    async fn wait(&self, permits: u32) -> Option<SemaphorePermit<'_>> {
        let acquiring = self.permits.acquire_many(permits);
        tokio::time::timeout(LONGEST_WAIT, acquiring)
            .await
            .ok()?
            .ok()
    }
}

impl Node {
    /// Waits until a client's write may be sent to the leader. Hold the result until its answer.
    #[doc(hidden)]
    pub async fn turn_to_forward(&self) -> Option<SemaphorePermit<'_>> {
        let turns = &self.inner.forward_turns;
        let permits = turns.permits_of_write()?;
        if self.leads() {
            return None;
        }
        Box::pin(turns.wait(permits)).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_writes_under_way_follow_the_share_and_none_waits_for_long() {
        let turns = ForwardTurns::default();
        for (percent, expected) in [(20, 32), (40, 64), (1, 1)] {
            turns.set_share(percent);
            let permits = turns.permits_of_write().unwrap();
            let take = || tokio::task::unconstrained(turns.wait(permits)).now_or_never();
            let under_way: Vec<_> = std::iter::from_fn(take).collect();
            assert_eq!(under_way.len(), expected);
            assert!(turns.wait(permits).await.is_none());
        }
        turns.set_share(100);
        assert_eq!(turns.permits_of_write(), None);
    }
}
