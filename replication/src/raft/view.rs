//! What openraft reports: this node's role, the leader, the membership and each member's progress.
//! A report may be out of date, so no read relies on one.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, LogIndex, RaftId, Term};
use calamus_engine::store::damage::{Damage, DamagedPart};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftMetrics;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;

use super::core::Core;
use crate::consensus::LeaderInfo;
use crate::types::{RaftVote, StoredMembership, TypeConfig, to_log_id};

/// The role that openraft's metrics report. An elected leader is not necessarily confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RaftRole {
    Elected { term: Term },
    Following { term: Term, leader: Option<u64> },
    Stopped { why: String },
}

/// The leader's view of a member's replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerProgress {
    pub matched: Option<LogIndex>,
    pub last_answer: Option<Duration>,
}

/// Watches the metrics that rarely change. The full metrics change with every entry.
pub(crate) struct ServerWatch(watch::Receiver<()>);

impl Core {
    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    pub(crate) fn role(&self) -> RaftRole {
        if let Some(why) = self.ended() {
            return RaftRole::Stopped { why };
        }
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let term = Term(server.vote.leader_id.term);
        let own = server.vote.committed && server.vote.leader_id.voted_for == server.id;
        if own && server.state == ServerState::Leader {
            return RaftRole::Elected { term };
        }
        // The calls of a copy that opens must wait for a leader that is open too. The catalog's
        // database still names a doubted leader, because a client may reach what this node cannot.
        if self.policy().closes_when_idle && *self.doubted.borrow() == Some(server.vote) {
            return RaftRole::Following { term, leader: None };
        }
        RaftRole::Following {
            term,
            leader: server.current_leader.filter(|leader| *leader != server.id),
        }
    }

    pub(crate) fn is_elected(&self) -> bool {
        matches!(self.role(), RaftRole::Elected { .. })
    }

    /// The leader, if known. It may be this node.
    pub(crate) fn leader(&self) -> Option<LeaderInfo> {
        match self.role() {
            RaftRole::Elected { term } => self.leader_info(term, self.id),
            RaftRole::Following { term, leader } => self.leader_info(term, leader?),
            RaftRole::Stopped { .. } => None,
        }
    }

    /// Describes member `id` as the leader of `term`.
    pub(crate) fn leader_info(&self, term: Term, id: u64) -> Option<LeaderInfo> {
        let membership = self.membership();
        let node = membership.get_node(&id)?;
        let address = self
            .peers
            .address_book
            .of(RaftId(id))
            .unwrap_or_else(|| node.address.clone());
        Some(LeaderInfo {
            raft_id: RaftId(id),
            name: node.name.clone(),
            address,
            term,
        })
    }

    /// This node's vote.
    pub(crate) fn vote(&self) -> RaftVote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// The term of this node's vote.
    pub(crate) fn term(&self) -> Term {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        Term(server.vote.leader_id.term)
    }

    /// The term of the vote that was saved last, which [`Self::term`] may not show yet.
    pub(crate) fn saved_term(&self) -> Option<Term> {
        Some(self.engine.vote()?.term)
    }
    /// Waits for a change of role, vote, leader or membership. Returns `false` if openraft has shut
    /// down.
    pub(crate) async fn changed(&self, seen: &mut ServerWatch) -> bool {
        seen.0.changed().await.is_ok()
    }

    pub(crate) fn watch(&self) -> ServerWatch {
        ServerWatch(self.role_changes.clone())
    }

    /// Whether this node is elected and either is the only voter or had a response from a quorum
    /// within an election timeout. The role alone is not enough, because a blocked core keeps
    /// reporting itself as elected.
    pub(crate) fn leads_a_quorum(&self) -> bool {
        if !self.is_elected() {
            return false;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let alone = metrics
            .membership_config
            .voter_ids()
            .all(|id| id == self.id);
        alone
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < self.config.election_timeout.end)
    }

    /// The time since a quorum surely followed this leader.
    pub(crate) fn age_of_quorum(&self) -> Option<Duration> {
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked?;
        Some(acknowledged.elapsed())
    }

