//! The engine as an embedded database. Without consensus, a transaction is committed once it is
//! durable locally.
//!
//! The [crate documentation](crate) shows transactions as closures. A transaction can also be held
//! open:
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use calamus_engine::Database;
//!
//! let directory = tempfile::tempdir()?;
//! let database = Database::open(directory.path())?;
//!
//! let mut txn = database.begin_write()?;
//! txn.create_tree("birds")?;
//! txn.put("birds", b"heron", b"grey")?;
//! txn.commit()?;
//!
//! // Dropping a transaction rolls it back.
//! let mut txn = database.begin_write()?;
//! txn.delete("birds", b"heron")?;
//! drop(txn);
//! assert!(database.snapshot().tree("birds")?.get("heron")?.is_some());
//! # Ok(())
//! # }
//! ```

mod committer;
#[cfg(test)]
mod database_test;
#[cfg(test)]
mod merge_test;
mod turn;
mod txn;
#[cfg(test)]
mod txn_test;

use std::path::Path;
use std::sync::Arc;

pub use txn::{Txn, WriteTxn};

use calamus_disk::error::StorageError;
use calamus_disk::ids::{ClusterId, DatabaseId, LogIndex, RaftId, TxnId};
use calamus_disk::{Disk, RealDisk};

use crate::engine::{Engine, EngineOptions, OpenError};
use crate::store::ApplyError;
use crate::store::meta::NodeIdentity;
use crate::tree::btree::ReadError;
use crate::txn::{Batch, BatchError, ReadTxn, Snapshot};
use committer::Committer;

/// An embedded database. Handles are cheap to clone, and may be used by many threads.
#[derive(Clone)]
pub struct Database {
    engine: Engine,
    committer: Arc<Committer>,
    durability: Durability,
}

/// When a commit returns. See [`Database::with_durability`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[non_exhaustive]
pub enum Durability {
    /// A commit returns when it is visible, and reaches the disk in the background. A crash or a
    /// power cut may lose a suffix of the commits. [`Database::sync`] makes them durable.
    Deferred,
    /// A commit returns when it is durable.
    #[default]
    EachCommit,
}

/// A transaction that was committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Committed<T> {
    /// The id of the transaction; `None` if it changed nothing.
    pub txn_id: Option<TxnId>,
    /// The value that the closure returned.
    pub value: T,
}

/// Why a transaction was not committed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// An operation failed. The failed transaction is rolled back.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// The journal is closed, or stopped after a failure. The transaction was rolled back.
    #[error(
        "the transaction was not committed, and none will be until the database is opened again: \
         {0}"
    )]
    NotCommitted(StorageError),
    /// A write or sync of the journal failed. Reopen the database to learn whether the transaction
    /// survived.
    #[error("the transaction's outcome is unknown until the database is opened again: {0}")]
    Unknown(StorageError),
    /// The calling thread already has an open transaction on this database.
    #[error(
        "this thread has a transaction of this database open, and a second one would deadlock. \
         Nothing was changed. Write through the closure's argument, or end the open transaction \
         first"
    )]
    Nested,
    /// The database is damaged.
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

impl From<ReadError> for WriteError {
    fn from(error: ReadError) -> Self {
        Self::Batch(error.into())
    }
}

impl Database {
    /// Opens or creates the database in `directory`, with default options.
    pub fn open(directory: &Path) -> Result<Self, OpenError> {
        Self::open_with(
            Arc::new(RealDisk::new()),
            directory,
            EngineOptions::default(),
        )
    }

