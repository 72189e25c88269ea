#![doc = include_str!("../README.md")]
//!
//! # Guarantees
//! - A transaction is committed ([`Committed`]), not committed, or its outcome is unknown
//!   ([`TxnError`]). The client never guesses. Dropping the future of a transaction also leaves its
//!   outcome unknown.
//! - After an unknown outcome, the client retries a transaction only if it is read-only,
//!   [`Txn::idempotent`], or part of a [`Session`], where it runs at most once.
//! - Concurrent transactions and gets share one stream per connection, which is several times as
//!   fast. Share one client.
//! - A slow read is also sent to a second node. Writes go to one node at a time.
//! - A client stays bound to one cluster, even if another cluster takes over its addresses.
//! - Every call ends within its deadline ([`Options::deadline`], [`Txn::deadline`]). If a call has
//!   to wait for the cluster, the client logs the reason within 3 s, and adds it to the final
//!   error. [`Client::connect_and_report`] takes a callback.

// Modules, from the API down to the network:
//
// client, tree, txn, outcome, key_range, scan, delete, session/, watch/    the API for applications
// values, lease/             multi-value trees; leases, locks and elections
// admin, access              cluster status and membership, users and roles
// raw, compat                hidden: the API on generated messages, and deprecated methods
// calls, retry, waiting      the retry loop, error classification and backoff, diagnosis of slow calls
// discovery, health, dns     finding the members and the leader, probing avoided nodes
// routing, topology          which node to call next, the file of known nodes
// txn_stream                 many concurrent calls on one stream
// connections, endpoint      the connection pool, address parsing
// credentials                TLS, signing in, renewing the token

#![allow(
    clippy::result_large_err,
    reason = "an error is built once per failed network call"
)]

mod access;
mod admin;
mod calls;
mod client;
mod compat;
mod connections;
mod credentials;
mod delete;
mod discovery;
mod dns;
mod endpoint;
mod frozen;
mod health;
mod key_range;
mod lease;
mod outcome;
mod raw;
mod retry;
mod routing;
mod scan;
mod session;
mod topology;
mod tree;
mod txn;
mod txn_stream;
mod values;
mod waiting;
mod watch;

#[cfg(test)]
mod client_test;
#[cfg(test)]
mod conditions_test;
#[cfg(test)]
mod scripted_test;
#[cfg(test)]
mod session_test;
#[cfg(test)]
mod txn_stream_test;

#[cfg_attr(not(feature = "admin"), doc(hidden))]
pub use admin::Cluster;
/// The generated protocol messages. Applications do not need them; the `admin` calls take and
/// return them.
pub use calamus_proto::v1 as proto;
pub use calamus_tls::{FileError as TlsFileError, Files as TlsFiles};
pub use client::{Client, Options, ReadFrom};
pub use credentials::Credentials;
pub use delete::RangeDelete;
pub use discovery::ConnectError;
pub use endpoint::{Endpoint, EndpointError};
pub use key_range::KeyRange;
pub use lease::{Contender, Election, Leader, Leadership, Lease, LeaseInfo, Lock, Observer};
pub use outcome::{Committed, Failure, FailureKind, OpResult, Outcome, ReadError, TxnError};
pub use retry::Backoff;
pub use scan::{Entries, Scan};
pub use session::{Pending, ResumeError, Session, SessionState};
pub use topology::{KnownNode, Topology, TopologyError};
pub use tree::{KeyValue, ReadInfo, Tree, TreeStats};
pub use txn::{Compare, Guard, Op, Txn};
pub use values::{KeyValues, ValuePages};
pub use waiting::{Waiting, WaitingReason};
pub use watch::{
    Change, Position, PositionError, Previous, Watch, WatchError, WatchEvent, WatchFrom, WatchedTxn,
};
#[doc(hidden)]
pub use {
    calamus_proto::v1::{Consistency, Entry, Range, ReadPoint, SeenTxn, TreeInfo},
    raw::{ReadAs, range},
    scan::{ScanOptions, ScanStream},
    watch::WatchOptions,
};
