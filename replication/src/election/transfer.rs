//! Chooses a leader's successor, and transfers leadership to it.
//!
//! A leader accepts no transactions during a transfer. It therefore transfers only to a voter that
//! has just responded and lacks few entries, which the voter receives before it campaigns. A
//! transfer on request also needs a link that carries large packets, so the spreading of leaders gives
//! no database back to a node that had to step aside.
//!
//! A voter that needs a frame that is damaged on the leader is never chosen. It could not catch up, so
//! the leader would win the election again. Each such term would also restart the tests of `progress`,
//! so the leader would never step aside.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::ids::LogIndex;
use calamus_engine::replica::SpaceLevel;
use openraft::metrics::RaftMetrics;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;

use super::progress::ping_large;
use crate::error::NodeError;
use crate::raft::core::Core;
use crate::raft::view::PeerProgress;
use crate::transport::large_ping::Echo;
use crate::types::TypeConfig;
use crate::types::members::members;

/// A member is unresponsive after this many heartbeat intervals and a round trip without a response.
const FRESH_HEARTBEATS: u32 = 3;

/// A transfer is reported as failed after this many of the longest election timeouts.
const TRANSFER_TIMEOUTS: u32 = 3;

impl Core {
    /// The greatest age of the last response at which member `id` is responsive. It gets one
    /// heartbeat at a time, so its responses are at least a round trip apart.
    fn response_limit(&self, id: u64) -> Duration {
        let measured = self.last_round_trip(id).unwrap_or_default();
        let round_trip = measured.min(self.config.election_timeout.start);
        self.config.heartbeat_interval * FRESH_HEARTBEATS + round_trip
    }

    /// Whether member `id` has answered this leader's last heartbeats.
    pub(crate) fn is_responsive(&self, id: u64) -> bool {
        let last_answer = self.progress(id).last_answer;
        last_answer.is_some_and(|age| age <= self.response_limit(id))
    }

    /// Whether member `id` accepts a heartbeat that is sent from now on. An earlier response may be
    /// from a process that has ended since.
    pub(crate) async fn answers_now(&self, id: u64) -> bool {
        let asked = TypeConfig::now();
        if self.raft.trigger().heartbeat().await.is_err() {
            return false;
        }
        let has_answered =
            |metrics: &RaftMetrics<TypeConfig>| has_answered_since(metrics, id, asked);
        let wait = self.raft.wait(Some(self.config.election_timeout.end));
        wait.metrics(has_answered, "a new response").await.is_ok()
    }

    /// Transfers leadership to `to` and waits until another node leads. If none does within an
    /// election timeout, openraft lets this node campaign again. Its pre-vote ends the followers'
    /// leases, which the probes of reads have renewed meanwhile.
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

    /// The best voter to transfer leadership to.
    pub(crate) fn successor(&self) -> Option<u64> {
        self.best_voter(|_, _| true)
    }

    /// Like [`Self::successor`], but prefers a voter that accepts a new heartbeat. One that has
    /// just stopped still looks responsive, and a transfer to it would cost an election timeout.
    ///
    /// It waits for one that has as long a log as the best, but only while that may still answer.
    async fn live_successor(&self) -> Option<u64> {
        let best = self.successor()?;
        let longest = self.progress(best).matched;
        let membership = self.membership();
        let equals: Vec<u64> = membership
            .voter_ids()
            .filter(|id| *id != self.peers.this().0 && self.progress(*id).matched >= longest)
            .collect();

        let asked = TypeConfig::now();
        self.raft.trigger().heartbeat().await.ok()?;
        let has_answer = |metrics: &RaftMetrics<TypeConfig>| {
            equals
                .iter()
                .any(|id| has_answered_since(metrics, *id, asked))
        };
        let wait = self.raft.wait(Some(self.response_limit(best)));
        // After a timeout, a voter with a shorter log may have answered.
        let _ = wait.metrics(has_answer, "a successor's response").await;

        let metrics = self.metrics();
        let live = self.best_voter(|id, _| has_answered_since(&metrics, id, asked));
        Some(live.unwrap_or(best))
    }

    /// The best voter to transfer leadership to, apart from `excluded`.
    pub(crate) fn successor_except(&self, excluded: &BTreeSet<u64>) -> Option<u64> {
        self.best_voter(|id, _| !excluded.contains(&id))
    }

    /// Among the other voters that responded recently, can catch up and are `eligible`, the one with
    /// the longest matching log.
    fn best_voter(&self, eligible: impl Fn(u64, PeerProgress) -> bool) -> Option<u64> {
        let metrics = self.metrics();
        let others = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.peers.this().0);
        others
            .map(|id| (self.progress(id), id))
            .filter(|(progress, id)| self.is_responsive(*id) && eligible(*id, *progress))
            .filter(|(_, id)| !self.needs_damaged_frame(*id))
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
            let fresh = self.response_limit(id);
            self.peers.spaces.level(id, fresh) == Some(SpaceLevel::Normal)
        })
    }
}

