//! The files of one copy. All methods block.
//!
//! | in `DIR/databases/` | content |
//! | --- | --- |
//! | `ID/` | the engine's files, as in `DIR` itself |
//! | `ID/note` | a [`Note`], as JSON |
//! | `ID/dropped-N` | nothing: this copy has confirmed the database's Nth drop |
//! | `ID/undropped-N` | nothing: this copy has run after that drop |
//! | `ID.damaged/` | the files that the last refill has set aside |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_engine::replica::Engine;
use calamus_engine::small_file;
use serde::{Deserialize, Serialize};

/// The folder of all copies, in the node's directory.
pub(super) const PARENT: &str = "databases";
const NOTE: &str = "note";
const DROPPED: &str = "dropped-";
const UNDROPPED: &str = "undropped-";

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
        let names = self.disk.list_dir(&self.path)?;
        let numbers = names
            .iter()
            .filter_map(|name| name.strip_prefix(DROPPED)?.parse().ok());
        Ok(numbers.max().unwrap_or(0))
    }

    /// After this, the copy does not run by a catalog that knows fewer drops.
    pub fn record_drop(&self, drops: u64) -> Result<(), StorageError> {
        if !self.disk.exists(&self.path)? {
            return Ok(());
        }
        small_file::write(&*self.disk, &self.path, &format!("{DROPPED}{drops}"), b"")
    }

    pub fn was_undropped(&self, drops: u64) -> Result<bool, StorageError> {
        self.disk
            .exists(&self.path.join(format!("{UNDROPPED}{drops}")))
    }

    /// After this, a catalog that was restored to the time of that drop does not delete the copy.
    pub fn record_undrop(&self, drops: u64) -> Result<(), StorageError> {
        if drops == 0 || self.was_undropped(drops)? {
            return Ok(());
        }
        small_file::write(&*self.disk, &self.path, &format!("{UNDROPPED}{drops}"), b"")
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
