//! Gets a read index: the entry that a node must have applied before it serves a linearizable read.
//!
//! A follower asks its leader. The leader takes the index from its own state, and returns it only
//! once a quorum has confirmed its vote. `raft::rounds` runs that round, and argues
//! why it is enough.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::ids::{LogId, Term};
use openraft::{RaftState, ServerState};
use tokio::time::Instant;
use tonic::Code;

use super::core::Core;
use super::rounds::{Deposed, Witness};
use crate::consensus::{LeaderInfo, ReadIndexError};
use crate::types::{self, RaftVote, TypeConfig, to_log_id};

/// The inputs of a read index, taken from openraft's state in one atomic step.
struct LeaderState {
    vote: RaftVote,
    point: Option<LogId>,
    voter_sets: Vec<BTreeSet<u64>>,
}

impl LeaderState {
    fn of(state: &RaftState<TypeConfig>, this: u64) -> Option<Self> {
        let vote = *state.vote_ref();
        if !vote.committed
            || vote.leader_id.voted_for != this
            || state.server_state != ServerState::Leader
        {
            return None;
        }
        let committed = state.local_committed().map(to_log_id);
        let own = committed.filter(|log_id| log_id.term.0 == vote.leader_id.term);
        Some(Self {
            vote,
            point: own.or_else(|| state.log_ids.last().map(to_log_id)),
            voter_sets: state
                .membership_state
                .effective()
                .membership()
                .get_joint_config()
                .clone(),
        })
    }
}

impl Core {
    /// Runs a new quorum round as the leader of `term` and returns the read index; see
    /// [`crate::raft::rounds`]. Times out after the maximum election timeout.
    pub(crate) async fn leader_read_index(
        &self,
        term: Option<Term>,
    ) -> Result<LogId, ReadIndexError> {
        self.read_index_with(term, None).await
    }

    /// Like [`Self::leader_read_index`], for a follower's read. The round is skipped if `witness`
    /// completes a quorum. One still runs in each heartbeat interval, for health checks and not for
    /// safety: see [`super::rounds`].
    pub(crate) async fn read_index_with(
        &self,
        term: Option<Term>,
        witness: Option<Witness>,
    ) -> Result<LogId, ReadIndexError> {
        let limit = self.config.election_timeout.end;
        let round = self.round(term, witness, Instant::now() + limit);
        tokio::time::timeout(limit, round)
            .await
            .map_err(|_| ReadIndexError::Timeout { waited: limit })?
    }

    async fn round(
        &self,
        term: Option<Term>,
        witness: Option<Witness>,
        deadline: Instant,
    ) -> Result<LogId, ReadIndexError> {
        let not_leading = || ReadIndexError::NotLeading { leader: None };
        let this = self.id;
        let applied = *self.applied.borrow();
        let leading = self
            .read_state(move |state| LeaderState::of(state, this))
            .await;
        let leading = leading.map_err(|fatal| ReadIndexError::Stopped {
            why: fatal.to_string(),
        })?;
        let Some(LeaderState {
            vote,
            point,
            voter_sets,
        }) = leading
        else {
            return Err(not_leading());
        };
        if term.is_some_and(|term| term.0 != vote.leader_id.term) {
            return Err(not_leading());
        }
        let is_confirmed = witness
            .is_some_and(|witness| witness.completes_quorum(vote, &voter_sets))
            && self.rounds.confirmed_within(self.config.heartbeat_interval);
        let fail_points = self.config.fail_points();
        if !is_confirmed && !fail_points.is_set("read_index_without_quorum") {
            self.rounds
                .confirm(vote, &voter_sets, deadline)
                .await
                .map_err(|Deposed| not_leading())?;
        }
        let point = point.expect("a leader has at least its own first entry");
        debug_assert_eq!(
            point.term.0, vote.leader_id.term,
            "a read index is of its leader's term, and so follows all commits of earlier ones"
        );
        assert!(
            applied.is_none_or(|applied| applied.index <= point.index),
            "the read index {point} includes {applied:?}, which was applied before the read"
        );
        Ok(point)
    }

    /// Asks the leader for a read index.
    pub(crate) async fn ask_leader(&self, leader: LeaderInfo) -> Result<LogId, ReadIndexError> {
        let to = leader.raft_id;
        let limit = self.config.election_timeout.end;
        let unreachable = |why: &str| ReadIndexError::Unreachable {
            leader: leader.clone(),
            why: why.to_owned(),
        };
        // The leader counts this node's vote towards its quorum.
        let clearance = self.peers.clearance.check();
        clearance.map_err(|status| unreachable(status.message()))?;
        let questions = self
            .peers
            .questions(to)
            .map_err(|error| unreachable(&error.to_string()))?;
        let vote = self
            .engine
            .vote()
            .map(|vote| types::vote_to_wire(&types::to_raft_vote(vote)));
        let asking = questions.read_index(self.peers.envelope(to), vote);
        match tokio::time::timeout(limit, asking).await {
            Ok(Ok(response)) => {
                let read = response.read_log_id.map(types::plain_log_id_from_wire);
                read.ok_or_else(|| unreachable("its response has no log id"))
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                self.peers.note_refusal(&status);
                Err(ReadIndexError::NotLeading {
                    leader: self.leader().filter(|now| now.raft_id != to),
                })
            }
            Ok(Err(status)) => Err(unreachable(status.message())),
            Err(_) => Err(ReadIndexError::Timeout { waited: limit }),
        }
    }

    /// Waits until `log_id` is applied on this node.
    pub(crate) async fn wait_applied_within(
        &self,
        log_id: LogId,
        limit: Duration,
    ) -> Result<(), ReadIndexError> {
        let is_reached =
            |applied: &Option<LogId>| applied.is_some_and(|applied| applied.index >= log_id.index);
        if is_reached(&self.applied.borrow()) {
            return Ok(());
        }
        let mut applied = self.applied.subscribe();
        let reached = applied.wait_for(is_reached);
        tokio::select! {
            biased;
            reached = reached => {
                reached.expect("the core holds the sender");
                Ok(())
            }
            () = self.stopped() => {
                let why = self.stop.get().unwrap_or_else(|| "the consensus ended".to_owned());
                Err(ReadIndexError::Stopped { why })
            }
            () = tokio::time::sleep(limit) => Err(ReadIndexError::Timeout { waited: limit }),
        }
    }
}
