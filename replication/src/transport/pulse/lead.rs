//! One database that this node leads, as the sender of pulses sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::RaftVote;

/// This node's leadership of one database.
pub(crate) struct Lead {
    /// The names of the other voters, by raft id.
    pub others: BTreeMap<u64, String>,
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// The leader's vote, if this is the default database. An older release takes no other pulses.
    pub default_vote: Option<RaftVote>,
    /// The current address of a raft id.
    pub way_to: Box<dyn Fn(u64) -> Option<String> + Send + Sync>,
}

/// The leads, in the order in which they began.
pub(super) type LeadList = BTreeMap<u64, Arc<Lead>>;
