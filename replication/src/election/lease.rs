//! A follower's lease: its refusal to vote for another node while it hears its leader.
//!
//! openraft keeps the lease. This file ends it early, and keeps it in openraft's place after a
//! restart (`openraft_gaps::restart_lease`). No read and no commit relies on it.

use openraft::raft::TransferLeaderRequest;

use crate::openraft_gaps::restart_lease::RestartLease;
use crate::raft::core::Core;
use crate::types::{NO_NODE, RaftVote};

pub(crate) struct Lease {
    core: Core,
    after_restart: RestartLease,
}

impl Lease {
    pub(super) fn new(core: Core) -> Self {
        Self {
            core,
            after_restart: RestartLease::default(),
        }
    }

    /// Drops this node's lease for the leader of `vote`. Returns false if the core has stopped.
    pub(crate) async fn release(&self, vote: RaftVote) -> bool {
        self.after_restart.end(&vote);
        // A transfer to no node has no other effect. openraft ignores it if the vote has changed.
        let transfer = TransferLeaderRequest::new(vote, NO_NODE, None);
        self.core
            .raft
            .handle_transfer_leader(transfer)
            .await
            .is_ok()
    }

    /// Lets the lease for the stored `vote` hold only once its leader is heard again.
    pub(super) async fn restart(&self, vote: RaftVote) {
        self.release(vote).await;
        self.after_restart.begin(vote);
    }

    /// Records that the leader of `vote` hands over. openraft then ends its own lease.
    pub(crate) fn note_transfer(&self, vote: &RaftVote) {
        self.after_restart.end(vote);
    }

    /// Whether this node follows the leader from before its restart, and still hears it.
    pub(super) fn is_kept_after_restart(&self) -> bool {
        let length = self.core.config.election_timeout.end;
        self.after_restart.is_valid(&self.core.metrics(), length)
    }
}
