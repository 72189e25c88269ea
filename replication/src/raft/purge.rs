//! Tells openraft about checkpoints, and lets it purge the log. `cluster::trimming` decides when.

use std::time::Duration;

use calamus_disk::ids::{LogId, LogIndex};
use openraft::metrics::RaftMetrics;

use super::core::Core;
use crate::types::{TypeConfig, to_log_id};

impl Core {
    /// The log id of the newest declared snapshot.
    pub(crate) fn declared_snapshot(&self) -> Option<LogId> {
        self.metrics().snapshot.as_ref().map(to_log_id)
    }

    /// Declares a finished checkpoint as openraft's snapshot, and waits until openraft reports it.
    pub(crate) async fn declare_snapshot(&self, checkpointed: LogId) -> Result<(), String> {
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|error| error.to_string())?;
        let known = |metrics: &RaftMetrics<TypeConfig>| {
            metrics
                .snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.index() >= checkpointed.index.0)
        };
        // openraft ignores the trigger while it builds a snapshot. After a timeout, the next
        // trimming pass retries.
        let _ = self
            .raft
            .wait(Some(Duration::from_secs(2)))
            .metrics(known, "checkpoint declared")
            .await;
        Ok(())
    }

    /// Allows openraft to purge up to and including `upto`.
    pub(crate) async fn purge(&self, upto: LogIndex) -> Result<(), String> {
        self.raft
            .trigger()
            .purge_log(upto.0)
            .await
            .map_err(|error| error.to_string())
    }
}
