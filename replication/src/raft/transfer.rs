//! Chooses a leader's successor, and transfers leadership to it.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_engine::replica::SpaceLevel;
use openraft::metrics::RaftMetrics;

use super::core::{Core, PeerProgress, RaftRole};
use crate::types::TypeConfig;

impl Core {
    /// Transfers leadership to `to` and waits until another node leads.
    pub(crate) async fn transfer(&self, to: u64, limit: Duration) -> Result<(), String> {
        if let RaftRole::Elected { term } = self.role() {
            self.pending_transfer.begin(term);
        }
        self.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|error| error.to_string())?;
        self.recheck_leadership.notify_one();
        let id = self.metrics().id;
        let moved = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|leader| leader != id)
        };
        let waited = self
            .raft
            .wait(Some(limit))
            .metrics(moved, "leadership handed over")
            .await;
        waited.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Tries to transfer leadership to `to`, for one election timeout. A failure is only logged.
    pub(crate) async fn try_transfer(self, to: u64) {
        if let Err(error) = self.transfer(to, self.config.election_timeout.end).await {
            tracing::warn!(error, "leadership was not handed over");
        }
    }

    /// The best voter to transfer leadership to.
    pub(crate) fn successor(&self) -> Option<u64> {
        self.best_voter(|_, _| true)
    }

    /// The best voter to transfer leadership to, apart from `excluded`.
    pub(crate) fn successor_except(&self, excluded: &BTreeSet<u64>) -> Option<u64> {
        self.best_voter(|id, _| !excluded.contains(&id))
    }

    /// Among the other voters that responded recently and are `eligible`, the one with the longest
    /// matching log.
    fn best_voter(&self, eligible: impl Fn(u64, PeerProgress) -> bool) -> Option<u64> {
        let metrics = self.metrics();
        let fresh = self.config.heartbeat_interval * 3;
        let others = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.peers.this().0);
        others
            .map(|id| (self.progress(id), id))
            .filter(|(progress, id)| {
                progress.last_answer.is_some_and(|age| age <= fresh) && eligible(*id, *progress)
            })
            .max_by_key(|(progress, id)| (progress.matched, *id))
            .map(|(_, id)| id)
    }

    /// The best successor among the voters that have enough free space and little lag.
    pub(crate) fn successor_with_space(&self) -> Option<u64> {
        let last = self.last_log_index()?.0;
        self.best_voter(|id, progress| {
            let matched = progress.matched.map_or(0, |matched| matched.0);
            if last.saturating_sub(matched) > self.config.promotion_lag_entries {
                return false;
            }
            let fresh = self.config.heartbeat_interval * 3;
            self.peers.spaces.level(id, fresh) == Some(SpaceLevel::Normal)
        })
    }
}
