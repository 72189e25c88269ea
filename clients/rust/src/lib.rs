#![doc = include_str!("../README.md")]
//!
//! # Guarantees
//! - A transaction is committed ([`Committed`]), not committed, or its outcome is unknown
//!   ([`TxnError`]). The client never guesses. Dropping the future of a transaction also leaves its
//!   outcome unknown.
//! - After an unknown outcome, the client retries a transaction only if it is read-only,
//!   [`Txn::idempotent`], or part of a [`Session`], where it runs at most once.
//! - Concurrent transactions and gets share one stream per connection, which is faster than single
//!   calls. Share one client.
//! - A slow read is also sent to a second node. Writes go to one node at a time.
//! - A client stays bound to one cluster, even if another cluster takes over its addresses.
//! - Every call ends within its deadline ([`Options::deadline`], [`Txn::deadline`]). If a call has
//!   to wait for the cluster, the client logs the reason within 3 s, and adds it to the final
//!   error. [`Client::connect_and_report`] takes a callback.
//!
//! # The sources
//! Each module imports only from the modules below it, and names them by their own paths.
//!
//! | module | job |
//! | --- | --- |
//! | `api` | what applications call: trees, transactions, scans, sessions, watches, leases, layers |
//! | `retries` | turns attempts into a call: the retry loop, hedged reads, deadlines |
//! | `discovery` | finds the members and the leader, picks a node, and diagnoses slow calls |
//! | `transport` | one attempt on one node: credentials, connections, streams, what a failure means |
//! | `model` | plain values: options, outcomes, entries, key ranges, positions |

#![allow(
    clippy::result_large_err,
    reason = "an error is built once per failed network call"
)]

mod api;
mod discovery;
mod model;
mod retries;
mod transport;

#[cfg(test)]
mod scripted_test;

#[cfg_attr(not(feature = "admin"), doc(hidden))]
pub use api::admin::Cluster;
pub use api::client::Client;
pub use api::delete::RangeDelete;
pub use api::expiry::Lifetime;
pub use api::layers::{
    Appended, Counter, CounterCell, CounterPage, Counters, DeletedSamples, Index, IndexDefinition,
    IndexField, IndexInfo, IndexPage, IndexQuery, IndexState, IndexStatus, IndexValue, Resolution,
    Retention, RetentionGrace, RetentionRemoval, Rollup, Selection, Series, SeriesCollection,
    SeriesCollectionInfo, SeriesPage, SeriesQuery, TextDefinition, TextIndex, TextIndexInfo,
    TextMatch, TextMatches, TextQuery, UnknownLabels,
};
pub use api::lease::{Contender, Election, Leader, Leadership, Lease, LeaseInfo, Lock, Observer};
pub use api::run::{Transaction, TransactionScan};
pub use api::scan::{Entries, Scan};
pub use api::session::{Pending, ResumeError, Session, SessionState};
#[doc(hidden)]
pub use api::site;
pub use api::tree::{Tree, TreeStats};
pub use api::txn::{Compare, Guard, Op, Txn};
pub use api::values::ValuePages;
pub use api::watch::{Change, Previous, Watch, WatchError, WatchEvent, WatchFrom, WatchedTxn};
/// The generated protocol messages. Applications do not need them; the `admin` calls take and
/// return them.
pub use calamus_proto::v1 as proto;
pub use calamus_tls::{FileError as TlsFileError, Files as TlsFiles};
pub use discovery::connect_error::ConnectError;
pub use discovery::topology::{KnownNode, Topology, TopologyError};
pub use discovery::waiting::{Waiting, WaitingReason};
pub use model::backoff::Backoff;
pub use model::committed::{Committed, OpResult};
pub use model::entries::{KeyValue, KeyValues, ReadInfo};
pub use model::key_range::KeyRange;
pub use model::options::{Options, ReadFrom};
pub use model::outcome::{Failure, FailureKind, Outcome, ReadError, TxnError};
pub use model::position::{Position, PositionError};
pub use transport::credentials::Credentials;
pub use transport::endpoint::{Endpoint, EndpointError};
#[doc(hidden)]
pub use {
    api::scan::{ScanOptions, ScanStream},
    api::watch::WatchOptions,
    calamus_proto::v1::{Consistency, Entry, Range, ReadPoint, SeenTxn, TreeInfo},
    model::key_range::range,
    model::options::ReadAs,
};
