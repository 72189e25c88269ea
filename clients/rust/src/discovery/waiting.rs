//! The reason why calls wait. It is reported when it changes, and kept for error messages.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Why a client's calls are waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// The reason, for programs.
    pub reason: WaitingReason,
    /// The reason for people, with the names and addresses of the nodes involved.
    pub message: String,
}

/// Why calls wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WaitingReason {
    /// No node answers.
    Unreachable,
    /// Another cluster answers at every address.
    OtherCluster,
    /// Too few voters can reach each other.
    NoQuorum,
    /// There is a quorum, but no leader yet.
    NoLeader,
    /// The cluster rejects the call temporarily.
    Refused,
    /// The cluster is healthy, but the call takes long.
    Slow,
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Waiting {
    pub(crate) fn log(&self) {
        match self.reason {
            WaitingReason::Slow => tracing::debug!("waiting: {self}"),
            _ => tracing::warn!("waiting: {self}"),
        }
    }
}

/// The latest diagnosis, and the callback that reports it.
pub(crate) struct Diagnostics {
    report: Box<dyn Fn(&Waiting) + Send + Sync>,
    /// When the last diagnosis ended. Locked while one runs.
    pub(super) diagnosed_at: tokio::sync::Mutex<Option<Instant>>,
    found: Mutex<Option<(Instant, Waiting)>>,
    /// The last retryable error.
    refused: Mutex<Option<(Instant, String)>>,
}

impl fmt::Debug for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waits")
            .field("found", &self.found)
            .finish_non_exhaustive()
    }
}

impl Diagnostics {
    pub fn new(report: impl Fn(&Waiting) + Send + Sync + 'static) -> Diagnostics {
        Diagnostics {
            report: Box::new(report),
            diagnosed_at: tokio::sync::Mutex::default(),
            found: Mutex::default(),
            refused: Mutex::default(),
        }
    }

    /// Records a retryable error.
    pub fn refused(&self, message: &str) {
        *self.refused.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((Instant::now(), message.to_owned()));
    }

    /// The reason diagnosed since `begun`, if it adds anything to the call's own error.
    pub fn found_since(&self, begun: Instant) -> Option<Waiting> {
        let found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, waiting) = found.as_ref()?;
        let is_useful = !matches!(waiting.reason, WaitingReason::Slow | WaitingReason::Refused);
        if *at < begun || !is_useful {
            return None;
        }
        Some(waiting.clone())
    }

    /// The message of the last retryable error, unless it is older than `limit`.
    pub(super) fn refused_within(&self, limit: Duration) -> Option<String> {
        let refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, message) = refused.as_ref()?;
        if at.elapsed() >= limit {
            return None;
        }
        Some(message.clone())
    }

    pub(super) fn note(&self, waiting: Option<Waiting>) {
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        let known = found.as_ref().map(|(_, known)| known.clone());
        *found = waiting.clone().map(|waiting| (Instant::now(), waiting));
        drop(found);

        if let Some(waiting) = waiting
            && known.as_ref() != Some(&waiting)
        {
            (self.report)(&waiting);
        }
    }
}
