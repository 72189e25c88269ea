//! What an application depends on to use Calamus.
//!
//! ```text
//! client      the handle that an application holds: transactions and reads
//! calls       the retry loop around both
//! txn         builds a transaction
//! read        what a read may show: all, or what one node has
//! outcome     committed, not committed, unknown, as types
//! stream      a scan as it arrives
//! delete      a range of any size, deleted in parts
//! watch       committed changes as they come
//! cluster     status of the cluster and changes to it
//! endpoint    addresses of nodes, as people type them
//! discovery   asks the nodes which there are and who leads
//! names       names that stand for several nodes
//! beside      returns to nodes that were left, keeps an idle client's knowledge fresh
//! known       what is known of that, and whom to ask next
//! waiting     what calls wait for, in words
//! topology    the last known nodes in a file
//! nodes       connections, one set a node
//! session     exactly once: transactions that run at most once, however often they are sent
//! retry       what an error status means, and how long to wait after it
//! ```
//!
//! Contract:
//! - One address that answers is enough to find the cluster; leader changes are followed.
//! - A client belongs to one cluster, also when another one takes over its addresses: nothing is sent to that.
//! - A read that a node does not answer soon is asked of another one too. Nothing else is ever sent to two nodes at once.
//! - A transaction ends in one of three ways, and the types tell them apart: committed ([`Committed`]), not committed, and
//!   unknown ([`TxnError`]). Unknown is never turned into one of the others by a guess.
//! - A transaction whose outcome became unknown is sent again only if it changes nothing, or if the application said that
//!   running it twice does no harm ([`Txn::idempotent`]). In a [`Session`] it is sent again, and runs once.
//! - Everything ends within its deadline ([`Options::deadline`], [`Txn::deadline`]). While a call waits for the cluster, the log says
//!   why within 3 s ([`Client::connect_and_tell`] tells the program); an error at the end says it too.
//! - A call whose future is dropped may have been sent: for a transaction that is an unknown outcome.
//!
//! ```no_run
//! use calamus_client::{Client, Options, Txn, TxnError};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["127.0.0.1:7001"], Options::default()).await?;
//! let transfer = Txn::new()
//!     .guard_value("accounts", "anna", "100")
//!     .put("accounts", "anna", "60")
//!     .put("accounts", "ben", "40")
//!     .otherwise(|t| t.get("accounts", "anna"));
//! match client.txn(transfer).await {
//!     Ok(done) if done.guards_held => println!("committed as txn {}", done.txn_id),
//!     Ok(done) => println!("another client was faster: {:?}", done.entry(0)),
//!     Err(TxnError::NotCommitted(why)) => println!("nothing was changed: {why}"),
//!     Err(TxnError::Unknown(why)) => println!("read before you try again: {why}"),
//! }
//! if let Some(entry) = client.get("accounts", "ben").await? {
//!     println!("{:?} since txn {}", entry.value, entry.version);
//! }
//! # Ok(())
//! # }
//! ```

#![allow(clippy::result_large_err, reason = "a refusal is made once for a failed call over the network")]

mod health;
mod calls;
mod client;
mod admin;
mod delete;
mod discovery;
mod endpoint;
mod routing;
mod dns;
mod connections;
mod outcome;
mod raw;
mod retry;
mod session;
mod scan;
mod topology;
mod txn;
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

pub use calamus_proto::v1 as proto;
pub use calamus_proto::v1::{Consistency, Entry, Range, ReadPoint, SeenTxn, TreeInfo};
pub use client::{Client, Options, ReadFrom};
pub use admin::Cluster;
pub use delete::RangeDelete;
pub use discovery::ConnectError;
pub use endpoint::{Endpoint, EndpointError};
pub use outcome::{Committed, Failure, Outcome, ReadError, TxnError};
pub use raw::ReadAs;
pub use retry::Backoff;
pub use session::{Pending, ResumeError, Session, SessionState};
pub use scan::{ScanOptions, ScanStream};
pub use topology::{KnownNode, Topology, TopologyError};
pub use txn::{Compare, Txn, range};
pub use waiting::{Waiting, WaitingReason};
pub use watch::{Position, PositionError, Watch, WatchError, WatchEvent, WatchFrom, WatchOptions, WatchedTxn};
