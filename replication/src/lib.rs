//! Replication for Calamus: the engine's journal serves as the Raft log. [`Node`] is the entry
//! point.
//!
//! A module imports only from the modules listed after it, and `server/tests/binary/direction.rs`
//! checks that.
//!
//! | module | role |
//! | --- | --- |
//! | [`node`] | the `Node` handle: start and stop, reads, forwarding, the gRPC service for peers |
//! | [`cluster`] | members and their copies: membership, discovery, seeding, repair, trimming |
//! | `election` | all that decides who leads: suspicions, failover, transfers, the confirmation of a leader |
//! | [`raft`] | the binding to openraft: core, log store, state machine, network client |
//! | `openraft_gaps` | workarounds for features that openraft lacks |
//! | [`options`] | `NodeConfig`, and the openraft configuration derived from it |
//! | [`groups`] | the consensus groups of named databases: what they share, and what each keeps while it is closed |
//! | `transport` | the connections between nodes, their sharing, and the pulses |
//! | `promises` | the votes and acknowledgements of peers, which reveal a rolled-back directory |
//! | [`leader`] | transaction execution: merger, guards and operations, sessions, leases; independent of openraft |
//! | [`version`] | the version of a database, which says what all its nodes support |
//! | [`layer`] | the trait through which a crate adds operations that run on the leader |
//! | [`types`] | openraft's type configuration, and conversions to engine and wire types |
//! | [`timings`] | where the time of a write goes, for metrics and the log |
//! | `disk_reads` | moves reads that wait for the disk to blocking threads |
//! | [`error`] | errors for clients and operators |
//! | [`consensus`] | the trait through which the merger and reads use Raft |
//!
//! # A write on the leader
//!
//! 1. [`Node::txn`] passes the transaction to the merger, which validates and queues it
//!    (`node/writes.rs`, `leader/merger/mod.rs`).
//! 2. The merger executes all queued transactions as one batch and seals it into a record
//!    (`leader/merger/stage.rs`).
//! 3. `Core::propose` passes the record to openraft (`raft/consensus.rs`).
//! 4. The log store encodes the record as a frame and appends it to the journal
//!    (`raft/log_store.rs`). The network client concurrently sends the same bytes to the followers
//!    (`raft/client.rs`).
//! 5. Once the frame is durable on a quorum, the state machine applies it
//!    (`raft/state_machine.rs`).
//! 6. The merger receives the outcome and answers the client (`leader/merger/worker.rs`).
//!
//! # A frame on a follower
//!
//! 1. The service checks the sender, the checksums, the chain value and the free space
//!    (`node/service/append.rs`).
//! 2. The log store appends the frame unchanged. The follower acknowledges it after the sync.
//! 3. A later request reports the commit, and the state machine applies the frame's page changes. A
//!    follower never executes a transaction.

pub mod cluster;
mod compat;
pub mod consensus;
#[doc(hidden)]
pub mod disk_reads;
mod election;
pub mod error;
pub mod groups;
pub mod layer;
pub mod leader;
pub mod node;
mod openraft_gaps;
pub mod options;
mod promises;
pub mod raft;
pub mod timings;
mod transport;
pub mod types;
pub mod version;

#[cfg(test)]
mod disk_reads_test;
#[cfg(test)]
mod test_log;
#[cfg(test)]
mod test_requests;
#[cfg(test)]
mod tests;

pub use compat::*;
pub use consensus::{LeaderInfo, Leadership, StopCause};
pub use error::NodeError;
pub use node::Node;
pub use options::NodeConfig;
