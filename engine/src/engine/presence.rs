//! Notices files that are deleted, renamed or replaced while the engine has them open.
//!
//! Writes and syncs still succeed on such a file, but the next start does not find them. So the
//! owner of an engine regularly asks whether each path still names the open file. If one does not,
//! the engine fails as after damage. A commit pays nothing for this.
//!
//! The engine itself never takes the path of a file that it still uses:
//! - `node.meta` and `vote` are changed in place.
//! - A replaced generation is deleted only after the last handle of its store is dropped.
//! - A segment leaves the journal's list before it is recycled. So one that is gone from its path,
//!   and is still listed afterwards, was taken by another program.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::DiskFile;
use calamus_disk::error::StorageError;

use super::{Core, Engine, Paths};
use crate::store::Store;
use crate::store::slots::SlotFile;
use crate::sync::Mutex;

impl Engine {
    /// How often a node calls [`Self::check_files`].
    pub const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

    /// Fails the engine if another program has deleted, renamed or replaced one of its files.
    /// [`Self::failure`] then names the file. It waits neither for a write nor for a local disk.
    pub fn check_files(&self) {
        if let Some(path) = self.core.find_lost_file() {
            let what = "it was deleted, renamed or replaced while this node was using it";
            self.core.fail(&StorageError::corrupted(path, 0, what));
        }
    }
}

impl Core {
    fn find_lost_file(&self) -> Option<PathBuf> {
        let slot_files = [
            (Paths::meta(&self.directory), &self.meta.slots),
            (Paths::vote(&self.directory), &*self.vote_file),
        ];
        for (path, slots) in slot_files {
            if self.is_slot_file_lost(&path, slots) {
                return Some(path);
            }
        }
        let store = self.store();
        if is_lost(store.data.file()) {
            return Some(store.data.path());
        }
        find_lost_segment(&store)
    }

    /// During a write, only a missing file shows. A replaced one shows at the next check.
    fn is_slot_file_lost(&self, path: &Path, slots: &Mutex<SlotFile>) -> bool {
        match slots.try_lock() {
            Some(slots) => is_lost(slots.file()),
            None => matches!(self.disk.exists(path), Ok(false)),
        }
    }
}

fn find_lost_segment(store: &Store) -> Option<PathBuf> {
    let mut gone = store.journal.segment_files();
    gone.retain(|file| is_lost(&**file));
    if gone.is_empty() {
        return None;
    }
    let listed = store.journal.segment_files();
    gone.retain(|file| listed.iter().any(|other| Arc::ptr_eq(file, other)));
    gone.first().map(|file| file.path().to_path_buf())
}

/// An error proves nothing about the path. If the disk is broken, the next write finds that.
fn is_lost(file: &dyn DiskFile) -> bool {
    matches!(file.is_at_path(), Ok(false))
}
