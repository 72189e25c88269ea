//! The engine's options.

use std::time::Duration;

use calamus_disk::FailPoints;

use crate::journal::JournalOptions;
use crate::space::sizes::{DEFAULT_JOURNAL_BYTES, Sizes};
use crate::space::{Fitted, SpaceOptions};
use crate::tree::btree::SplitPolicy;

/// Sizes and limits of an engine. The defaults suit a server with at least a gigabyte of memory. On
/// a disk of less than a few gigabytes, the engine keeps its journal smaller than the defaults say:
/// see [`Self::fitted`].
///
/// Later versions may add options, so start with the defaults and set individual fields:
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
    /// The options of the journal.
    pub journal: JournalOptions,
    /// A checkpoint starts when the journal has grown by this many bytes since the last one.
    pub checkpoint_journal_bytes: u64,
    /// The memory limit for page versions, in bytes.
    ///
    /// - At half the limit, a checkpoint starts. Writers that would reach the limit before it ends
    ///   are slowed.
    /// - At the limit, new batches wait for the checkpoint, unless a reader blocks it.
    /// - At 1.5 times the limit, the readers that block it expire.
    ///
    /// Half the limit should hold the pages that change in one checkpoint interval. A page that
    /// changes repeatedly is then written to the data file only once.
    ///
    /// The default is an eighth of the machine's memory, or of the cgroup's limit if that is lower.
    /// It is at least 256 MiB and at most 1 GiB.
    pub version_bytes_limit: usize,
    /// The memory for cached pages and page versions together, in bytes. Cached pages get what the
    /// versions leave, so this should exceed [`Self::version_bytes_limit`].
    ///
    /// With `None`, the default, the engine maps the data file instead. That is fastest while the
    /// file fits in memory, but only the first read of a page verifies it. A cache verifies every
    /// page that comes from the file. Server nodes have one.
    pub page_cache_bytes: Option<usize>,
    /// Has no effect.
    #[deprecated(note = "every changed page is kept whole; see `version_bytes_limit`")]
    pub defer_from_bytes: Option<usize>,
    /// Whether [`Engine::drive_journal`](crate::Engine::drive_journal) may use io_uring. Nothing else
    /// does.
    pub io_uring: bool,
    /// Whether opening applies the frames after the checkpoint that are known to be committed. A
    /// replica that lags on purpose turns this off.
    pub applies_at_open: bool,
    /// Bytes of journal kept before the checkpoint, for lagging followers and change feeds.
    pub retention_bytes: u64,
    /// The reserve and the thresholds for a nearly full disk.
    pub space: SpaceOptions,
    /// Which of the sizes above are upper limits, and are fitted to the disk. By default these are
    /// the checkpoint distance and the retention, unless they are set to another value.
    pub fitted: Fitted,
    /// Bytes of the data file to map. This costs address space, not memory. Pages beyond the map
    /// are read with system calls, which is slower. The engine maps less if the address space is
    /// limited, and nothing if it has a page cache.
    pub map_bytes: u64,
    /// Enables a page cache of 1.5 times [`Self::version_bytes_limit`], unless one is set.
    #[deprecated(note = "set `page_cache_bytes`")]
    pub recheck_pages: bool,
    /// Whether a background thread runs checkpoints. Deterministic tests run them explicitly
    /// instead.
    pub background: bool,
    /// The maximum read rate of the [scrub](crate::engine::scrub). With 0, or without `background`,
    /// only [`Engine::scrub_now`](crate::Engine::scrub_now) scrubs.
    pub scrub_bytes_per_second: u64,
    /// The target duration of a scrub pass. The maximum read rate may lengthen it. The first pass
    /// after opening aims at an hour at most.
    pub scrub_pass: Duration,
    /// How full the left page of a split gets, in percent. Replicas need not agree on it: only the
    /// leader splits.
    pub split_percent: u8,
    /// The fail points that are set.
    #[doc(hidden)]
    pub fail_points: FailPoints,
}

fn default_version_bytes(memory_bytes: Option<u64>) -> usize {
    let share = memory_bytes.unwrap_or(0) / 8;
    share.clamp(256 << 20, 1 << 30) as usize
}

impl Default for EngineOptions {
    #[expect(deprecated, reason = "released fields")]
    fn default() -> Self {
        Self {
            journal: JournalOptions::default(),
            checkpoint_journal_bytes: DEFAULT_JOURNAL_BYTES,
            version_bytes_limit: default_version_bytes(*crate::machine::MEMORY_BYTES),
            page_cache_bytes: None,
            defer_from_bytes: None,
            io_uring: true,
            applies_at_open: true,
            retention_bytes: DEFAULT_JOURNAL_BYTES,
            space: SpaceOptions::default(),
            fitted: Fitted::default(),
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
    /// The capacity of the page cache, in bytes, if the engine has one.
    #[expect(deprecated, reason = "a released field")]
    pub(super) fn cache_capacity(&self) -> Option<usize> {
        if self.page_cache_bytes.is_none() && self.recheck_pages {
            return Some((self.version_bytes_limit / 2).saturating_mul(3));
        }
        self.page_cache_bytes
    }

    /// The sizes before they are fitted to the disk.
    pub(crate) fn sizes(&self) -> Sizes {
        Sizes::configured(
            self.space,
            self.checkpoint_journal_bytes,
            self.retention_bytes,
        )
    }

    /// The sizes to fit. A program that sets a size, and knows nothing of fitting, gets what it has
    /// set.
    pub(crate) fn fitted_sizes(&self) -> Fitted {
        let checkpoint =
            self.fitted.checkpoint && self.checkpoint_journal_bytes == DEFAULT_JOURNAL_BYTES;
        let retention = self.fitted.retention && self.retention_bytes == DEFAULT_JOURNAL_BYTES;
        Fitted {
            checkpoint,
            retention,
            ..self.fitted
        }
    }

    pub(crate) fn split_policy(&self) -> SplitPolicy {
        SplitPolicy {
            percent: self.split_percent,
        }
    }
}

#[test]
fn the_limit_of_page_versions_follows_the_memory() {
    let memories = [None, Some(1 << 30), Some(4 << 30), Some(64 << 30)];
    let limits_mib = memories.map(|memory| default_version_bytes(memory) >> 20);
    assert_eq!(limits_mib, [256, 256, 512, 1024]);
}