    /// Like [`Self::open`], with a custom disk and options.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: EngineOptions,
    ) -> Result<Self, OpenError> {
        let engine = if Engine::exists(&*disk, directory)? {
            Engine::open(disk, directory, options)?.0
        } else {
            let identity = NodeIdentity {
                cluster_id: ClusterId(0),
                raft_id: RaftId(0),
                name: "standalone".into(),
                listen: String::new(),
                advertise: String::new(),
            };
            Engine::create(disk, directory, &identity, random_database_id(), options)?
        };
        engine.set_standalone();
        if engine.log_ceiling().is_some() {
            // A restored directory has a vote, but no election follows here.
            engine.erase_log_ceiling(Box::new(drop))?;
        }
        Self::apply_journal_tail(&engine)?;
        let committer = Arc::new(Committer::new(engine.clone()));
        Ok(Self {
            engine,
            committer,
            durability: Durability::EachCommit,
        })
    }

    /// Applies the frames after the last known commit index. Without consensus, every durable frame
    /// is committed.
    fn apply_journal_tail(engine: &Engine) -> Result<(), OpenError> {
        let last = engine.log_state().last;
        let end = last.map_or(0, |last| last.index.0 + 1);
        loop {
            let next = engine.applied().log_end().next_index().0;
            if next >= end {
                return Ok(());
            }
            let frames = engine.read_frames(LogIndex(next), LogIndex(end), 4 << 20)?;
            for frame in frames {
                engine.apply(&frame)?;
            }
        }
    }

    /// Returns a handle to the same database with another durability. Handles of both kinds share
    /// one commit order, so a durable commit also makes all earlier commits durable.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self {
            durability,
            ..self.clone()
        }
    }

    /// Runs `work` as a transaction; the closure may run twice, so it should have no other side
    /// effects.
    ///
    /// Returns when the transaction is committed. If `work` returns an error or panics, the
    /// transaction is rolled back and the caller gets the error or the panic. `E` is
    /// [`WriteError`], or any type that converts from it.
    ///
    /// Concurrent transactions run one after the other, and share one frame of the journal and one
    /// sync. If a transaction does not fit into the rest of its frame, it is rolled back and runs
    /// again in a new frame.
    ///
    /// `work` may read changes that are still being committed; they are committed when this method
    /// returns. It must write only through its argument. A second transaction on the same thread
    /// fails with [`WriteError::Nested`], and waiting for a transaction on another thread
    /// deadlocks.
    pub fn transact<T, E: From<WriteError>>(
        &self,
        mut work: impl FnMut(&mut Txn<'_>) -> Result<T, E>,
    ) -> Result<Committed<T>, E> {
        let (txn_id, result) = self
            .committer
            .write(self.durability, |batch| Txn::run(batch, &mut work))?;
        Ok(Committed {
            txn_id,
            value: result?,
        })
    }

    /// Like [`Self::transact`], so `work` may run twice, but with direct access to the [`Batch`].
    ///
    /// The database begins and ends the transaction. If `work` calls [`Batch::begin_txn`],
    /// [`Batch::commit_txn`] or [`Batch::rollback_txn`], the transaction is rolled back and fails
    /// with [`BatchError::EndedWithin`].
    pub fn write<T>(
        &self,
        mut work: impl FnMut(&mut Batch) -> Result<T, BatchError>,
    ) -> Result<Committed<T>, WriteError> {
        let (txn_id, Ok(value)) = self
            .committer
            .write(self.durability, |batch| work(batch).map(Ok::<T, !>))?;
        Ok(Committed { txn_id, value })
    }

    /// Opens a transaction. It waits for earlier transactions to commit, and blocks other writers
    /// until it ends. With many writing threads, [`Self::transact`] needs fewer syncs.
    pub fn begin_write(&self) -> Result<WriteTxn<'_>, WriteError> {
        WriteTxn::begin(&self.committer, self.durability)
    }

    /// Makes all commits so far durable, and returns the id of the last one.
    pub fn sync(&self) -> Result<TxnId, WriteError> {
        self.committer.sync()
    }

    /// Opens a snapshot of the committed state.
    #[track_caller]
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.read().into()
    }

    /// Like [`Self::snapshot`], but returns the underlying reader.
    #[track_caller]
    #[must_use]
    pub fn read(&self) -> ReadTxn {
        self.engine.read()
    }

    /// The underlying engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.engine
    }
}

/// Uses the standard library's random hash keys, which the operating system seeds.
fn random_database_id() -> DatabaseId {
    use std::hash::{BuildHasher, RandomState};
    let half = || u128::from(RandomState::new().hash_one(committer::now_micros()));
    DatabaseId(half() << 64 | half())
}
