//! Why the consensus has stopped. The core, its storage and its network share one such record.

use calamus_disk::error::StorageError;
use tokio::sync::watch;

use crate::consensus::StopCause;

/// The first reason why this node stopped. Tasks wait on this rather than on the core, which may be
/// blocked.
#[derive(Clone, Default)]
pub struct StopReason(watch::Sender<Option<(StopCause, String)>>);

impl StopReason {
    /// Records `why`, unless a reason is already set.
    pub fn set(&self, why: impl Into<String>) {
        self.set_with_cause(StopCause::Other, why);
    }

    /// Like [`Self::set`], for a known cause.
    pub(crate) fn set_with_cause(&self, cause: StopCause, why: impl Into<String>) {
        self.0.send_if_modified(|reason| {
            let first = reason.is_none();
            if first {
                *reason = Some((cause, why.into()));
            }
            first
        });
    }

    #[must_use]
    pub fn get(&self) -> Option<String> {
        self.0.borrow().as_ref().map(|(_, why)| why.clone())
    }

    pub(crate) fn cause(&self) -> Option<StopCause> {
        self.0.borrow().as_ref().map(|(cause, _)| *cause)
    }

    /// Waits until a reason is set.
    pub(crate) async fn wait(&self) {
        let mut reason = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = reason.wait_for(Option::is_some).await;
    }
}

pub(super) fn cause_of_storage(error: &StorageError) -> StopCause {
    if error.damage().is_some() {
        StopCause::Damage
    } else {
        StopCause::Other
    }
}
