//! etcd's v3 API on Calamus. `docs/operations/etcd.md` says how to use it, and what differs.
//!
//! [`EtcdLayer`] runs the writes on the leader. [`Etcd`] serves the calls on any node: it checks a
//! request, sends a write to the layer, and answers reads and watches from its own copy of the
//! trees. The [`Host`] supplies what is not about keys: who may do what, and changes of the
//! membership. It also serves `Auth`, because the users are its own.
//!
//! A module depends only on the modules listed after it, except that [`Etcd`] holds the hub and
//! the replay of `watch`.
//!
//! | module | role |
//! | --- | --- |
//! | [`http`] | the JSON gateway and the v2 keys API, as clients of the gRPC services; the pages for probes |
//! | [`takeover`] | the directory of a stopped member, and the choice among several |
//! | `figures` | what is counted for the host's metrics |
//! | `services` | the gRPC services |
//! | `watch` | watch streams, and the hub and the replay that feed them |
//! | `front`, `rights`, `quota` | [`Etcd`]: snapshots, calls of the layer, retries; the rights and the space that they need |
//! | `quorum`, `wording` | whether this node has a leader; errors after which etcd's Go client continues |
//! | `copies` | what dumps and other copies do with the trees |
//! | `layer` | writes, leases and compaction, on the leader |
//! | `check` | what makes a request invalid |
//! | `store` | the trees, and reading them at a revision |
//! | [`snapshot`] | etcd's snapshot files |
//! | `host`, `span`, `error` | the host's traits, key ranges, etcd's errors |

mod check;
mod copies;
mod error;
mod figures;
#[cfg(test)]
mod figures_test;
mod front;
mod host;
pub mod http;
mod layer;
mod quorum;
mod quota;
#[cfg(test)]
mod rig;
mod rights;
mod services;
pub mod snapshot;
mod span;
mod store;
pub mod takeover;
mod watch;
mod wording;

use bytes::Bytes;

pub use copies::STATE_KINDS;
pub use error::{Refusal, status_of};
pub use figures::{Counted, Figures, ProposalCounts};
pub use front::{Etcd, Options, through_failover};
pub use host::{Host, MemberChange, Permit, Rights, Visitor};
pub use layer::{EtcdLayer, LeaderCounts, Reply, Request, Retention};
pub use quota::Sizes;
pub use services::{MemberCheck, status_of_shortage};
pub use span::Span;
pub use store::KEYS;
pub use store::layout::key_fits;
pub use wording::Wording;

/// The version of etcd whose behaviour this follows. Clients parse it, and choose their features by
/// it.
pub const VERSION: &str = "3.7.5";
/// The same without its patch number, as etcd gives it for the cluster and for its storage. A
/// snapshot file names an older version, so that etcd 3.6 can restore it.
pub const STORAGE_VERSION: &str = "3.7.0";

/// What a client of Calamus' own API sees of an entry of `tree`. In [`KEYS`], that is the value
/// without its revisions.
#[must_use]
pub fn value_of(tree: &str, mut stored: Bytes) -> Bytes {
    if tree == KEYS {
        stored.truncate(stored.len().saturating_sub(store::layout::TRAILER_BYTES));
    }
    stored
}
