//! What a node does while one leader gives way to the next.
//!
//! A transaction that was sent to a frozen leader has an unknown outcome. So a follower that has
//! missed its leader's heartbeats, or suspects it, first asks that leader for a read index, which
//! changes nothing. It forwards the transaction only after the answer, or to the next leader. Until
//! then nothing is sent, so every error here means *not committed*.

use calamus_disk::ids::Term;

use super::forward::superseded;
use super::{DRAIN, Node};
use crate::consensus::Leadership;
use crate::error::TxnError;
use crate::types::RaftVote;

/// After this many heartbeat intervals without a message, a leader must answer before it gets a
/// transaction.
const SILENT_HEARTBEATS: u32 = 2;

impl Node {
    /// Like [`Self::wait_for_leader`], but returns another node as the leader only if it has just
    /// been heard.
    #[calamus_proto::compiled_once]
    pub(super) async fn wait_for_live_leader(&self) -> Result<Leadership, TxnError> {
        let core = self.core();
        loop {
            let known = self.wait_for_leader().await;
            let Leadership::Following {
                leader: Some(leader),
                ..
            } = &known
            else {
                return Ok(known);
            };
            let silence = core.config.heartbeat_interval * SILENT_HEARTBEATS;
            let is_heard = core.leader_contact.silent_for() < silence;
            let vote = RaftVote::new_committed(leader.term.0, leader.raft_id.0);
            if is_heard && !core.pulses.suspects(&vote) {
                return Ok(known);
            }
            let answer = tokio::select! {
                answer = Box::pin(core.ask_leader(leader.clone())) => answer,
                () = self.superseded(leader.term) => continue,
            };
            return match answer {
                Ok(_) => Ok(known),
                Err(error) => Err(TxnError::from_read_index(&error)),
            };
        }
    }

    /// Resolves once this node knows the leader of a later term than `term`.
    pub async fn superseded(&self, term: Term) {
        superseded(self.leadership(), term).await;
    }

    /// The first steps of [`Self::shutdown`]: stops admitting transactions, gives those in flight a
    /// short time, and transfers leadership if `hand_over` is set. The node still serves reads, and
    /// forwards to the next leader.
    pub async fn resign(&self, hand_over: bool) {
        if self.is_replica() {
            return;
        }
        self.merger().freeze(true);
        let drained = tokio::time::timeout(DRAIN, self.merger().drained()).await;
        if drained.is_err() {
            tracing::warn!("transactions are in flight without an outcome");
        }
        if hand_over {
            self.hand_over().await;
        }
    }
}
