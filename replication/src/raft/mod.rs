//! The binding to openraft: the storage and network that it needs, and a handle to the running
//! consensus.
//!
//! | module | role |
//! | --- | --- |
//! | `core` | the handle; implements [`crate::consensus::Consensus`] |
//! | `startup` | how a node that has started joins the elections |
//! | `transfer` | the handle's choice of a successor, and the transfer of leadership |
//! | `log_store` | the journal as openraft's log |
//! | `journal_driver` | writes the journal from the runtime's thread |
//! | `state_machine` | the engine's pages as openraft's state machine |
//! | [`client`], `snapshot` | requests to peers: appends, heartbeats and votes; seeding instructions |
//! | `conflict_hints` | where the logs of a new leader's voters end |
//! | `heartbeats` | the timer of a leader's heartbeats |
//! | `read_index` | quorum rounds, which confirm the leader for a read |
//! | [`peers`], [`addresses`], `budget` | connections, addresses, flow control |
//! | `questions` | probes and read indexes, on streams that stay open |
//! | `promises`, `space` | the votes, acknowledgements and free space that peers have reported |
//! | `clearance` | keeps a starting node out of the consensus until its directory is checked |
//! | `quorum` | what holds for a majority of the voters |
//! | `lost_writes` | stops a follower whose leader lacks entries that it has applied |
//! | `leader_contact` | when the leader was last heard, and when its stream closes |
//! | `freshness`, `vote_saves` | timing: the staleness of this node, and the latency of saving a vote |
//!
//! # Network rules
//!
//! - There are two connections per peer, so that a vote never queues after megabytes of frames. The
//!   *control* lane carries heartbeats, votes, read indexes and leadership transfers. The *data*
//!   lane carries appends and seeding. A leader has a third connection to each voter, for
//!   `cluster::pulse`.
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
pub(crate) mod clearance;
pub mod client;
mod conflict_hints;
pub(crate) mod core;
pub(crate) mod freshness;
pub(crate) mod heartbeats;
pub(crate) mod journal_driver;
pub(crate) mod leader_contact;
pub(crate) mod links;
pub(crate) mod log_store;
pub(crate) mod lost_writes;
pub mod peers;
pub(crate) mod promises;
pub(crate) mod questions;
pub(crate) mod quorum;
pub(crate) mod read_index;
pub(crate) mod snapshot;
pub(crate) mod space;
mod startup;
pub(crate) mod state_machine;
mod transfer;
pub(crate) mod vote_saves;

#[doc(hidden)]
pub use state_machine::apply_frame;
