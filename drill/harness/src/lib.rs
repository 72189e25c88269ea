//! Starts, breaks and compares clusters of real processes. `calamus dev`, drills, tests and
//! benchmarks all use it.
//!
//! Each module uses only those above it:
//!
//! | module | job |
//! | --- | --- |
//! | [`Error`], [`Wait`] | the error type, and polling with a timeout |
//! | [`ports`] | loopback ports that stay free while a node is down |
//! | [`process`] | child processes that do not outlive their parent |
//! | [`proxy`] | TCP proxies that cut, stall, slow down and reset connections |
//! | [`compare`] | checks and compares the files of stopped nodes |
//! | [`serve`] | the command line of a node |
//! | [`Node`] | one node: its address, files, process and disk faults |
//! | [`Cluster`] | forms a cluster, kills and restarts its nodes, and verifies it at the end |
//! | `databases` | turns a cluster to a named database |
//! | [`secure`] | gives a cluster certificates and access control |
//! | `replicas` | gives a cluster replicas and stand-by nodes |
//! | [`etcd`] | an etcd cluster, for comparisons |
//!
//! The harness knows a node only by its command line, its gRPC services and its files, so it can
//! run any release.

mod cluster;
pub mod compare;
mod databases;
mod error;
pub mod etcd;
mod node;
pub mod ports;
pub mod process;
pub mod proxy;
mod replicas;
pub mod secure;
pub mod serve;
mod wait;

pub use cluster::{Cluster, Plan, caught_up};
pub use error::{Context, Error, Result};
pub use node::{DiskFault, Node, in_time, lazy_channel, lazy_channel_with, node_status};
pub use wait::{LIMIT, Wait};
