//! What a node counts about etcd's API, for the host's metrics.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tonic::{Code, Status};

use crate::front::Etcd;
use crate::layer::Request;
use crate::store::KEYS;

/// The figures of one node, as far as it has applied the log.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Figures {
    /// The current revision.
    pub revision: i64,
    /// The revision of the last compaction; 0 before the first.
    pub compacted_revision: i64,
    /// The keys that exist at the current revision.
    pub keys: u64,
}

/// How the writes fare that this node has taken from clients. etcd calls them proposals.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ProposalCounts {
    /// The writes that wait for their outcome.
    pub pending: u64,
    /// The writes that have ended without a decision of the leader: they timed out, or their client
    /// left.
    pub failed: u64,
}

impl Etcd {
    /// Reads the figures from the trees. May wait for the disk.
    ///
    /// # Errors
    /// Fails if the trees cannot be read.
    pub fn figures(&self) -> Result<Figures, Status> {
        let state = self.applied()?.state;
        let keys = self
            .node()
            .engine()
            .read()
            .tree_info(KEYS)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Figures {
            revision: state.revision,
            compacted_revision: state.compacted.unwrap_or(0),
            keys: keys.map_or(0, |tree| tree.entries),
        })
    }

    /// The counts since this node started.
    #[must_use]
    pub fn proposal_counts(&self) -> ProposalCounts {
        let Proposals { pending, failed } = self.proposals();
        ProposalCounts {
            pending: pending.load(Relaxed),
            failed: failed.load(Relaxed),
        }
    }
}

#[derive(Default)]
pub(crate) struct Proposals {
    pending: AtomicU64,
    failed: AtomicU64,
}

impl Proposals {
    /// Counts `request` as pending if it is a write. Renewals and questions about leases are none.
    pub fn begin(&self, request: &Request) -> Proposal<'_> {
        let is_write = request
            .command
            .as_ref()
            .is_some_and(|command| command.changes_keys());
        if is_write {
            self.pending.fetch_add(1, Relaxed);
        }
        Proposal {
            counts: is_write.then_some(self),
            is_decided: false,
        }
    }
}

/// A pending write. If it is dropped before its end, it has failed.
pub(crate) struct Proposal<'a> {
    counts: Option<&'a Proposals>,
    is_decided: bool,
}

impl Proposal<'_> {
    /// Passes `result` on. A refusal, such as that of a missing lease, is a decision too.
    pub fn end<T>(mut self, result: Result<T, Status>) -> Result<T, Status> {
        self.is_decided = !matches!(&result, Err(status) if status.code() == Code::Unavailable);
        result
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        let Some(counts) = self.counts else { return };
        if !self.is_decided {
            counts.failed.fetch_add(1, Relaxed);
        }
        counts.pending.fetch_sub(1, Relaxed);
    }
}
