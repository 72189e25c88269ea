//! How the consensus stops, and how its tasks learn of that.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::core::Core;
use super::stop_reason::cause_of_storage;
use crate::consensus::StopCause;

/// How long shutdown waits for openraft to stop.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(5);

impl Core {
    /// The reason why the core has stopped or was asked to stop, if any.
    pub(super) fn ended(&self) -> Option<String> {
        if let Some(why) = self.stop.get() {
            return Some(why);
        }
        let metrics = self.raft.metrics();
        let fatal = metrics.borrow_watched().running_state.clone().err()?;
        Some(fatal.to_string())
    }

    /// What has stopped the core, if it has stopped or was asked to.
    pub(crate) fn stop_cause(&self) -> Option<StopCause> {
        self.ended()?;
        let recorded = self.stop.cause().unwrap_or(StopCause::Other);
        if recorded != StopCause::Other {
            return Some(recorded);
        }
        if self.log_met_damage.load(Ordering::SeqCst) {
            return Some(StopCause::Damage);
        }
        let failure = self.engine.failure();
        Some(failure.as_ref().map_or(StopCause::Other, cause_of_storage))
    }

    /// Waits until the core has stopped, for whatever reason.
    pub(crate) async fn stopped(&self) {
        let mut seen = self.watch();
        while self.ended().is_none() {
            tokio::select! {
                more = self.changed(&mut seen) => if !more { return },
                () = self.stop.wait() => return,
            }
        }
    }

    /// Waits for `pause`. Returns `false` if the core stops first, which ends the loop of a
    /// background task.
    pub(crate) async fn runs_after(&self, pause: impl Future) -> bool {
        tokio::select! {
            _ = pause => true,
            () = self.stopped() => false,
        }
    }

    /// Stops the consensus. It counts as stopped immediately. If a hung disk blocks openraft, the
    /// wait times out.
    pub(crate) async fn shutdown(&self, why: &str) {
        self.shutdown_with_cause(StopCause::Other, why).await;
    }

    /// Like [`Self::shutdown`], for a known cause.
    pub(crate) async fn shutdown_with_cause(&self, cause: StopCause, why: &str) {
        self.stop.set_with_cause(cause, why);
        match tokio::time::timeout(SHUTDOWN_LIMIT, self.raft.try_shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "the consensus has failed before it was shut down")
            }
            Err(_) => tracing::error!("the consensus cannot shut down: a disk operation hangs"),
        }
    }
}
