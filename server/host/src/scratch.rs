//! Temporary directories that do not outlive a killed process for long.
//!
//! ```text
//! PARENT/PREFIXrandom/          private to its owner
//!   calamus-scratch             an empty file, locked while the process lives
//!   work/                       the contents
//! ```
//!
//! Each new directory first removes the abandoned ones beside it: those of this user whose marker
//! is not locked. A directory without the marker is never removed, whatever its name.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use calamus_disk::private;

const MARKER: &str = "calamus-scratch";
const WORK: &str = "work";

/// A temporary directory. Dropping it removes it.
pub struct ScratchDir {
    path: PathBuf,
    /// `None` only during the drop.
    marker: Option<File>,
}

impl ScratchDir {
    /// Creates a directory in `parent`, whose name begins with `prefix`.
    pub fn create(parent: &Path, prefix: &str) -> io::Result<ScratchDir> {
        remove_abandoned(parent, prefix);
        let mode = Permissions::from_mode(private::DIRECTORY_MODE);
        let directory = tempfile::Builder::new()
            .prefix(prefix)
            .permissions(mode)
            .tempdir_in(parent)?;
        // The marker gets its name only once it is locked.
        let unnamed = directory.path().join("new");
        let marker = private::create_file(&unnamed)?;
        // On a file system without locks, no other process can lock the marker either, so none
        // removes the directory.
        let _ = marker.try_lock();
        fs::rename(unnamed, directory.path().join(MARKER))?;
        Ok(ScratchDir {
            path: directory.keep(),
            marker: Some(marker),
        })
    }

    /// The place for the contents. It does not exist at first.
    pub fn work_path(&self) -> PathBuf {
        self.path.join(WORK)
    }

    /// Returns a function that removes the directory, for a process that exits without dropping it.
    pub fn remover(&self) -> impl FnOnce() + Send + use<> {
        let path = self.path.clone();
        move || remove(&path, None)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        remove(&self.path, self.marker.take());
    }
}

/// Removes the marker last, so that the next process finishes an interrupted removal.
fn remove(path: &Path, marker: Option<File>) {
    match fs::remove_dir_all(path.join(WORK)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %path.display(), "cannot remove a temporary directory");
        }
        _ => {
            // NFS cannot remove a directory with an open file.
            drop(marker);
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// Removes the directories with this prefix that dead processes have left in `parent`, as far as
/// that is possible.
pub fn remove_abandoned(parent: &Path, prefix: &str) {
    let Ok(entries) = fs::read_dir(parent) else {
        return;
    };
    for entry in entries.flatten() {
        if !entry.file_name().to_string_lossy().starts_with(prefix) {
            continue;
        }
        // This does not follow a link, which another user may have put into a shared directory.
        let is_own = entry
            .metadata()
            .is_ok_and(|found| found.is_dir() && is_of_this_user(&found));
        if is_own && let Some(marker) = lock_unused(&entry.path().join(MARKER)) {
            remove(&entry.path(), Some(marker));
        }
    }
}

/// Whether a file belongs to the user of this process.
pub fn is_of_this_user(metadata: &fs::Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Locks a file, unless it is missing or another process holds its lock.
pub fn lock_unused(path: &Path) -> Option<File> {
    let file = File::options().write(true).open(path).ok()?;
    file.try_lock().ok()?;
    Some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let live = ScratchDir::create(parent.path(), "test-").unwrap();
        fs::create_dir(live.work_path()).unwrap();
        let [abandoned, foreign] =
            ["test-dead", "test-results"].map(|name| parent.path().join(name));
        fs::create_dir_all(abandoned.join(WORK)).unwrap();
        fs::write(abandoned.join(MARKER), "").unwrap();
        fs::create_dir_all(foreign.join(WORK)).unwrap();

        let next = ScratchDir::create(parent.path(), "test-").unwrap();
        assert!(!abandoned.exists());
        assert!(live.work_path().exists() && foreign.join(WORK).exists());
        drop((live, next));
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
    }
}
