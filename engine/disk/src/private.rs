//! Creates files and directories that only their owner can use.
//!
//! The mode is part of the system call that creates the file, so no other user can open it even for
//! a moment. A umask only takes rights away. Nothing here changes the mode of a file or directory
//! that exists.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

/// The mode of a new file: the owner reads and writes.
pub const FILE_MODE: u32 = 0o600;
/// The mode of a new directory: the owner lists, enters and changes it.
pub const DIRECTORY_MODE: u32 = 0o700;

/// Like [`File::options`], but a file that they create is private.
#[must_use]
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.mode(FILE_MODE);
    options
}

/// Creates an empty private file for writing. A file of that name is removed first, because its
/// mode may be wider.
///
/// # Errors
/// If the old file cannot be removed, or the new one cannot be created.
pub fn create_file(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => options().write(true).create_new(true).open(path),
    }
}

/// Creates a directory and its missing parents, all private.
///
/// # Errors
/// If one of them cannot be created. A directory that exists is not an error.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
}
