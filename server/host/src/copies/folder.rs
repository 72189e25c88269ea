//! The files of one copy. All methods block.
//!
//! | in `DIR/databases/` | content |
//! | --- | --- |
//! | `ID/` | the engine's files, as in `DIR` itself |
//! | `ID/note` | a [`Note`], as JSON |
//! | `ID/dropped-N` | nothing: this copy has confirmed the database's Nth drop |
//! | `ID/served-N` | nothing: this copy has run while the database was ready, after N drops |
//! | `ID.damaged/` | the files that the last refill has set aside |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_engine::replica::Engine;
use calamus_engine::small_file;
use serde::{Deserialize, Serialize};

use crate::catalog::{Entry, Holder, State};
use crate::startup::cluster_file::ClusterFile;

/// The folder of all copies, in the node's directory.
pub(super) const PARENT: &str = "databases";
const NOTE: &str = "note";
const DROPPED: &str = "dropped-";
const SERVED: &str = "served-";

/// What a node must know about a copy without opening it. A lost note costs one opening. Times
/// are microseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    pub bytes: u64,
    /// When it has work again. It is 0 while the copy is open, so a start after a crash opens it.
    pub due_micros: u64,
    pub scrubbed_micros: u64,
    /// The backup schedules with which `due_micros` was computed.
    pub schedules: String,
    /// The members that lacked entries when this copy last led.
    pub lagging: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Folder {
    disk: Arc<dyn Disk>,
    pub path: PathBuf,
}

impl Folder {
    pub fn new(disk: Arc<dyn Disk>, node_dir: &Path, id: &str) -> Folder {
        Folder {
            disk,
            path: node_dir.join(PARENT).join(id),
        }
    }

    fn parent(&self) -> &Path {
        self.path.parent().expect("it is in the node's directory")
    }

    fn aside(&self) -> PathBuf {
        self.path.with_extension("damaged")
    }

    pub fn has_database(&self) -> Result<bool, StorageError> {
        Engine::exists(&*self.disk, &self.path)
    }

    pub fn read_note(&self) -> Option<Note> {
        small_file::read_json(&*self.disk, &self.path, NOTE).ok()?
    }

    pub fn write_note(&self, note: &Note) -> Result<(), StorageError> {
        small_file::write_json(&*self.disk, &self.path, NOTE, note)
    }

    /// The last drop that this copy has confirmed; 0 if none.
    pub fn confirmed_drops(&self) -> Result<u64, StorageError> {
        Ok(self.highest_record(DROPPED)?.unwrap_or(0))
    }

    fn highest_record(&self, prefix: &str) -> Result<Option<u64>, StorageError> {
        let names = self.disk.list_dir(&self.path)?;
        let numbers = names
            .iter()
            .filter_map(|name| name.strip_prefix(prefix)?.parse().ok());
        Ok(numbers.max())
    }

    /// After this, the copy does not run by a catalog that knows fewer drops.
    pub fn record_drop(&self, drops: u64) -> Result<(), StorageError> {
        if !self.disk.exists(&self.path)? {
            return Ok(());
        }
        small_file::write(&*self.disk, &self.path, &format!("{DROPPED}{drops}"), b"")
    }

    /// Whether this copy has served after so many drops.
    fn has_served_after(&self, drops: u64) -> Result<bool, StorageError> {
        Ok(self.disk.exists(&self.path)? && self.highest_record(SERVED)? >= Some(drops))
    }

    /// After this, a catalog that was restored to an earlier time does not delete the copy.
    pub fn record_service(&self, drops: u64) -> Result<(), StorageError> {
        if self.has_served_after(drops)? {
            return Ok(());
        }
        small_file::write(&*self.disk, &self.path, &format!("{SERVED}{drops}"), b"")
    }

    /// Whether the files have served since the time at which `entry` asked for their deletion. That
    /// happens only if the catalog has gone back, by a restore or a recovery.
    pub fn is_newer_than(&self, entry: &Entry, holder: &Holder) -> Result<bool, StorageError> {
        if !self.has_served_after(entry.drops)? {
            return Ok(false);
        }
        let identity = ClusterFile::read(&*self.disk, &self.path);
        let is_later_copy = identity.is_some_and(|found| found.raft_id != holder.raft_id);
        Ok(entry.state() == State::Deleting || is_later_copy)
    }

    /// Makes the names that lead to the folder durable. An earlier process may have died first.
    pub fn sync_names(&self) -> Result<(), StorageError> {
        for directory in self.path.ancestors().skip(1).take(2) {
            self.disk.sync_dir(directory)?;
        }
        Ok(())
    }

    /// Moves the files away, in place of those of an earlier refill.
    pub fn set_aside(&self) -> Result<(), StorageError> {
        if !self.disk.exists(&self.path)? {
            return Ok(());
        }
        self.remove(&self.aside())?;
        self.disk.rename(&self.path, &self.aside())?;
        self.disk.sync_dir(self.parent())
    }

    /// The rename comes first, so that a crash leaves no half of a database under its id.
    pub fn delete(&self) -> Result<(), StorageError> {
        self.set_aside()?;
        self.remove(&self.aside())?;
        if self.disk.exists(self.parent())? {
            self.disk.sync_dir(self.parent())?;
        }
        Ok(())
    }

    fn remove(&self, directory: &Path) -> Result<(), StorageError> {
        if self.disk.exists(directory)? {
            self.disk.remove_dir_all(directory)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use calamus_disk::RealDisk;

    use super::*;

    #[test]
    fn only_a_drop_after_its_last_service_deletes_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(Arc::new(RealDisk::new()), dir.path(), "id");
        let is_kept = |drops| {
            let entry = Entry {
                state: State::Deleting.into(),
                drops,
                ..Entry::default()
            };
            folder.is_newer_than(&entry, &Holder::default()).unwrap()
        };
        assert!(!is_kept(0));
        std::fs::create_dir_all(&folder.path).unwrap();
        assert!(!is_kept(0), "its creation has failed");
        folder.record_service(0).unwrap();
        assert_eq!([0, 1].map(is_kept), [true, false]);
        folder.record_service(2).unwrap();
        assert_eq!([1, 2, 3].map(is_kept), [true, true, false]);
    }
}
