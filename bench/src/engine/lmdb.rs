//! LMDB through heed, with default flags. Each commit writes pages with `pwrite`, then syncs the
//! data and then the meta page.

use std::path::Path;

use anyhow::Result;
use heed::types::Bytes;
use heed::{
    CommitOrAbort, CompactionOption, Database, Env, EnvFlags, EnvOpenOptions, PutFlags, RoTxn,
};

use super::store::{Entry, Snapshot, Store, TREE, touch};

/// Address space for the map.
const MAP_BYTES: usize = 64 << 30;

pub struct Lmdb {
    env: Env,
    tree: Database<'static, Bytes, Bytes>,
}

impl Lmdb {
    pub fn open(dir: &Path, read_ahead: bool) -> Result<Self> {
        let mut options = EnvOpenOptions::new();
        options.map_size(MAP_BYTES).max_dbs(1);
        let flags = if read_ahead {
            EnvFlags::empty()
        } else {
            EnvFlags::NO_READ_AHEAD
        };
        #[expect(
            unsafe_code,
            reason = "heed has no safe open, because another process could change the mapped file"
        )]
        // SAFETY: the directory is private to this program, so no other program opens or changes
        // the file. The flag affects neither locks nor syncs.
        let env = unsafe { options.flags(flags).open(dir)? };
        let created = env.create_databases_and_commit(env.write_txn()?, |opener, txn| {
            let tree = opener.create_database::<Bytes, Bytes>(txn, Some(TREE));
            tree.map(CommitOrAbort::<_, ()>::Commit)
        })?;
        let tree = created.unwrap_commit();
        Ok(Self { env, tree })
    }

    fn write(&self, entries: &[Entry<'_>], flags: PutFlags) -> Result<()> {
        let mut txn = self.env.write_txn()?;
        for (key, value) in entries {
            self.tree.put_with_flags(&mut txn, flags, key, value)?;
        }
        Ok(txn.commit()?)
    }
}

/// Compacts the file. This orders its pages and empties the free list, which LMDB rewrites on every
/// commit.
pub fn compact(dir: &Path) -> Result<()> {
    let compacted = dir.join("compacted");
    Lmdb::open(dir, true)?
        .env
        .copy_to_path(&compacted, CompactionOption::Enabled)?;
    Ok(std::fs::rename(compacted, dir.join("data.mdb"))?)
}

impl Store for Lmdb {
    fn put(&self, entries: &[Entry<'_>]) -> Result<()> {
        self.write(entries, PutFlags::empty())
    }

    fn append(&self, entries: &[Entry<'_>]) -> Result<()> {
        self.write(entries, PutFlags::APPEND)
    }

    fn read(&self, work: &mut dyn FnMut(&mut dyn Snapshot) -> Result<()>) -> Result<()> {
        let txn = self.env.read_txn()?;
        work(&mut LmdbSnapshot {
            txn: &txn,
            tree: self.tree,
        })
    }
}

struct LmdbSnapshot<'a> {
    txn: &'a RoTxn<'a>,
    tree: Database<'static, Bytes, Bytes>,
}

impl Snapshot for LmdbSnapshot<'_> {
    fn get(&mut self, key: &[u8]) -> Result<Option<(usize, u64)>> {
        Ok(self
            .tree
            .get(self.txn, key)?
            .map(|value| (value.len(), touch(value))))
    }

    fn scan(&mut self) -> Result<(u64, u64)> {
        let mut count = 0;
        let mut sum = 0;
        for entry in self.tree.iter(self.txn)? {
            count += 1;
            sum += touch(entry?.1);
        }
        Ok((count, sum))
    }
}