/// Whether member `id` has accepted a request that was sent at `asked` or later.
fn has_answered_since(
    metrics: &RaftMetrics<TypeConfig>,
    id: u64,
    asked: InstantOf<TypeConfig>,
) -> bool {
    let sent = metrics.heartbeat.as_ref().and_then(|all| *all.get(&id)?);
    sent.is_some_and(|sent| *sent >= asked)
}

/// Transfers leadership to the voter named `to`, or to the best successor if `to` is empty. Returns
/// the voter's name.
pub(crate) async fn to_named(core: &Core, to: &str) -> Result<String, NodeError> {
    if !core.is_elected() {
        return Err(NodeError::NotLeader {
            leader: core.leader(),
        });
    }
    let members = members(core.metrics().committed_membership_config.membership());
    let target = if to.is_empty() {
        let refusal = || NodeError::Refused("no other voter answers and can catch up".to_owned());
        core.live_successor().await.ok_or_else(refusal)?
    } else {
        let named = members
            .iter()
            .find(|member| member.name == to && member.voter);
        named
            .ok_or_else(|| NodeError::Refused(format!("no voter is called {to:?}")))?
            .raft_id
    };
    let name = members
        .iter()
        .find(|member| member.raft_id == target)
        .map_or_else(String::new, |m| m.name.clone());
    if target == core.peers.this().0 {
        return Ok(name);
    }
    let fresh = core.response_limit(target);
    let max_lag = core.config.promotion_lag_entries;
    let able = check_progress(core.progress(target), core.last_log_index(), fresh, max_lag);
    if !core.config.fail_points().is_set("transfer_blindly") {
        able.map_err(|why| NodeError::Refused(format!("{name} {why}")))?;
        if core.needs_damaged_frame(target) {
            return Err(NodeError::Refused(format!(
                "{name} lacks a frame that is damaged on the leader; wait for its repair"
            )));
        }
        if !core.answers_now(target).await {
            return Err(NodeError::Refused(format!("{name} does not answer")));
        }
        if ping_large(core, target).await == Echo::Missing {
            return Err(NodeError::Refused(format!(
                "{name} answers only small messages; check the MTU of its link"
            )));
        }
    }
    let limit = core.config.election_timeout.end * TRANSFER_TIMEOUTS;
    let moved = core.transfer(target, limit).await;
    moved.map_err(|_| NodeError::Timeout {
        waited: limit,
        what: format!("{name} has not taken over"),
    })?;
    Ok(name)
}

/// Checks that a voter can take over at once. The error continues a sentence that begins with the
/// voter's name.
fn check_progress(
    progress: PeerProgress,
    last: Option<LogIndex>,
    fresh: Duration,
    most: u64,
) -> Result<(), String> {
    if progress.last_answer.is_none_or(|age| age > fresh) {
        return Err("does not answer".to_owned());
    }
    let count = |index: Option<LogIndex>| index.map_or(0, |index| index.0 + 1);
    let lacks = count(last).saturating_sub(count(progress.matched));
    if lacks > most {
        return Err(format!(
            "lacks {lacks} entries, and may lack {most}; wait until it has them"
        ));
    }
    Ok(())
}

/// If this node leads, stops accepting proposals and tries to transfer leadership.
pub(crate) async fn hand_over(core: &Core) {
    if !core.is_elected() {
        return;
    }
    core.refuse_proposals(true);
    if let Some(successor) = core.live_successor().await {
        core.clone().try_transfer(successor).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_or_lagging_voter_cannot_take_over() {
        let fresh = Duration::from_millis(300);
        let may = |answered: Option<u64>, matched: Option<u64>| {
            let progress = PeerProgress {
                matched: matched.map(LogIndex),
                last_answer: answered.map(Duration::from_millis),
            };
            check_progress(progress, Some(LogIndex(1_000)), fresh, 256)
        };
        assert_eq!(may(Some(300), Some(744)), Ok(()));
        assert!(
            may(Some(301), Some(1_000))
                .unwrap_err()
                .contains("does not answer")
        );
        assert!(
            may(None, Some(1_000))
                .unwrap_err()
                .contains("does not answer")
        );
        assert!(
            may(Some(0), Some(743))
                .unwrap_err()
                .contains("lacks 257 entries")
        );
        assert!(
            may(Some(0), None)
                .unwrap_err()
                .contains("lacks 1001 entries")
        );
        assert_eq!(
            check_progress(
                PeerProgress {
                    matched: None,
                    last_answer: Some(fresh)
                },
                Some(LogIndex(255)),
                fresh,
                256
            ),
            Ok(())
        );
    }
}
