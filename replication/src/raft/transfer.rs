//! Chooses a leader's successor, and transfers leadership to it.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_engine::replica::SpaceLevel;
use openraft::metrics::RaftMetrics;
use openraft::raft::TransferLeaderRequest;
use openraft::type_config::TypeConfigExt;

use super::core::{Core, PeerProgress};
use crate::types::{NO_NODE, RaftVote, TypeConfig};

impl Core {
    /// Whether member `id` accepts a heartbeat that is sent from now on. An earlier response may be
    /// from a process that has ended since.
    pub(crate) async fn answers_now(&self, id: u64) -> bool {
        let asked = TypeConfig::now();
        if self.raft.trigger().heartbeat().await.is_err() {
            return false;
        }
        let has_answered = |metrics: &RaftMetrics<TypeConfig>| {
            let sent = metrics.heartbeat.as_ref().and_then(|all| *all.get(&id)?);
            sent.is_some_and(|sent| *sent >= asked)
        };
        let wait = self.raft.wait(Some(self.config.election_timeout.end));
        wait.metrics(has_answered, "a new response").await.is_ok()
    }

    /// Transfers leadership to `to` and waits until another node leads. If none does within an
    /// election timeout, openraft lets this node campaign again.
    pub(crate) async fn transfer(&self, to: u64, limit: Duration) -> Result<(), String> {
        // A successor that has just restarted campaigns only after a message from this leader, and
        // a transfer ends the heartbeats.
        let heartbeat = self.raft.trigger().heartbeat().await;
        heartbeat.map_err(|error| error.to_string())?;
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

    /// Drops this node's lease for the leader of `vote`. Returns false if the core has stopped.
    pub(crate) async fn drop_lease(&self, vote: RaftVote) -> bool {
        self.restart_lease.end(&vote);
        // A transfer to no node has no other effect. openraft ignores it if the vote has changed.
        let transfer = TransferLeaderRequest::new(vote, NO_NODE, None);
        self.raft.handle_transfer_leader(transfer).await.is_ok()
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
