//! Calamus' replication: the engine's journal as a Raft log.

pub mod cluster;
mod compat;
pub mod consensus;
pub mod error;
pub mod leader;
pub mod node;
pub mod node_error;
mod openraft_gaps;
pub mod options;
pub mod raft;
pub mod types;

#[cfg(test)]
mod test_requests;
#[cfg(test)]
mod tests;

pub use compat::*;
pub use consensus::{LeaderInfo, Leadership};
pub use node::Node;
pub use node_error::NodeError;
pub use options::NodeConfig;
