//! A follower's lease: its refusal to vote for another node while it hears its leader.
//!
//! openraft keeps the lease, and this file ends it early. No read and no commit relies on it.
//!
//! A dropped lease stays dropped for the rest of the term. So a restarted node keeps the lease for
//! its stored vote until it has a sign that this leader is gone.

use openraft::raft::TransferLeaderRequest;

use crate::raft::core::Core;
use crate::types::{NO_NODE, RaftVote};

pub(crate) struct Lease {
    core: Core,
}

impl Lease {
    pub(super) fn new(core: Core) -> Self {
        Self { core }
    }

    /// Drops this node's lease for the leader of `vote`. Returns false if the core has stopped.
    pub(crate) async fn release(&self, vote: RaftVote) -> bool {
        // A transfer to no node has no other effect. openraft ignores it if the vote has changed.
        let transfer = TransferLeaderRequest::new(vote, NO_NODE, None);
        self.core
            .raft
            .handle_transfer_leader(transfer)
            .await
            .is_ok()
    }
}
