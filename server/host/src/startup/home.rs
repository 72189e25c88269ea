//! The file `DIR/home`, which stops a copy of a directory from running as the original.
//!
//! A directory holds a vote and a log that peers rely on, under a unique raft id. Two directories
//! with the same raft id could vote twice in one term. A directory restored from an older copy
//! could forget acknowledged entries and vote for a leader that lacks them. Both lose committed
//! writes, and the content cannot reveal a copy. So `home` records attributes that copying does not
//! preserve:
//!
//! - The inode number and birth time of DIR itself. Both survive renames, reboots and writes inside
//!   DIR. A copy, an unpacked archive or a restored file backup gets new values. The inode number
//!   alone is not enough, because it can be reused.
//! - The device number, if the file system has no birth time. On some systems it changes at a
//!   reboot, and the operator must then pass `--directory-was-moved`.
//!
//! | `home` | `--directory-was-moved` | decision |
//! | --- | --- | --- |
//! | missing | - | start and write the file: an earlier version created the directory |
//! | matches DIR | - | start |
//! | differs from DIR | no | refuse to start |
//! | differs from DIR | yes | start and rewrite the file |
//!
//! This check cannot detect the rollback of a whole file system, such as a disk image or a virtual
//! machine.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use calamus_engine::small_file;

/// The name of the file.
pub const FILE: &str = "home";

/// The identity of a directory in its file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    inode: u64,
    /// The birth time in nanoseconds since 1970, if the file system records it.
    born: Option<u64>,
    device: u64,
}

impl Home {
    /// Reads the current identity of `directory`. This bypasses [`Disk`], because it concerns no
    /// content and only the real file system can answer it.
    pub fn of(directory: &Path) -> std::io::Result<Home> {
        let found = std::fs::metadata(directory)?;
        let born = found
            .created()
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let born = born.and_then(|since| u64::try_from(since.as_nanos()).ok());
        Ok(Home {
            inode: found.ino(),
            born,
            device: found.dev(),
        })
    }

    fn is_same(&self, other: &Home) -> bool {
        let born = match (self.born, other.born) {
            (Some(one), Some(other)) => one == other,
            _ => self.device == other.device,
        };
        self.inode == other.inode && born
    }

    /// Reads the file; `None` if it does not exist.
    fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Home>, StorageError> {
        small_file::read_json(disk, directory, FILE)
    }
}

fn cannot(directory: &Path, error: &dyn std::fmt::Display) -> Failure {
    let next = "check the permissions and the disk; `--directory-was-moved` confirms that it is \
                not a copy";
    Failure::new(
        format!("cannot tell whether {} is a copy", directory.display()),
        error,
        next,
    )
}

/// Describes the damage if `DIR/home` is corrupted or unreadable.
pub(super) fn damage(disk: &dyn Disk, directory: &Path) -> Option<String> {
    let error = Home::read(disk, directory).err()?;
    if error.damage().is_none() && !error.is_unreadable() {
        return None;
    }
    Some(error.to_string())
}

/// Rejects a directory whose identity has changed, unless `moved` is set. Writes nothing.
pub fn check(disk: &dyn Disk, directory: &Path, moved: bool) -> Result<(), Failure> {
    if moved {
        return Ok(());
    }
    let now = Home::of(directory).map_err(|error| cannot(directory, &error))?;
    match Home::read(disk, directory).map_err(|error| cannot(directory, &error))? {
        Some(then) if !then.is_same(&now) => Err(Failure::new(
            format!(
                "{} was copied or restored, or moved to another disk",
                directory.display()
            ),
            "its node ran in a different directory: two copies could vote as one node, and an \
             older copy could lack acknowledged writes",
            "start the node in a new directory with its --name and --join HOST:PORT of a running \
             node, and its peers seed it; if the directory was moved on purpose and the original \
             has not run since, pass --directory-was-moved once",
        )),
        _ => Ok(()),
    }
}

/// Records the current identity of the directory, if it has changed.
pub fn remember(disk: &dyn Disk, directory: &Path) -> Result<(), Failure> {
    let now = Home::of(directory).map_err(|error| cannot(directory, &error))?;
    // Overwrite an unreadable file: the start only gets here if the operator has overridden the
    // check.
    let recorded = Home::read(disk, directory).ok().flatten();
    if recorded.as_ref() == Some(&now) {
        return Ok(());
    }
    let bytes = serde_json::to_vec(&now).expect("numbers are always JSON");
    small_file::write(disk, directory, FILE, &bytes).map_err(|error| cannot(directory, &error))
}

#[cfg(test)]
mod tests {
    use calamus_disk::RealDisk;

    use super::*;

    #[test]
    fn a_renamed_or_modified_directory_is_accepted_and_a_copy_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let [dir, renamed, copy] = ["a", "b", "c"].map(|name| temp.path().join(name));
        let disk = RealDisk::new();
        std::fs::create_dir(&dir).unwrap();
        check(&disk, &dir, false).unwrap();
        remember(&disk, &dir).unwrap();
        std::fs::write(dir.join("more"), "x").unwrap();
        std::fs::rename(&dir, &renamed).unwrap();
        check(&disk, &renamed, false).unwrap();
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(renamed.join(FILE), copy.join(FILE)).unwrap();
        assert!(
            check(&disk, &copy, false)
                .unwrap_err()
                .to_string()
                .contains("--directory-was-moved")
        );
        check(&disk, &copy, true).unwrap();
        remember(&disk, &copy).unwrap();
        check(&disk, &copy, false).unwrap();
        std::fs::write(copy.join(FILE), "{").unwrap();
        assert!(
            check(&disk, &copy, false)
                .unwrap_err()
                .to_string()
                .contains("home")
        );
    }

    #[test]
    fn the_device_is_compared_only_without_a_birth_time() {
        let home = |inode, born, device| Home {
            inode,
            born,
            device,
        };
        assert!(
            home(1, Some(5), 7).is_same(&home(1, Some(5), 8)),
            "the same disk with a new device number"
        );
        assert!(
            !home(1, Some(5), 7).is_same(&home(1, Some(6), 7)),
            "a reused inode number"
        );
        assert!(!home(1, Some(5), 7).is_same(&home(2, Some(5), 7)));
        assert!(home(1, None, 7).is_same(&home(1, Some(5), 7)));
        assert!(!home(1, None, 7).is_same(&home(1, None, 8)));
    }
}
