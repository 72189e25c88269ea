//! Replicas of a Calamus cluster. A replica is a whole copy outside the membership: it gets only
//! committed frames, writes the same bytes, and executes nothing.
//!
//! [`Replica`] keeps such a copy inside a program, which then reads it without a network call:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use calamus_relay::{Replica, ReplicaOptions};
//!
//! let options = ReplicaOptions::new("web-17", ["db1:7001", "db2:7001"]);
//! let replica = Replica::open("/var/lib/web/replica", options).await?;
//!
//! let snapshot = replica.snapshot_within(Duration::from_secs(2)).await?;
//! if let Some(entry) = snapshot.tree("settings")?.get("theme")? {
//!     println!("{:?}", entry.value.to_vec()?);
//! }
//! drop(snapshot);
//! replica.close().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Only the names on this page are stable. The hidden modules are for `calamus serve`.
//!
//! # Modules
//!
//! A module imports only from the modules listed after it. `docs/internals/replicas.md` has the
//! arguments.
//!
//! | module | job |
//! | --- | --- |
//! | `embedded` | [`Replica`] |
//! | `serve` | the relay of a server's node: its gRPC service, and what a member adds |
//! | `follow` | the child's side: receives, checks and applies frames, and knows their age |
//! | `feed` | the parent's side: sends frames and beacons to children |
//! | `role` | whether a directory is a member's or a replica's, and how that changes |
//! | `links` | connections to other nodes |
//! | `registry` | the stand-by nodes and revoked names, in the tree `$relay` |
//! | `history` | whether one log continues another |
//! | `tree` | neighbours, and the choice of a parent; it does no I/O |
//! | `disk_work` | moves work on the engine off the runtime |

#![allow(
    clippy::result_large_err,
    reason = "a refusal is built once per connection"
)]

mod disk_work;
mod embedded;
#[cfg(test)]
mod embedded_test;
mod feed;
#[doc(hidden)]
pub mod follow;
mod history;
#[cfg(test)]
mod history_test;
#[doc(hidden)]
pub mod links;
#[doc(hidden)]
pub mod registry;
#[cfg(test)]
mod registry_test;
#[cfg(test)]
mod rig_test;
#[doc(hidden)]
pub mod role;
#[doc(hidden)]
pub mod serve;
#[doc(hidden)]
pub mod tree;

pub use calamus_engine::{EngineOptions, Snapshot};

pub use self::embedded::{Replica, ReplicaError, ReplicaOptions};
