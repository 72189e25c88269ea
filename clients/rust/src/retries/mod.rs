//! Turns attempts on single nodes into a call on the cluster, which ends within its deadline.

mod attempts;
pub(crate) mod boxed;
pub(crate) mod call;
mod reads;
pub(crate) mod starting_watches;
mod writes;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::discovery::Discovery;
use crate::model::options::Options;
use crate::retries::starting_watches::StartingWatches;
use crate::transport::attempt_error::AttemptError;

/// Limits concurrent hedged reads, so that a slow cluster does not receive every read twice.
const MAX_HEDGED_READS: usize = 8;

/// Runs the calls of a client and its clones.
#[derive(Debug)]
pub(crate) struct Retrier {
    pub discovery: Arc<Discovery>,
    pub options: Options,
    /// How old the data of its reads may be.
    pub max_age_ms: Option<u32>,
    pub starting_watches: Arc<StartingWatches>,
    hedged_reads: Arc<Semaphore>,
}

impl Retrier {
    pub(crate) fn new(discovery: Arc<Discovery>, options: Options) -> Retrier {
        Retrier {
            discovery,
            options,
            max_age_ms: None,
            starting_watches: Arc::default(),
            hedged_reads: Arc::new(Semaphore::new(MAX_HEDGED_READS)),
        }
    }

    /// Returns a retrier that shares everything with this one but its options.
    pub(crate) fn with_options(&self, options: Options) -> Retrier {
        Retrier {
            discovery: self.discovery.clone(),
            options,
            max_age_ms: self.max_age_ms,
            starting_watches: self.starting_watches.clone(),
            hedged_reads: self.hedged_reads.clone(),
        }
    }

    /// Adds the reason why the call had to wait to its error message.
    pub(crate) fn explained(&self, mut error: AttemptError, begun: Instant) -> AttemptError {
        if error.retryable
            && let Some(waiting) = self.discovery.diagnostics.found_since(begun)
            && !error.failure.message.contains(&waiting.message)
        {
            error.failure.message = format!("{}; {waiting}", error.failure.message);
        }
        error
    }
}
