//! Small files that others keep in an engine's directory, such as `first-start`, `home`, `pid` and
//! `seed-from`.
//!
//! A small file is replaced atomically: write a temporary file, sync it, rename it, sync the
//! directory. A crash leaves either the old content or the new.

use std::io::IoSlice;
use std::path::Path;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, OpenMode};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A longer file counts as corrupted: these files hold a few hundred bytes.
const MAX_BYTES: u64 = 64 << 10;

/// Creates or replaces `DIR/name`. The file is durable on return.
pub fn write(
    disk: &dyn Disk,
    directory: &Path,
    name: &str,
    content: &[u8],
) -> Result<(), StorageError> {
    let fresh = directory.join(format!("{name}.new"));
    if disk.exists(&fresh)? {
        disk.remove_file(&fresh)?;
    }
    let file = disk.open(&fresh, OpenMode::CreateNew)?;
    file.write_at(&[IoSlice::new(content)], 0)?;
    file.sync_data()?;
    disk.rename(&fresh, &directory.join(name))?;
    disk.sync_dir(directory)
}

/// Reads `DIR/name`; `None` if it does not exist.
pub fn read(
    disk: &dyn Disk,
    directory: &Path,
    name: &str,
) -> Result<Option<Vec<u8>>, StorageError> {
    let path = directory.join(name);
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read)?;
    let length = file.len()?;
    if length > MAX_BYTES {
        return Err(StorageError::corrupted(
            path,
            0,
            format!("it has {length} bytes, more than {MAX_BYTES}"),
        ));
    }
    let mut content = vec![0; length as usize];
    file.read_exact_at(&mut content, 0)?;
    Ok(Some(content))
}

/// Writes `value` to `DIR/name` as JSON. The file is durable on return.
pub fn write_json(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    value: &impl Serialize,
) -> Result<(), StorageError> {
    let json = serde_json::to_vec_pretty(value).expect("strings and numbers always serialize");
    write(disk, dir, name, &json)
}

/// Reads `DIR/name` as JSON; `None` if it does not exist. Invalid JSON is reported as corruption.
pub fn read_json<T: DeserializeOwned>(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
) -> Result<Option<T>, StorageError> {
    let Some(bytes) = read(disk, dir, name)? else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| StorageError::corrupted(dir.join(name), 0, error.to_string()))
}

/// Removes `DIR/name` if it exists. The removal is durable on return.
pub fn remove(disk: &dyn Disk, directory: &Path, name: &str) -> Result<(), StorageError> {
    let path = directory.join(name);
    if !disk.exists(&path)? {
        return Ok(());
    }
    disk.remove_file(&path)?;
    disk.sync_dir(directory)
}
