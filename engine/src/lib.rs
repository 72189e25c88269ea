//! The storage engine of Calamus: B+trees over memory-mapped, multi-version pages, and one
//! sequential journal that can serve as a consensus log. It does not depend on Raft, tokio or gRPC,
//! and works on its own as an embedded database.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use calamus_engine::Database;
//!
//! let directory = tempfile::tempdir()?;
//! let database = Database::open(directory.path())?; // creates the database if necessary
//!
//! // Write. The transaction is durable when `transact` returns.
//! database.transact(|txn| {
//!     txn.create_tree("birds")?;
//!     txn.put("birds", "heron", "grey")?;
//!     txn.put("birds", "robin", "red")?;
//!     txn.put("birds", "swift", "black")
//! })?;
//!
//! // An error rolls the whole transaction back.
//! let failed = database.transact(|txn| {
//!     txn.delete("birds", "robin")?;
//!     txn.put("fish", "perch", "green")
//! });
//! let message = failed.unwrap_err().to_string();
//! assert_eq!(message, "there is no tree named \"fish\"; create it first");
//!
//! // Dropping all handles and snapshots closes the database.
//! drop(database);
//! let database = Database::open(directory.path())?;
//!
//! // Read from a snapshot, which later writes do not affect.
//! let snapshot = database.snapshot();
//! let birds = snapshot.tree("birds")?;
//! assert_eq!(birds.get("robin")?.expect("the delete was rolled back").value.to_vec()?, b"red");
//!
//! // Iterate over a range, in either direction.
//! let mut names = Vec::new();
//! for entry in birds.range("i".."t")?.rev() {
//!     names.push(entry?.key().to_vec());
//! }
//! assert_eq!(names, [b"swift", b"robin"]);
//! # Ok(())
//! # }
//! ```
//!
//! # Using it
//!
//! Most programs need only the names on this page. A [`Database`] runs transactions ([`Txn`]) and
//! opens snapshots ([`Snapshot`]); both read through a [`Tree`].
//!
//! - Keys have 1 to [`MAX_KEY_BYTES`] bytes and sort bytewise. Values have up to
//!   [`MAX_VALUE_BYTES`] bytes, and tree names up to [`MAX_NAME_BYTES`]. Each entry records the
//!   transaction that wrote it.
//! - A multi-value tree ([`Txn::create_multi_tree`]) stores a sorted set of values per key. These
//!   values have the length limits of keys.
//! - One transaction writes at a time. Any number of snapshots read concurrently and never wait. A
//!   long-lived snapshot keeps old pages in memory, and expires when they exceed a limit.
//! - Each operation has its own error type: [`OpenError`], [`WriteError`], [`BatchError`],
//!   [`ReadError`]. Damaged data is reported and never served. A panic means a bug in the caller or
//!   in this crate.
//! - Only one process can open a directory. [`offline::check_directory`] verifies a closed
//!   directory, and [`offline::salvage()`] copies the readable parts of a damaged one.
//! - [`Database::open_with`] takes [`EngineOptions`] and any [`Disk`]. A consensus layer uses
//!   [`replica`] instead.
//!
//! # What is stable
//!
//! Versions follow Cargo's semver rules: 0.2 may break users of 0.1, but 0.1.1 may not. The promise
//! covers these items, with their public methods, fields, variants and documented behaviour:
//! - the types, traits and constants on this page, and those directly in [`replica`] and [`tree`];
//! - the items that the first release had at the crate root. Their old paths are hidden and
//!   deprecated, but still work.
//!
//! It does not cover:
//! - other items and module paths, which are for tools and tests;
//! - bounds on unlisted traits such as [`tree::btree::PageSource`], and implementations of them;
//! - other hidden items, the features `mutants` and `shuttle`, the wording of errors and logs, and
//!   default values.
//!
//! Errors, and types that may grow, are `non_exhaustive`: create options with `default` and set
//! their fields, and give each `match` a wildcard arm. An exhaustive enum documents why it is
//! exhaustive. New methods of [`Disk`] and [`replica::DiskFile`] get a default body.
//! [`replica::Payload`] exposes `bytes` 1, so upgrading that crate is a breaking change. A patch
//! release never raises the minimum Rust version.
//!
//! File formats have their own versions: see `docs/internals/formats.md`.
//!
//! # Modules
//!
//! From the lowest layer to the highest. A module never imports from a later row.
//!
//! | module | role |
//! | --- | --- |
//! | crate `calamus-disk` | the [`Disk`] trait, real and simulated disks, ids, storage errors |
//! | `sync` | locks, atomics and threads, which a test can replace |
//! | `small_file` | the files that a server or a replica keeps beside the engine's |
//! | `pool` | the threads for background work |
//! | `misses` | reads on a thread that must not wait for the disk |
//! | `machine` | the memory that the process can get |
//! | `limits` | lets the simulation lower the limits that are constants |
//! | [`space`] | free disk space and the reserve |
//! | [`tree`] | the bytes of one state: pages, allocation bitmaps, B+trees |
//! | [`journal`] | frames on disk, in order |
//! | `store` | one generation: the data file, page versions, applying records |
//! | [`txn`] | batches that write, and snapshots that read |
//! | [`engine`] | an open directory: recovery, checkpoints, scrubbing |
//! | [`database`] | the embedded database: group commit for many threads |
//! | [`replica`] | what a consensus layer needs, including seeding and change feeds |
//! | [`offline`] | checking and salvaging a directory |
//! | [`backup`] | full and incremental backups, and point-in-time restore |
//!
//! `docs/internals/architecture.md` gives the order in which to read the files.
//!
//! # The write path
//!
//! 1. [`replica::Engine::begin_batch`] opens a [`Batch`] on the newest staged state. Transactions
//!    run in it one after the other, on private copies of pages (`txn/write.rs`).
//! 2. [`Batch::seal`] encodes the changed pages as a record, and stages their versions
//!    (`txn/seal.rs`).
//! 3. With its log id, the record becomes a [`replica::Frame`]. [`replica::Engine::append`] queues
//!    it, and the journal writes and syncs all queued frames together. A [`Database`] does this on
//!    the committing thread.
//! 4. The frame is committed when a quorum has it, or for a [`Database`] when it is durable.
//!    [`replica::Engine::apply`] then publishes the staged versions. A follower builds the versions
//!    from the record (`store/apply.rs`).
//! 5. In the background, a checkpoint copies applied versions into the data file.

#![warn(missing_docs)]

pub mod backup;
mod compat;
pub mod database;
pub mod engine;
pub mod journal;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod machine;
#[doc(hidden)]
pub mod misses;
pub mod offline;
mod pool;
pub mod replica;
#[doc(hidden)]
pub mod small_file;
pub mod space;
#[doc(hidden)]
pub mod store;
#[cfg(not(feature = "shuttle"))]
mod sync;
#[cfg(feature = "shuttle")]
#[doc(hidden)]
pub mod sync;
pub mod tree;
pub mod txn;

#[doc(hidden)]
pub use compat::*;

#[doc(inline)]
pub use {
    calamus_disk::{Disk, RealDisk, error::StorageError, ids::TxnId},
    database::{Committed, Database, Durability, Txn, WriteError, WriteTxn},
    engine::{EngineOptions, OpenError},
    tree::btree::{
        Cursor, Entries, Entry, KeyValue, MAX_KEY_BYTES, MAX_VALUE_BYTES, ReadError, TreeKind,
        Value,
    },
    txn::{
        Batch, BatchError, DropProgress, MAX_NAME_BYTES, ReadTxn, Savepoint, Snapshot, Tree,
        TreeInfo,
    },
};
