//! Makes a client's writes wait until its new watches know their start position. Otherwise a watch
//! could miss a write that the client makes after creating it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

/// The longest that writes wait for a start position. If the cluster cannot serve a read in this
/// time, it cannot commit either.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);

/// Counts a client's watches that are still fetching their start position.
#[derive(Debug, Default)]
pub(crate) struct StartingWatches {
    running: AtomicUsize,
    ended: Notify,
}

/// Counts one watch until it is dropped.
pub(crate) struct StartGuard(Arc<StartingWatches>);

impl Drop for StartGuard {
    fn drop(&mut self) {
        let running_before = self.0.running.fetch_sub(1, Ordering::SeqCst);
        if running_before == 1 {
            self.0.ended.notify_waiters();
        }
    }
}

impl StartingWatches {
    pub fn begin(self: &Arc<Self>) -> StartGuard {
        self.running.fetch_add(1, Ordering::SeqCst);
        StartGuard(self.clone())
    }

    /// Waits until all start positions are known, but for at most a third of a write's deadline.
    pub async fn wait_for_all(&self, deadline: Duration) {
        if self.running.load(Ordering::SeqCst) == 0 {
            return;
        }
        let over = async {
            loop {
                // Created before the check, so that it cannot miss a `notify_waiters`.
                let ended = self.ended.notified();
                if self.running.load(Ordering::SeqCst) == 0 {
                    return;
                }
                ended.await;
            }
        };
        let _ = timeout(MAX_WAIT.min(deadline / 3), over).await;
    }
}
