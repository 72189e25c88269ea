//! How a node waits for a leader, and what it does while one leader gives way to the next.
//!
//! A transaction that was sent to a frozen leader has an unknown outcome. So a follower that has
//! missed its leader's heartbeats, or suspects it, first asks that leader for a read index, which
//! changes nothing. It forwards the transaction only after the answer, or to the next leader. Until
//! then nothing is sent, so every error here means *not committed*.

use std::time::Duration;

use calamus_disk::ids::Term;
use tokio::sync::watch;

use super::forward::superseded;
use super::member::Member;
use super::{Node, NodeKind};
use crate::consensus::{Consensus, Leadership};
use crate::error::{NodeError, TxnError};
use crate::types::RaftVote;

/// After this many heartbeat intervals and a round trip without a message, a leader must answer
/// before it gets a transaction.
const SILENT_HEARTBEATS: u32 = 2;

impl Member {
    /// Returns the leadership state, after waiting up to two election timeouts for a leader.
    async fn wait_for_leader(&self) -> Leadership {
        let mut leadership = self.core.leadership();
        let known =
            leadership.wait_for(|now| !matches!(now, Leadership::Following { leader: None, .. }));
        let limit = self.core.config.election_timeout.end * 2;
        if let Ok(Ok(known)) = tokio::time::timeout(limit, known).await {
            return known.clone();
        }
        leadership.borrow().clone()
    }

    /// Like [`Self::wait_for_leader`], but returns another node as the leader only if it has just
    /// been heard.
    #[calamus_proto::compiled_once]
    pub(crate) async fn wait_for_live_leader(&self) -> Result<Leadership, TxnError> {
        let core = &self.core;
        loop {
            let known = self.wait_for_leader().await;
            let Leadership::Following {
                leader: Some(leader),
                ..
            } = &known
            else {
                return Ok(known);
            };
            // A leader sends the next heartbeat only after the response to the last.
            let round_trip = self.election.pulses.round_trip();
            let silence = core.config.heartbeat_interval * SILENT_HEARTBEATS + round_trip;
            let is_heard = self.election.leader_contact.silent_for() < silence;
            let vote = RaftVote::new_committed(leader.term.0, leader.raft_id.0);
            if is_heard && !self.election.pulses.suspects(&vote) {
                return Ok(known);
            }
            let answer = tokio::select! {
                answer = Box::pin(core.ask_leader(leader.clone())) => answer,
                () = superseded(core.leadership(), leader.term) => continue,
            };
            return match answer {
                Ok(_) => Ok(known),
                Err(error) => Err(TxnError::from_read_index(&error)),
            };
        }
    }
}

impl Node {
    /// Subscribes to this node's leadership state.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        match &self.inner.kind {
            NodeKind::Member(member) => member.core.leadership(),
            NodeKind::Replica(replica) => replica.upstream.leadership(),
        }
    }

    /// Waits until a leader is known and this node has caught up with it.
    ///
    /// # Errors
    /// When that takes longer than `limit`, or the consensus stops.
    pub async fn wait_ready(&self, limit: Duration) -> Result<(), NodeError> {
        let member = self.require_member()?;
        let ready = async {
            let mut leadership = self.leadership();
            match leadership
                .wait_for(|now| !matches!(now, Leadership::Following { leader: None, .. }))
                .await
                .as_deref()
            {
                Ok(Leadership::Leading { .. }) => return Ok(()),
                Ok(Leadership::Following { .. }) => {}
                Ok(Leadership::Stopped { why }) => return Err(NodeError::Stopped(why.clone())),
                Err(_) => return Err(NodeError::Stopped("shut down".to_owned())),
            }
            loop {
                if let Ok(read) = member.core.read_index(None).await
                    && member.core.wait_applied(read).await.is_ok()
                {
                    return Ok(());
                }
                if let Leadership::Stopped { why } = &*leadership.borrow() {
                    return Err(NodeError::Stopped(why.clone()));
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let timeout = |_| NodeError::Timeout {
            waited: limit,
            what: "no leader is known, or this node lags".to_owned(),
        };
        tokio::time::timeout(limit, ready).await.map_err(timeout)?
    }

    /// Whether a quorum confirms the leader right now, so that a write could commit. Waits at most
    /// the maximum election timeout.
    pub async fn reaches_quorum(&self) -> bool {
        let Some(member) = self.member() else {
            return self.has_live_leader();
        };
        member.core.read_index(None).await.is_ok()
    }

    /// Resolves once this node knows the leader of a later term than `term`.
    pub async fn superseded(&self, term: Term) {
        superseded(self.leadership(), term).await;
    }
}
