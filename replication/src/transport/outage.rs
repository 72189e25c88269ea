//! Tells all databases that one of them could not connect to a node.
//!
//! A shared connection tries to connect once for each call, one call after the other. Without this, the
//! last of many followers would learn of a dead leader only after all those attempts.
//!
//! A wrong or outdated report costs as much as a failed attempt of one's own: a follower doubts its
//! leader until the next message, and only the doubts of a quorum lead to an election.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The streams of a dead node end within this time of each other, even on a busy follower.
const REPORT_LIFETIME: Duration = Duration::from_millis(100);

/// When one node was last found unreachable. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Outage(watch::Sender<Option<Instant>>);

impl Outage {
    pub(crate) fn report(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    /// Waits for a report, unless there is a recent one from the time that the node has been `silent_for`.
    pub(crate) async fn reported(&self, silent_for: Duration) {
        let began = Instant::now();
        let lifetime = silent_for.min(REPORT_LIFETIME);
        let is_recent = |at: Instant| at + lifetime > began;
        let mut reports = self.0.subscribe();
        // This holds the sender, so the wait cannot fail.
        let _ = reports.wait_for(|last| last.is_some_and(is_recent)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_reaches_those_who_wait_and_soon_expires_for_others() {
        let outage = Outage::default();
        let mut waiting = pin!(outage.reported(Duration::MAX));
        assert!(waiting.as_mut().now_or_never().is_none());

        outage.report();
        assert!(outage.reported(Duration::MAX).now_or_never().is_some());
        let after_a_message = outage.reported(Duration::ZERO);
        assert!(after_a_message.now_or_never().is_none());

        tokio::time::advance(REPORT_LIFETIME).await;
        assert!(outage.reported(Duration::MAX).now_or_never().is_none());
        assert!(waiting.now_or_never().is_some());
    }
}
