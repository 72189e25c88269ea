//! The named databases in the directory of a stopped node.
//!
//! The folders say what exists, and the catalog only names it, because `default` may be damaged.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, Timeline};
use calamus_engine::OpenError;
use calamus_engine::offline::read_directory;
use calamus_engine::replica::Engine;
use calamus_proto::is_database_id;

use super::{Catalog, Entry, State, store};
use crate::numbered;

/// The folder of all copies, in the node's directory.
pub const PARENT: &str = "databases";
/// The extension of a folder that was set aside.
pub(crate) const DAMAGED: &str = "damaged";

/// The place of one copy.
#[derive(Clone, Debug)]
pub struct StoredCopy {
    pub id: String,
    pub path: PathBuf,
    /// `None` if the catalog does not list the database, or cannot be read.
    pub entry: Option<Arc<Entry>>,
}

impl StoredCopy {
    /// Where the node in `dir` keeps the database `id`. The folder need not exist.
    pub fn at(dir: &Path, id: &str, catalog: &Catalog) -> StoredCopy {
        StoredCopy {
            id: id.to_owned(),
            path: dir.join(PARENT).join(id),
            entry: catalog.get(id).cloned(),
        }
    }

    pub fn name(&self) -> Option<&str> {
        self.entry.as_ref().map(|entry| entry.name.as_str())
    }

    /// What a report calls it: `shop`, `shop (dropped)`, or else its id.
    pub fn label(&self) -> String {
        let Some(entry) = &self.entry else {
            return self.id.clone();
        };
        match entry.state() {
            State::Dropping | State::Dropped | State::Deleting => {
                format!("{} (dropped)", entry.name)
            }
            _ => entry.name.clone(),
        }
    }
}

/// The result of [`list`].
pub struct Listing {
    /// Sorted by name, and then by id.
    pub copies: Vec<StoredCopy>,
    /// The catalog, or why it cannot be read.
    pub catalog: Result<Catalog, String>,
}

/// The sorted ids of the folders in the node's directory `dir`. It takes no lock.
///
/// # Errors
///
/// If the folders cannot be listed.
pub fn ids(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, StorageError> {
    let parent = dir.join(PARENT);
    if !disk.exists(&parent)? {
        return Ok(Vec::new());
    }
    let mut names = disk.list_dir(&parent)?;
    names.retain(|name| is_database_id(name));
    Ok(names)
}

/// The copies in `dir`, with their entries. It locks `dir` while it reads the catalog.
///
/// # Errors
///
/// If the folders cannot be listed.
pub fn list(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Listing, StorageError> {
    let catalog = match read_catalog(disk, dir) {
        Ok((catalog, _)) => Ok(catalog),
        Err(error) => Err(error.to_string()),
    };
    let empty = Catalog::default();
    let mut copies = Vec::new();
    for id in ids(&**disk, dir)? {
        copies.push(StoredCopy::at(dir, &id, catalog.as_ref().unwrap_or(&empty)));
    }
    copies.sort_by(|one, other| one.name().cmp(&other.name()));
    Ok(Listing { copies, catalog })
}

/// The catalog at the end of the journal, which a recovery commits, and the timeline of `default`.
/// If the journal is damaged, they are those of the checkpoint.
///
/// # Errors
///
/// If `dir` is locked, also by this process, or if `default` is missing or damaged.
pub fn read_catalog(
    disk: &Arc<dyn Disk>,
    dir: &Path,
) -> Result<(Catalog, Timeline), Box<dyn Error + Send + Sync>> {
    if !Engine::exists(&**disk, dir)? {
        return Err(OpenError::Missing(dir.to_path_buf()).into());
    }
    let newest = read_directory(disk, dir, Some(LogIndex(u64::MAX)));
    let state = newest.or_else(|_| read_directory(disk, dir, None))?;
    let catalog = store::read(&state)?;
    Ok((catalog, state.view().superblock.timeline))
}

/// Keeps the node in `dir` from starting. A running node does not lock its closed copies, so hold
/// this while you work on them. Meanwhile this process cannot read `default` either.
///
/// # Errors
///
/// [`OpenError::Locked`] if the node runs, or a fault of the disk.
pub fn lock_node(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Send + Sync>, OpenError> {
    let lock = disk.lock_to_read(&dir.join("lock"))?;
    lock.ok_or_else(|| OpenError::Locked(dir.to_path_buf()))
}

/// Renames the folder of a copy durably, to the first free one of `ID.damaged`, `ID.damaged-2`, ...
///
/// # Errors
///
/// If the folder is missing, or the disk fails.
///
/// # Panics
///
/// If `folder` has no parent.
pub fn move_aside(disk: &dyn Disk, folder: &Path) -> Result<(), StorageError> {
    let aside = numbered::first_free_beside(disk, folder, DAMAGED)?;
    disk.rename(folder, &aside)?;
    disk.sync_dir(folder.parent().expect("it is in the node's directory"))
}

#[cfg(test)]
mod tests {
    use calamus_disk::RealDisk;

    use super::*;

    #[test]
    fn folders_that_never_run_are_no_named_databases() {
        let dir = tempfile::tempdir().unwrap();
        let found = || ids(&RealDisk::new(), dir.path()).unwrap();
        assert!(found().is_empty());

        let id = "3f".repeat(16);
        for suffix in ["", ".damaged", ".damaged-2", ".deleted"] {
            let folder = dir.path().join(PARENT).join(format!("{id}{suffix}"));
            std::fs::create_dir_all(folder).unwrap();
        }
        assert_eq!(found(), [id]);
    }

    #[test]
    fn the_copies_are_listed_although_default_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let id = "3f".repeat(16);
        std::fs::create_dir_all(dir.path().join(PARENT).join(&id)).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let listing = list(&disk, dir.path()).unwrap();
        let missing = OpenError::Missing(dir.path().to_owned());
        assert_eq!(listing.catalog.err(), Some(missing.to_string()));
        assert_eq!(listing.copies[0].label(), id);
        assert_eq!(disk.list_dir(dir.path()).unwrap(), [PARENT]);
    }
}
