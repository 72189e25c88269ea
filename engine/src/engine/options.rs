//! What an embedding program can set.

use std::time::Duration;

use calamus_disk::FailPoints;

use crate::journal::JournalOptions;
use crate::space::SpaceOptions;
use crate::tree::btree::SplitPolicy;

/// Sizes and bounds of an engine. The defaults suit a server with a gigabyte of memory and more.
///
/// Begin with the defaults and set what should differ. Options may be added, so a program cannot name them all:
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::sync::Arc;
///
/// use calamus_engine::{Database, EngineOptions, RealDisk};
///
/// let mut options = EngineOptions::default();
/// options.retention_bytes = 64 << 20;
/// options.journal.segment_bytes = 16 << 20;
/// options.space.reserve_bytes = 32 << 20;
///
/// let directory = tempfile::tempdir()?;
/// let database = Database::open_with(Arc::new(RealDisk::new()), directory.path(), options)?;
/// assert_eq!(database.engine().status().space.reserve_wanted_bytes, 32 << 20);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EngineOptions {
    /// The journal's.
    pub journal: JournalOptions,
    /// A checkpoint starts when the journal has grown by this many bytes since the last one.
    pub checkpoint_journal_bytes: u64,
    /// A checkpoint starts when page versions take half of this many bytes of memory; at this many no batch begins until
    /// a checkpoint has caught up, unless a reader is in the way; at half as many again, readers that are in the way are
    /// expired. Half of it should be what a checkpoint interval of journal changes: what is written again before the
    /// checkpoint reaches the data file once.
    pub version_bytes_limit: usize,
    /// Bytes of journal kept below the checkpoint, for followers that are behind and for change feeds.
    pub retention_bytes: u64,
    /// What is kept of the disk for the day that it is full.
    pub space: SpaceOptions,
    /// How much of the data file is mapped, in bytes: address space, and no memory. Pages behind it are read, which is
    /// slower. Where the process may not have so many addresses, it is less.
    pub map_bytes: u64,
    /// Whether a page of the data file is verified whenever it is read after a few milliseconds without, and not only the first
    /// time. That finds a page that the kernel has evicted and read back damaged, and costs a hash of 8 KiB. Nodes have it on.
    pub recheck_pages: bool,
    /// Whether the engine runs checkpoints by itself, on a thread of its own. Deterministic tests call them.
    pub background: bool,
    /// How many bytes a second the scrub reads at most, see [`crate::engine::scrub`]; 0 for no scrub but by
    /// [`Engine::scrub_now`](crate::Engine::scrub_now). Needs `background`.
    pub scrub_bytes_per_second: u64,
    /// How long a pass of the scrub takes, unless it must go faster than it may.
    pub scrub_pass: Duration,
    /// How full the left page of a split gets, in percent. Replicas need not agree on it: only the leader splits.
    pub split_percent: u8,
    /// The fail points that are set.
    #[doc(hidden)]
    pub fail_points: FailPoints,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            journal: JournalOptions::default(),
            checkpoint_journal_bytes: 256 << 20,
            version_bytes_limit: 256 << 20,
            retention_bytes: 256 << 20,
            space: SpaceOptions::default(),
            map_bytes: 1 << 40,
            recheck_pages: false,
            background: true,
            scrub_bytes_per_second: 16 << 20,
            scrub_pass: Duration::from_secs(24 * 3600),
            split_percent: 50,
            fail_points: FailPoints::default(),
        }
    }
}

impl EngineOptions {
    pub(crate) fn split_policy(&self) -> SplitPolicy {
        SplitPolicy { percent: self.split_percent }
    }
}
