//! The tree that feeds the replicas, as one replica sees it.
//!
//! Nothing here does I/O or reads a clock: the caller reports events with their time, and carries
//! out the [`Action`]s. So ten thousand replicas can run this code in one process.
//!
//! | file | job |
//! | --- | --- |
//! | `search` | [`Overlay`]: when to look for a parent, and whom to ask |
//! | `neighbours` | the other replicas that this one knows |
//! | `slots` | which children a parent takes, and how many |

mod neighbours;
mod search;
mod slots;
#[cfg(test)]
mod tree_test;

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::relay::v1 as wire;

pub use self::neighbours::Gossip;
pub use self::search::{Overlay, Parents};
#[deprecated(note = "use `ChildKind`")]
pub use self::slots::ChildKind as Place;
#[deprecated(note = "use `SlotLimits`")]
pub use self::slots::SlotLimits as Places;
pub use self::slots::{Applicant, ChildKind, SlotLimits};

/// HOST:PORT, as a node advertises it.
pub type Address = Arc<str>;

/// How often a parent and a child show each other that they are alive.
pub const BEAT: Duration = Duration::from_millis(500);
/// The most hops between a member and a replica.
pub const MAX_DEPTH: usize = 12;
/// How many replicas that feed others a replica takes, unless it is told otherwise.
pub const DEFAULT_FEEDS: usize = 8;
/// The most addresses that are taken from one list of a peer.
const MAX_LISTED: usize = 32;

/// A node's position in the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// From the top of its tree down to the node itself.
    pub path: Arc<[Address]>,
    /// Whether the top is a member that has a leader.
    pub is_rooted: bool,
    /// The number of log entries that it can send.
    pub entries: u64,
}

/// What the caller of an [`Overlay`] must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask a node to be the parent, and report its answer or its silence.
    Ask {
        address: Address,
        insists: bool,
        needs_root: bool,
    },
    /// Send a message with this replica's standing, and report if that fails.
    Send { to: Address, gossip: Gossip },
    /// Close the stream from the parent.
    LeaveParent,
    /// Copy the database from one of these nodes, because none has the next frame.
    Seed { from: Vec<Address> },
}

/// The well-formed addresses of a peer's list.
pub(crate) fn addresses(listed: &[String]) -> Vec<Address> {
    let is_valid =
        |address: &&String| calamus_replication::raft::addresses::check_address(address).is_ok();
    let valid = listed.iter().take(MAX_LISTED).filter(is_valid);
    valid.map(|address| address.as_str().into()).collect()
}

pub(crate) fn texts(addresses: &[Address]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

impl From<wire::Standing> for Standing {
    fn from(standing: wire::Standing) -> Standing {
        Standing {
            path: addresses(&standing.path).into(),
            is_rooted: standing.is_rooted,
            entries: standing.entries,
        }
    }
}

impl From<&Standing> for wire::Standing {
    fn from(standing: &Standing) -> wire::Standing {
        wire::Standing {
            path: texts(&standing.path),
            is_rooted: standing.is_rooted,
            entries: standing.entries,
        }
    }
}
