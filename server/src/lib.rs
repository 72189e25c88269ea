//! The `calamus` binary: a node's gRPC services, its start and shutdown, and the command line.
//!
//! ```text
//! cli/        the command line, one module per command
//! dev         `calamus dev`: a cluster of child processes on one machine
//! serve       the life of one node: start, background tasks, shutdown. Read this first
//! reload      what SIGHUP changes
//!
//! web/        HTTP beside gRPC: probes, metrics, the console
//! etcd/       hosts `calamus_etcd`: its flags, its users and roles, its port
//! services/   the gRPC services on top of `calamus_replication::Node`, and how to add a call
//! monitor/    metrics, live rates and long calls
//! access/     who calls, what they may do, and the audit log
//! watch/      streams of committed changes
//! backup/     backup targets, runs and schedules
//! seeding     the preferred source for seeding this node
//! startup/    opening or creating the directory, binding the socket, joining a cluster
//!
//! peer/       calls to other nodes: status, address changes, clock comparison
//! process/    signals, the log, non-blocking output, automatic restart
//! config/     flags, environment variables, the configuration file, fault injection
//! scratch     temporary directories that a killed process does not leave for long
//! failure     exit codes and user-facing errors
//! ```
//!
//! `cli` uses all other modules, and none uses `cli`. `serve` uses `startup` and `services`, which
//! do not use each other. `web` uses `services`, and both use `monitor`. These use `access`,
//! `backup` and `watch`.

mod access;
pub mod backup;
pub mod cli;
mod compat;
pub mod config;
pub mod dev;
mod etcd;
pub mod failure;
mod monitor;
pub mod peer;
pub mod process;
mod reload;
mod scratch;
pub mod seeding;
pub mod serve;
pub mod services;
pub mod startup;
pub mod watch;
mod web;

pub use compat::*;
