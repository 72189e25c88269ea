//! Ends the term of a leader whose transfer of leadership has come to nothing.
//!
//! openraft cannot call a transfer off. The leader accepts no proposals and sends no heartbeats for
//! the rest of its term, and it cannot campaign. If the request was lost and no reachable voter has
//! its whole log, the cluster would stay without a leader.
//!
//! So the leader spends its vote of the next term on no node. It is then a follower, and can be
//! elected in a later term.
//!
//! # Correctness
//!
//! The vote is saved like any other, so this node votes only once in that term, and elects no node.
//! It must not name the successor: a vote for a node proves that this node has campaigned, so the
//! successor would be refused as rolled back at its next start.

use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_engine::replica::Engine;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::core::{Core, RaftRole};
use crate::types::{NO_NODE, RaftVote, to_raft_log_id};

/// A transfer may take this many of the longest election timeouts.
pub(crate) const TRANSFER_TIMEOUTS: u32 = 3;

/// The first transfer of this node's latest term as a leader.
#[derive(Default)]
pub(crate) struct PendingTransfer(Mutex<Option<Transfer>>);

#[derive(Clone, Copy)]
struct Transfer {
    term: Term,
    began: Instant,
}

impl PendingTransfer {
    pub(crate) fn begin(&self, term: Term) {
        let began = Instant::now();
        let mut pending = self.0.lock();
        pending.take_if(|earlier| earlier.term != term);
        pending.get_or_insert(Transfer { term, began });
    }

    fn take_older_than(&self, limit: Duration) -> Option<Term> {
        let mut pending = self.0.lock();
        let overdue = pending.take_if(|transfer| transfer.began.elapsed() > limit)?;
        Some(overdue.term)
    }
}

/// Steps down if this node still leads long after it has begun a transfer.
pub(crate) fn step_down_if_overdue(engine: &Engine, core: &Core) {
    let limit = core.config.election_timeout.end * TRANSFER_TIMEOUTS;
    let Some(term) = core.pending_transfer.take_older_than(limit) else {
        return;
    };
    if core.role() != (RaftRole::Elected { term }) {
        return;
    }
    tracing::warn!("no node has taken over: this leader steps down");
    // A core that is blocked may hold further entries, and then refuses this attempt.
    core.pending_transfer.begin(term);

    let last = engine.log_state().last.map(to_raft_log_id);
    let mut request = VoteRequest::new(RaftVote::new(term.0 + 1, NO_NODE), last);
    // Otherwise this node's own lease could refuse the vote.
    request.leadership_transfer = true;
    let raft = core.raft.clone();
    // The vote waits for the disk, which may hang.
    tokio::spawn(async move { raft.vote(request).await });
}
