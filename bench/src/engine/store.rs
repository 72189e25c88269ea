//! The interface that every engine implements. The measuring code is shared.

use std::path::Path;

use anyhow::Result;

/// The name of the tree, table or keyspace in every engine.
pub const TREE: &str = "bench";

/// An entry to write.
pub type Entry<'a> = ([u8; 16], &'a [u8]);

/// An open engine.
pub trait Store: Send + Sync {
    /// Writes all entries in one durable commit.
    fn put(&self, entries: &[Entry<'_>]) -> Result<()>;

    /// Commits ascending keys that sort after all existing keys. An engine with an append fast path
    /// uses it.
    fn append(&self, entries: &[Entry<'_>]) -> Result<()> {
        self.put(entries)
    }

    /// Calls `work` with a snapshot, opened once.
    fn read(&self, work: &mut dyn FnMut(&mut dyn Snapshot) -> Result<()>) -> Result<()>;

    /// Completes deferred work, such as a checkpoint or a memtable flush.
    fn settle(&self) -> Result<()> {
        Ok(())
    }

    /// Checkpoints completed since opening, or `None` if the engine has no checkpoints.
    fn checkpoints(&self) -> Option<u64> {
        None
    }
}

/// A read-only view of an engine.
pub trait Snapshot {
    /// Reads a key. Returns the value's length and its `touch` sum.
    fn get(&mut self, key: &[u8]) -> Result<Option<(usize, u64)>>;

    /// Reads all entries in key order. Returns their count and the total of their `touch` sums.
    fn scan(&mut self) -> Result<(u64, u64)>;
}

/// Forces a read of a value by summing its first and last bytes. For a long value, adds one byte
/// per cache line.
pub fn touch(value: &[u8]) -> u64 {
    const SHORT_BYTES: usize = 1024;
    let ends = value
        .first()
        .zip(value.last())
        .map_or(0, |(first, last)| u64::from(*first) + u64::from(*last));
    let within = if value.len() > SHORT_BYTES {
        value
    } else {
        &[]
    };
    within
        .iter()
        .step_by(64)
        .fold(ends, |sum, byte| sum.wrapping_add(u64::from(*byte)))
}

/// The page or block cache size for rivals that have such a limit.
#[cfg(feature = "rivals")]
pub const CACHE_BYTES: usize = 1 << 30;

/// How to open an engine.
#[derive(Clone, Copy, Debug)]
pub struct OpenOptions {
    /// Calamus's journal bytes between checkpoints, or `None` for the default.
    pub checkpoint_bytes: Option<u64>,
    /// The data may exceed the memory. LMDB then does not read ahead.
    #[cfg_attr(not(feature = "rivals"), expect(dead_code))]
    pub little_memory: bool,
}

/// An engine that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Rival {
    Calamus,
    /// Calamus in another build of this program.
    #[value(skip)]
    Baseline,
    /// LMDB on a freshly compacted file.
    Lmdb,
    /// LMDB after random overwrites, so that its free list is in use.
    LmdbAged,
    Redb,
    Fjall,
    #[cfg(feature = "rocksdb")]
    Rocksdb,
}

impl Rival {
    pub fn name(self) -> &'static str {
        match self {
            Self::Calamus => "calamus",
            Self::Baseline => "baseline",
            Self::Lmdb => "lmdb",
            Self::LmdbAged => "lmdb-aged",
            Self::Redb => "redb",
            Self::Fjall => "fjall",
            #[cfg(feature = "rocksdb")]
            Self::Rocksdb => "rocksdb",
        }
    }

    /// Fails if this build lacks the engine.
    pub fn ensure_built(self) -> Result<()> {
        anyhow::ensure!(
            cfg!(feature = "rivals") || matches!(self, Self::Calamus | Self::Baseline),
            "cannot measure {}: this build has no other engines; build the bench with \
             `--features calamus-bench/rivals`",
            self.name()
        );
        Ok(())
    }

    /// Opens or creates the engine's database in `dir`.
    pub fn open(self, dir: &Path, options: OpenOptions) -> Result<Box<dyn Store>> {
        self.ensure_built()?;
        std::fs::create_dir_all(dir)?;
        Ok(match self {
            Self::Baseline => anyhow::bail!("only its own program can open the baseline"),
            Self::Calamus => Box::new(super::calamus::CalamusStore::open(dir, options)?),
            #[cfg(feature = "rivals")]
            Self::Lmdb | Self::LmdbAged => {
                Box::new(super::lmdb::Lmdb::open(dir, !options.little_memory)?)
            }
            #[cfg(feature = "rivals")]
            Self::Redb => Box::new(super::redb::Redb::open(dir)?),
            #[cfg(feature = "rivals")]
            Self::Fjall => Box::new(super::fjall::Fjall::open(dir)?),
            #[cfg(feature = "rocksdb")]
            Self::Rocksdb => Box::new(super::rocksdb::Rocks::open(dir)?),
            #[cfg(not(feature = "rivals"))]
            _ => unreachable!("this build has no other engine"),
        })
    }

    /// Disk usage in bytes: the data file for Calamus, and the whole directory for other engines.
    pub fn data_bytes(self, dir: &Path) -> u64 {
        use crate::process::disk_usage;
        match self {
            Self::Calamus | Self::Baseline => {
                let kind = |path: &Path| {
                    path.file_name()
                        .unwrap_or_default()
                        .to_string_lossy()
                        .into_owned()
                };
                disk_usage(dir, kind).get("data").copied().unwrap_or(0)
            }
            _ => disk_usage(dir, |_| String::new()).values().sum(),
        }
    }
}
