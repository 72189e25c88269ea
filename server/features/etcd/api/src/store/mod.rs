//! etcd's keys and their history, in trees. Decision 0022 has the alternatives.
//!
//! | tree | key | value |
//! | --- | --- | --- |
//! | `$etcd` | the key | its newest [`Record`] |
//! | `$etcd.log` | a [`Position`], and perhaps a part | a [`Change`]: the key, its new record, and its previous one |
//! | `$etcd.marks` | the escaped key, and a position | nothing: each delete, and each 32nd version |
//! | `$etcd.leases` | a lease id | its time to live, in seconds |
//! | `$etcd.leased` | a lease id, and a key | nothing |
//! | `$etcd.idle` | a lease id | since when it is idle; see [`IdleTimes`](calamus_replication::layer::IdleTimes) |
//! | `$etcd.state` | `state` | the [`State`] |
//! | `$etcd.state` | `ages` | how old the revisions are, for a retention by age |
//! | `$etcd.state` | `offers` | whose data a [takeover](crate::takeover) imports |
//!
//! - **A put** changes one entry of `$etcd` and appends to the log.
//! - **A watch** reads the log. Each change holds all that an event needs, unless it is a delta.
//! - **A read in the past** starts at the key's first mark after that revision, or else at its
//!   newest record, and follows the previous records. That takes at most 32 steps, and needs only
//!   changes *after* that revision.
//! - **Compaction** therefore only cuts off the beginning of the log, with its marks.
//!
//! | file | role |
//! | --- | --- |
//! | `layout` | the bytes of records, changes and marks |
//! | `delta` | changes that hold only what differs |
//! | `log` | the entries of a change: one, or several parts |
//! | `state` | the current revision, and work that is under way |
//! | `view` | the keys at a revision, in a snapshot or in a transaction |
//! | `scan`, `found` | the keys of a span in order, and as much of each record as a reader needs |
//! | `pairs` | the pairs of a response, as messages or already encoded |
//! | `range` | etcd's `Range` and `Compare` on a view |
//! | `size` | the disk that an import needs |
//! | `postponed` | the large ranges of a write, which are read after its commit |

mod delta;
mod found;
pub(crate) mod layout;
pub(crate) mod log;
mod pairs;
mod postponed;
mod range;
mod scan;
mod size;
mod state;
mod view;

pub(crate) use found::Found;
pub(crate) use layout::{Change, Position, Record};
pub(crate) use pairs::{EncodedPairs, MESSAGE_HEADER_BYTES, Pairs};
pub(crate) use postponed::Postponed;
pub(crate) use range::{Tally, has_filter, is_sorted, memory_of, order_by, satisfies};
pub(crate) use scan::Plan;
pub(crate) use size::ImportSize;
pub(crate) use state::{Deferred, FORMAT_WITH_DELTAS, FORMAT_WITH_PARTS, Shortage, State};
pub(crate) use view::{Budget, Trees, View};

/// The tree with the newest value of each key. Clients of Calamus' own API may read it; see
/// [`value_of`](crate::value_of).
pub const KEYS: &str = "$etcd";
pub(crate) const LOG: &str = "$etcd.log";
pub(crate) const MARKS: &str = "$etcd.marks";
pub(crate) const LEASES: &str = "$etcd.leases";
pub(crate) const LEASED: &str = "$etcd.leased";
pub(crate) const IDLE: &str = "$etcd.idle";
pub(crate) const STATE: &str = "$etcd.state";