    /// The newest membership, which may be uncommitted.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        Arc::clone(&server.membership_config)
    }

    /// Like [`Self::membership`], but read from openraft's state, because the metrics may lag.
    pub(crate) async fn effective_membership(&self) -> Result<Arc<StoredMembership>, String> {
        let effective = self
            .read_state(|state| Arc::clone(state.membership_state.effective()))
            .await;
        effective.map_err(|fatal| fatal.to_string())
    }

    /// The log id of the committed membership, if that membership does not contain `id`.
    pub(crate) fn missing_in_committed(&self, id: u64) -> Option<LogId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let as_of = committed.log_id().as_ref().map(to_log_id)?;
        if committed.get_node(&id).is_some() {
            return None;
        }
        Some(as_of)
    }

    /// Whether the committed membership contains this node.
    pub(crate) fn is_committed_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .committed_membership_config
            .get_node(&self.id)
            .is_some()
    }

    /// Whether a removal notice is credible: the newest local membership that contains this node is
    /// older than `as_of`. That is the committed one if the log has the removal already.
    pub(crate) fn believes_removal(&self, as_of: LogId) -> bool {
        let committed = Arc::clone(&self.metrics().committed_membership_config);
        let known = [self.membership(), committed];
        let Some(own) = known.iter().find(|own| own.get_node(&self.id).is_some()) else {
            return false;
        };
        own.log_id().as_ref().map(to_log_id) < Some(as_of)
    }

    /// The progress of member `id`. Only a leader has this information.
    pub(crate) fn progress(&self, id: u64) -> PeerProgress {
        let metrics = self.metrics();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|all| all.get(&id).copied().flatten());
        let answered = metrics
            .heartbeat
            .as_ref()
            .and_then(|all| all.get(&id).copied().flatten());
        // openraft counts from the request, so a member on a long link would look silent.
        let since_arrival = self
            .peers
            .positions
            .age(RaftId(id))
            .unwrap_or(Duration::MAX);
        PeerProgress {
            matched: matched.map(|log_id| LogIndex(log_id.index())),
            last_answer: answered.map(|at| at.elapsed().min(since_arrival)),
        }
    }

    /// Whether this leader has a damaged frame that member `id` has not acknowledged in this term.
    pub(crate) fn needs_damaged_frame(&self, id: u64) -> bool {
        let matched = self.progress(id).matched;
        let is_needed = |damage: &Damage| match damage.part {
            DamagedPart::Frame(frame) => matched < Some(frame.index),
            _ => false,
        };
        self.engine.damaged().iter().any(is_needed)
    }

    /// How long the last response of member `id` has taken. Only a leader has this information.
    pub(crate) fn last_round_trip(&self, id: u64) -> Option<Duration> {
        let sent = (*self.metrics().heartbeat?.get(&id)?)?;
        let since_arrival = self.peers.positions.age(RaftId(id))?;
        sent.elapsed().checked_sub(since_arrival)
    }

    pub(crate) fn last_log_index(&self) -> Option<LogIndex> {
        self.metrics().last_log_index.map(LogIndex)
    }

    /// The index of the first entry that is not known to be committed, if the log has one.
    pub(crate) fn first_waiting_entry(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.cluster_committed.as_ref();
        let next = committed.map_or(0, |log_id| log_id.index() + 1);
        (metrics.last_log_index? >= next).then_some(next)
    }

    /// Waits until this leader has committed an entry of its term, or no longer leads. Returns
    /// `false` after `limit`, or if the core stops.
    pub(crate) async fn wait_first_commit(&self, limit: Duration) -> bool {
        let is_decided = |metrics: &RaftMetrics<TypeConfig>| {
            let committed = metrics.cluster_committed.as_ref().map(to_log_id);
            let is_own = committed.is_some_and(|log_id| log_id.term.0 == metrics.current_term);
            is_own || metrics.state != ServerState::Leader
        };
        let wait = self.raft.wait(Some(limit));
        wait.metrics(is_decided, "the first commit").await.is_ok()
    }
}
