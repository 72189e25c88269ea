//! Lets a restarted voter elect without waiting for the lease of its former leader.
//!
//! openraft starts with a full lease for the leader of the stored vote, for the sake of reads that
//! rely on leases. Calamus has no such reads. The lease would only delay the first election after
//! all nodes have restarted, and after each opening of a named database.
//!
//! So a node drops that lease when it starts. openraft cannot take it up again if the leader is
//! still there. For the rest of that term, the node therefore refuses pre-votes itself while it
//! hears the leader. A refused pre-vote is the same as a lost one, so this is safe.

use std::time::Duration;

use openraft::Instant as _;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;

use crate::types::{RaftVote, TypeConfig};

/// The vote whose lease this node keeps in place of openraft.
#[derive(Default)]
pub(crate) struct RestartLease(Mutex<Option<RaftVote>>);

impl RestartLease {
    pub(crate) fn begin(&self, vote: RaftVote) {
        *self.0.lock() = Some(vote);
    }

    /// Ends the lease for the leader of `vote`, which is lost or hands over.
    pub(crate) fn end(&self, vote: &RaftVote) {
        self.0.lock().take_if(|leased| leased == vote);
    }

    /// Whether this node still follows that leader, and has heard it within `lease`.
    pub(crate) fn is_valid(&self, metrics: &RaftMetrics<TypeConfig>, lease: Duration) -> bool {
        let Some(contact) = metrics.last_leader_contact else {
            return false;
        };
        *self.0.lock() == Some(metrics.vote) && contact.elapsed() < lease
    }
}
