//! The `calamus` binary: a node's gRPC services, its start and shutdown, and the command line.
//!
//! ```text
//! cli/        the command line, one module per command
//! dev         `calamus dev`: a cluster of child processes on one machine
//! serve       the life of one node: start, background tasks, shutdown. Read this first
//!
//! services/   the gRPC services on top of `calamus_replication::Node`, and how to add a call
//! access/     who calls, what they may do, and the audit log
//! watch/      streams of committed changes
//! backup/     backup targets, runs and schedules
//! seeding     the preferred source for seeding this node
//! startup/    opening or creating the directory, binding the socket, joining a cluster
//!
//! peer/       calls to other nodes: status, address changes, clock comparison
//! process/    signals, non-blocking output, automatic restart
//! config/     flags, environment variables, the configuration file, fault injection
//! failure     exit codes and user-facing errors
//! ```
//!
//! `cli` uses all other modules, and none uses `cli`. `serve` uses `startup` and `services`, which do not use each
//! other. `services` uses `access`, `backup` and `watch`.

mod access;
pub mod backup;
pub mod cli;
mod compat;
pub mod config;
pub mod dev;
pub mod failure;
pub mod peer;
pub mod process;
pub mod seeding;
pub mod serve;
pub mod services;
pub mod startup;
pub mod watch;

pub use compat::*;
