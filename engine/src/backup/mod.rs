//! Backups: pages and journal frames in a directory or a bucket, from which any point in time can
//! be restored.
//!
//! ```text
//! full backup   pages, and the frames from their checkpoint to the state applied after the last page was read
//! increment     the frames after the end of its parent
//! chain         a full backup and its increments
//!
//! STORE/<backup id>/manifest, part-000001, part-000002 ...      one folder per backup; ids sort by time
//! ```
//!
//! Not covered by the [stability promise](crate#what-is-stable).
//!
//! **Pages may change while they are copied.** A full backup is a stored seed stream, so the
//! argument in [`crate::replica::seed`] applies. All frames of a full backup are needed to make its
//! pages consistent, so its end is the earliest point that it can restore. Later points need a
//! prefix of its increments. After the replay, a restore verifies the digest and every page
//! checksum.
//!
//! **A reader never sees half a backup.** Objects appear atomically ([`BackupStore`]), and a backup
//! exists only once its manifest does, which is written last. `writer.rs`, `follow.rs` and
//! `expiry.rs` describe a crash at each step.
//!
//! **Histories never mix.** A manifest holds the database, cluster and timeline, the hash of every
//! part, and the hash of the parent's manifest. A restore creates a new cluster on a new timeline,
//! and a store accepts backups of one cluster only. A clone has the same ids, so a writer also
//! compares the end of the newest chain with its own log (`history.rs`).
//!
//! A store has one writer at a time, which the caller must ensure, and any number of readers.
//!
//! | file | job |
//! | --- | --- |
//! | `writer`, `follow` | write full, incremental and continuous backups |
//! | `history` | refuse the chain of another history; continue a chain with the frames of a peer |
//! | `reader` | read a backup and check it against its manifest |
//! | `restore/` | restore, verify or seed from a chain; recover a cluster from a surviving node |
//! | `catalog`, `expiry` | list backups; remove those that are no longer kept |
//! | `ranges`, `keys` | which moments can be restored, and with which keys |
//! | `budget` | bound the space that one database takes |
//! | `locks` | keep an expiry from removing what is being read |
//! | `id`, `manifest`, `chunk` | formats: names, JSON objects, parts and chunks |
//! | `store` | the object store interface, and its implementation for directories |
//! | `progress` | the clock, progress reports and the rate limit |

mod budget;
mod catalog;
mod chunk;
mod error;
mod expiry;
mod follow;
mod history;
mod id;
mod keys;
mod locks;
mod manifest;
mod progress;
mod ranges;
mod reader;
mod restore;
mod store;
mod writer;

#[cfg(test)]
mod budget_test;
#[cfg(test)]
mod catalog_test;
#[cfg(test)]
mod claims_test;
#[cfg(test)]
mod clock_test;
#[cfg(test)]
mod crash_test;
#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod durable_test;
#[cfg(test)]
mod expiry_test;
#[cfg(test)]
mod follow_crash_test;
#[cfg(test)]
mod follow_test;
#[cfg(test)]
mod history_test;
#[cfg(test)]
mod keep_test;
#[cfg(test)]
mod locks_test;
#[cfg(test)]
mod manifest_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod numbers_test;
#[cfg(test)]
mod periods_test;
#[cfg(test)]
mod proof_test;
#[cfg(test)]
mod restore_test;
#[cfg(test)]
mod resume_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod seed_test;
#[cfg(test)]
mod sketch_test;
#[cfg(test)]
mod steps_test;
#[cfg(test)]
mod store_test;
#[cfg(test)]
mod survivor_test;

use std::sync::Arc;

pub use budget::Budget;
pub use calamus_disk::LockMode;
pub use catalog::{Backup, BackupProblem, Catalog, Chain, Leftover};
pub use error::{BackupError, ChainError, RestoreError};
pub use expiry::{ExpireReport, Keep};
pub use follow::{Followed, Follower};
pub use history::NextFrames;
pub use id::BackupId;
pub use manifest::{BackupKind, FORMAT_VERSION, Manifest, Membership, Parent, PartInfo, Position};
pub use progress::{BackupProgress, Clock, OnProgress, Stage, SystemClock};
pub use ranges::RestorableRange;
pub use restore::fork::{ForkPoint, Promotion};
pub use restore::survivor::{RecoverReport, SurvivorReport, examine, recover, recover_as};
pub use restore::{
    BeforeCommit, NewNode, OnPiece, RestoreOptions, RestorePoint, RestoreReport, VerifyReport,
};
pub use store::{BackupStore, DirectoryStore, ObjectInfo, ObjectLock, ObjectWriter, StoreError};
pub use writer::{BackupReport, WhyFull};

#[doc(hidden)]
#[deprecated(note = "use `Clock` and `SystemClock`")]
pub use progress::{Clock as Surroundings, SystemClock as RealSurroundings};

/// How backups are written.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BackupOptions {
    /// The size at which a part is finished, in bytes.
    pub part_bytes: u64,
    /// The uncompressed size at which a chunk is finished, in bytes; at most 8 MiB.
    pub chunk_bytes: usize,
    /// Whether to compress chunks with LZ4. Chunks that would not shrink are stored uncompressed.
    pub compress: bool,
    /// The rate limit for copying.
    pub bytes_per_second: Option<u64>,
    /// The most journal that a backup may pin, in bytes. Beyond that the backup fails, to protect
    /// the node's disk.
    pub hold_bytes: u64,
    /// The most journal that one increment may hold, in bytes. Beyond that a new chain begins, and
    /// the moments in between cannot be restored.
    pub increment_bytes: u64,
    /// Whether a listing succeeds although the store lacks the key of the newest backups. Those
    /// then count as damaged, so the next backup is a full one.
    pub skips_unknown_keys: bool,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            part_bytes: 32 << 20,
            chunk_bytes: 1 << 20,
            compress: true,
            bytes_per_second: None,
            hold_bytes: 8 << 30,
            increment_bytes: u64::MAX,
            skips_unknown_keys: false,
        }
    }
}

/// The backups in one store.
#[derive(Clone)]
pub struct Backups {
    store: Arc<dyn BackupStore>,
    clock: Arc<dyn Clock>,
    options: BackupOptions,
}

impl Backups {
    /// Opens the backups in `store`.
    ///
    /// # Panics
    /// If `options.chunk_bytes` is 0 or more than 8 MiB.
    #[must_use]
    pub fn new(store: Arc<dyn BackupStore>, options: BackupOptions) -> Self {
        Self::with(store, Arc::new(SystemClock::default()), options)
    }

    /// Like [`Self::new`], with a custom clock.
    ///
    /// # Panics
    /// See [`Self::new`].
    #[must_use]
    pub fn with(
        store: Arc<dyn BackupStore>,
        clock: Arc<dyn Clock>,
        options: BackupOptions,
    ) -> Self {
        assert!(
            (1..=8 << 20).contains(&options.chunk_bytes),
            "chunks of {} bytes",
            options.chunk_bytes
        );
        Self {
            store,
            clock,
            options,
        }
    }
}
