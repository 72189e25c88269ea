//! The database that is backed up.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use calamus_disk::RealDisk;
use calamus_engine::{Database, EngineOptions};
pub use calamus_harness::compare::data_file;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

pub const TREE: &str = "t";
/// Value bytes per transaction.
const BATCH_BYTES: usize = 4 << 20;
/// The size of the random pool that values are sliced from.
const POOL_BYTES: usize = 8 << 20;
/// The buffer size for file copies.
const COPY_BYTES: usize = 1 << 20;

pub struct Data {
    pub database: Database,
    pub entries: u64,
    dir: PathBuf,
    pool: Vec<u8>,
    value_bytes: usize,
    random: SmallRng,
}

impl Data {
    /// Opens or creates the database. After `fill` it holds about `bytes` bytes.
    pub fn open(dir: &Path, bytes: u64, value_bytes: usize) -> Result<Self> {
        let database =
            Database::open_with(Arc::new(RealDisk::new()), dir, EngineOptions::default())?;
        database.write(|txn| txn.create_tree(TREE))?;
        let mut random = SmallRng::seed_from_u64(1);
        let mut pool = vec![0; POOL_BYTES + value_bytes];
        random.fill_bytes(&mut pool);
        let entries = (bytes / value_bytes as u64).max(100);
        Ok(Self {
            database,
            entries,
            dir: dir.to_path_buf(),
            pool,
            value_bytes,
            random,
        })
    }

    /// Writes all entries and checkpoints them.
    pub fn fill(&mut self) -> Result<()> {
        self.put_all((0..self.entries).collect())?;
        self.database.engine().checkpoint()?;
        Ok(())
    }

    fn put_all(&mut self, keys: Vec<u64>) -> Result<()> {
        for some in keys.chunks((BATCH_BYTES / self.value_bytes).max(1)) {
            let values: Vec<usize> = some
                .iter()
                .map(|_| self.random.random_range(0..POOL_BYTES))
                .collect();
            self.database.write(|txn| {
                for (key, start) in some.iter().zip(&values) {
                    txn.put(
                        TREE,
                        &key.to_be_bytes(),
                        &self.pool[*start..start + self.value_bytes],
                    )?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Overwrites one in every `share` entries.
    pub fn change_one_in(&mut self, share: u64) -> Result<()> {
        self.put_all((0..self.entries).step_by(usize::try_from(share)?).collect())
    }

    /// Returns a random value of the configured size.
    pub fn value(&self, random: &mut SmallRng) -> &[u8] {
        let start = random.random_range(0..POOL_BYTES);
        &self.pool[start..start + self.value_bytes]
    }

    /// The length of the data file, in bytes.
    pub fn file_bytes(&self) -> Result<u64> {
        file_bytes(&self.dir)
    }

    /// Copies the data file, as `cp` and `sync` do, and removes the copy. Returns its length, in
    /// bytes.
    pub fn copy(&self, to: &Path) -> Result<u64> {
        let mut from = File::open(data_file(&self.dir)?)?;
        let mut copy = File::create(to)?;
        let mut buffer = vec![0; COPY_BYTES];
        let mut bytes = 0;
        loop {
            let read = from.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            copy.write_all(&buffer[..read])?;
            bytes += read as u64;
        }
        copy.sync_all()?;
        std::fs::remove_file(to)?;
        Ok(bytes)
    }
}

/// The length of the data file in a node's directory, in bytes.
pub fn file_bytes(dir: &Path) -> Result<u64> {
    Ok(data_file(dir)?.metadata()?.size())
}
