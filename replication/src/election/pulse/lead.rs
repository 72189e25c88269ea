//! Has pulses sent to the voters of a database while this node leads it.

use std::sync::Arc;

use calamus_disk::ids::RaftId;

use super::followed::Voters;
use crate::raft::core::Core;
use crate::raft::view::RaftRole;
use crate::transport::pulse::{Lead, LeadGuard, NodePulses};
use crate::types::RaftVote;

/// Runs until the core stops.
pub(crate) async fn send_while_leading(core: Core, pulses: Arc<NodePulses>) {
    let mut seen = core.watch();
    let mut _guard;
    loop {
        let current = leading(&core);
        // The last lead ends only after this one has begun, so no pulse falls between them.
        _guard = current
            .clone()
            .and_then(|(vote, voters)| begin(&core, &pulses, vote, voters));
        while leading(&core) == current {
            if !core.runs_after(core.changed(&mut seen)).await {
                return;
            }
        }
    }
}

/// This node's vote and its voters, if it is elected.
fn leading(core: &Core) -> Option<(RaftVote, Voters)> {
    let RaftRole::Elected { term } = core.role() else {
        return None;
    };
    let voters = Voters::of(core);
    Some((RaftVote::new_committed(term.0, voters.this), voters))
}

/// Returns `None` if no other node votes.
fn begin(core: &Core, pulses: &NodePulses, vote: RaftVote, voters: Voters) -> Option<LeadGuard> {
    let mut others = voters.names.clone();
    others.retain(|id, _| *id != voters.this && voters.contains(*id));
    if others.is_empty() {
        return None;
    }
    core.peers.learn(core.membership().membership());
    // The pulses outlive a copy that closes, and must keep no part of it.
    let peers = Arc::downgrade(&core.peers);
    Some(pulses.leads.begin(Lead {
        others,
        voter_sets: voters.sets,
        default_vote: voters.is_default.then_some(vote),
        way_to: Box::new(move |id| peers.upgrade()?.way_to(RaftId(id))),
    }))
}
