//! The binding to openraft: the storage and network that it needs, and a handle to the running
//! consensus.
//!
//! | module | role |
//! | --- | --- |
//! | `core` | starts openraft, and holds the handle, whose methods are in the next four rows |
//! | `consensus` | proposals; implements [`crate::consensus::Consensus`] |
//! | `read_index` | the entry that a linearizable read waits for |
//! | `view` | role, leader, membership and progress, as openraft reports them |
//! | `stop`, `timers`, `purge` | the end of the consensus, the timers of its tasks, and purges of the log |
//! | `stop_reason` | why the consensus has stopped |
//! | `log_store` | the journal as openraft's log |
//! | `journal_driver` | writes the journal from the runtime's thread |
//! | `state_machine` | the engine's pages as openraft's state machine |
//! | [`client`], `snapshot` | requests to peers: appends, heartbeats and votes; seeding instructions |
//! | `peer_positions`, `seed_holds` | the best sources for a seeding, and the log that it still needs |
//! | `conflict_hints` | where the logs of a new leader's voters end |
//! | `heartbeats` | the timer of a leader's heartbeats |
//! | `rounds` | quorum rounds, which confirm the leader for a read |
//! | [`peers`], [`addresses`], `budget` | connections, addresses, flow control |
//! | `questions` | probes and read indexes, on streams that stay open |
//! | `space` | the free space that peers have reported |
//! | `clearance` | keeps a starting node out of the consensus until its directory is checked |
//! | `introduction` | asks a member whether this node's directory breaks a promise |
//! | `ceiling` | limits the votes of a node that may have lost the end of its log |
//! | `lost_writes` | stops a follower whose leader lacks entries that it has applied |
//! | `vote_saves`, `links`, `ping` | the latency of saving a vote, and the traffic and round trips with each peer |
//!
//! # Network rules
//!
//! - There are two connections per peer, so that a vote never queues after megabytes of frames. The
//!   *control* lane carries heartbeats, votes, read indexes and leadership transfers. The *data*
//!   lane carries appends and seeding. A leader has a third connection to each voter, for
//!   `transport::pulse`.
//! - Every message names its cluster, sender and recipient, and the receiver rejects a mismatch. A
//!   message for a wiped node, or for an address that another cluster has reused, therefore never
//!   reaches openraft.
//! - Discovery can change where a message is sent, but never which node accepts it.
//! - The receiver verifies each frame before openraft sees it. A rejection costs the sender a
//!   retry, whereas an error inside openraft would stop the node.
//! - All data in flight is bounded in bytes. Opening a stream and waiting for a response both have
//!   a timeout.

pub mod addresses;
pub(crate) mod budget;
pub(crate) mod ceiling;
pub(crate) mod clearance;
pub mod client;
mod conflict_hints;
mod consensus;
pub(crate) mod core;
pub(crate) mod heartbeats;
pub(crate) mod introduction;
pub(crate) mod journal_driver;
pub(crate) mod links;
pub(crate) mod log_store;
pub(crate) mod lost_writes;
mod peer_positions;
pub mod peers;
pub(crate) mod ping;
mod purge;
pub(crate) mod questions;
mod read_index;
pub(crate) mod rounds;
mod seed_holds;
mod snapshot;
pub(crate) mod space;
pub(crate) mod state_machine;
mod stop;
pub(crate) mod stop_reason;
mod timers;
pub(crate) mod view;
pub(crate) mod vote_saves;

#[cfg(test)]
mod client_test;
#[cfg(test)]
mod log_store_test;
#[cfg(test)]
mod rounds_test;
#[cfg(test)]
mod state_machine_test;

#[doc(hidden)]
pub use state_machine::apply_frame;
