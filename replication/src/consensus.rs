//! The interface through which the merger, reads and forwarding use Raft.
//!
//! The durability of acknowledged writes depends on this contract of [`Consensus`]:
//! - `propose` appends records in call order, but may refuse one and accept the next. A caller
//!   whose records build on each other must handle that.
//! - `Refused` means that the record was never appended anywhere and never will be. Any other
//!   failure, including a dropped sender, is `Unknown`.
//! - `Applied` is sent after the local engine has applied the entry.
//! - `Leading` is published only after a read index in that term has succeeded and the leader's
//!   first entry is applied. The applied state then includes every commit of earlier leaders.

use std::time::Duration;

use calamus_disk::ids::{LogId, RaftId, Term};
use calamus_engine::journal::Payload;
use calamus_engine::replica::SpaceLevel;
use futures::future::BoxFuture;
use tokio::sync::{oneshot, watch};

/// The identity of a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Its identity in the consensus.
    pub raft_id: RaftId,
    /// Its node name.
    pub name: String,
    /// Its address, `host:port`.
    pub address: String,
    /// The term that it leads.
    pub term: Term,
}

/// What has stopped the consensus on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopCause {
    /// The node was asked to shut down.
    ShutDown,
    /// Damage that was not repaired.
    Damage,
    /// The node's files are outdated, and a seed does not fit beside them.
    Outdated,
    /// A cause that a restart may cure.
    Other,
    /// A peer has shown that the directory was put back to an earlier state.
    RolledBack,
}

/// A node's leadership state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// The node is not the leader, or is not yet confirmed.
    Following {
        /// The newest term it has seen.
        term: Term,
        /// The leader of that term, if it is known.
        leader: Option<LeaderInfo>,
    },
    /// The node leads: a read index in this term has succeeded, and its first entry is applied.
    Leading {
        /// The term that it leads.
        term: Term,
    },
    /// The consensus has stopped on this node and does not start again in this process.
    Stopped {
        /// The reason.
        why: String,
    },
}

impl Leadership {
    /// The term that this node leads, if it leads.
    #[must_use]
    pub fn leading(&self) -> Option<Term> {
        match self {
            Self::Leading { term } => Some(*term),
            Self::Following { .. } | Self::Stopped { .. } => None,
        }
    }

    /// The leader, if it is another node and known.
    #[must_use]
    pub fn leader(&self) -> Option<&LeaderInfo> {
        match self {
            Self::Following { leader, .. } => leader.as_ref(),
            Self::Leading { .. } | Self::Stopped { .. } => None,
        }
    }
}

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// Committed, and applied on this node.
    Applied {
        /// The entry's log id.
        log_id: LogId,
        /// The record did not build on the applied transaction, so it changed nothing on any node.
        void: bool,
    },
    /// Never appended, and never will be.
    Refused {
        /// The reason.
        why: String,
    },
    /// It may be committed, or may still be.
    Unknown {
        /// The reason.
        why: String,
    },
}

/// Why a read index could not be obtained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// This node does not lead the requested term.
    #[error("this node does not lead the term")]
    NotLeading {
        /// The leader, if it is another node and known.
        leader: Option<LeaderInfo>,
    },
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// The request to the leader failed.
    #[error("the leader {} ({}) did not answer: {why}", leader.name, leader.address)]
    Unreachable {
        /// The leader.
        leader: LeaderInfo,
        /// What happened.
        why: String,
    },
    /// The quorum round, or applying its read index, timed out.
    #[error("no quorum confirmed it within {} ms", waited.as_millis())]
    Timeout {
        /// The time spent waiting.
        waited: Duration,
    },
    /// The consensus has stopped on this node.
    #[error("the consensus has stopped on this node: {why}")]
    Stopped {
        /// The reason.
        why: String,
    },
}

/// The consensus operations. The module documentation states their contract.
pub trait Consensus: Send + Sync + 'static {
    /// Queues a record for exactly this term, in call order. It never blocks and may be called from
    /// outside the runtime. The caller must bound the number and size of records in flight. A
    /// dropped sender means [`Proposed::Unknown`].
    fn propose(&self, term: Term, payload: Payload) -> oneshot::Receiver<Proposed>;

    /// Runs a new quorum round and returns the log id that must be applied before a read is served.
    /// With a term, this node must lead that term. With `None`, a follower asks the leader.
    fn read_index(
        &self,
        term: Option<Term>,
    ) -> BoxFuture<'static, Result<Option<LogId>, ReadIndexError>>;

    /// Waits until this node has applied the entry. Returns at once for `None`.
    fn wait_applied(&self, log_id: Option<LogId>)
    -> BoxFuture<'static, Result<(), ReadIndexError>>;

    /// Subscribes to this node's leadership state.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// The last known space level of the best quorum that includes this node. Does not access the
    /// disk.
    fn quorum_space(&self) -> QuorumSpace;

    /// The size of the largest frame that enough other nodes have space for to complete a quorum,
    /// in bytes, as last known. Does not access the disk.
    fn quorum_frame_limit(&self) -> u64 {
        u64::MAX
    }

    /// Whether enough other nodes for a quorum can store a change of the catalog, as last known.
    /// Does not access the disk.
    #[doc(hidden)]
    fn quorum_takes_catalog_change(&self) -> bool {
        true
    }

    /// How long a recent entry took to become durable on this node, if it has. Only for the log of
    /// slow writes.
    fn sync_time(&self, _log_id: LogId) -> Option<std::time::Duration> {
        None
    }

    /// Sleeps until the merger's next look for chores, for at most `period`.
    fn chore_timer(&self, period: Duration) -> tokio::time::Sleep {
        tokio::time::sleep(period)
    }
}

/// The tree of `default` that lists the named databases.
#[doc(hidden)]
pub const CATALOG_TREE: &str = "$databases";

/// The largest record with which a full node changes that tree, in bytes.
pub(crate) const CATALOG_RECORD_BYTES: usize = 128 << 10;

/// The space level of a quorum, and the node that determines it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumSpace {
    /// Determines which transactions are accepted.
    pub level: SpaceLevel,
    /// The name of the node that is short of space; empty at the normal level.
    pub node: String,
}

/// Work on more pages than this takes at least a millisecond, or a hundred times as long from disk.
/// The merger and the state machine move such work to a blocking thread.
pub(crate) const MANY_PAGES: u64 = 512;
