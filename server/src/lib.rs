//! The one binary `calamus` and what it is made of.
//!
//! ```text
//! cli/        the command line: one file a command; `cli/data/` are the commands that speak through the client crate
//! dev/        several nodes as child processes on one machine
//! serve       one node as a process: signals, readiness, end
//! output      stdout and stderr of what runs for long: never waited for
//! moved       telling the cluster where this node is
//! clock       the time of day, by the majority of the members
//! again       starting the process again when its consensus has stopped
//! connections/  those that a node takes, within its limit of open files
//! startup/    opening or making a node's directory, its socket, joining a cluster
//! services/   the gRPC services, over `calamus_replication::Node`
//! watch/      committed changes as streams
//! backup/     places for backups, and what a node does about them
//! signals     those that must not end a process
//! status      the one place where errors become gRPC codes
//! peer        one-shot calls to the Cluster service of other nodes
//! config      flags and environment of a node
//! settings    its configuration file
//! disk        the disk that a node is opened on; drills and tests may put another one under it
//! planted     what tests put into a node; in builds for tests only
//! ```
//!
//! Direction: `cli` uses everything else and nothing uses `cli`; `serve` uses `startup` and `services`, and `services` uses
//! `backup` and `watch`; `services` and `startup` do not know each other.

pub mod backup;
pub mod cli;
mod compat;
pub mod config;
pub mod dev;
pub mod failure;
pub mod peer;
pub mod planted;
pub mod process;
pub mod seeding;
pub mod serve;
pub mod services;
pub mod startup;
pub mod watch;

pub use compat::*;
