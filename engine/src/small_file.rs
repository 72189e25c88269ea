//! Small files that others keep in an engine's directory, such as `first-start`, `home`, `pid` and
//! `seed-from`.
//!
//! A small file is replaced atomically: write a temporary file, sync it, rename it, sync the
//! directory. A crash leaves either the old content or the new.
//!
//! # The checksum of a JSON file
//!
//! A flipped bit in a number or a name leaves valid JSON. So the text is followed by a line with its
//! CRC-32: 32 characters, from the highest bit on, with a space for 0 and a tab for 1. To a JSON
//! parser that is white space, so earlier releases read these files too.
//!
//! A file without that line is read unchecked, because earlier releases wrote none. No single fault
//! passes that way: one that spoils the line leaves the text whole, and a file that is cut within an
//! object or an array is no JSON.

use std::io::IoSlice;
use std::path::Path;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, OpenMode};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A longer file counts as corrupted: these files hold a few hundred bytes.
const MAX_BYTES: u64 = 64 << 10;
/// The bits of the checksum, between two line feeds.
const CHECKSUM_LINE_BYTES: usize = 34;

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

/// The bytes that [`write_json`] stores for `value`.
///
/// # Panics
/// If `value` has no form in JSON, such as a map whose keys are not strings.
pub fn encode_json(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = serde_json::to_vec_pretty(value).expect("strings and numbers always serialize");
    let line = checksum_line(&bytes);
    bytes.extend(line);
    bytes
}

fn checksum_line(text: &[u8]) -> Vec<u8> {
    let checksum = crc32fast::hash(text);
    let mut line = vec![b'\n'];
    for bit in (0..u32::BITS).rev() {
        let is_set = checksum & (1 << bit) != 0;
        line.push(if is_set { b'\t' } else { b' ' });
    }
    line.push(b'\n');
    line
}

/// Whether `bytes` have the checksum of their text; `None` if they have no checksum.
#[must_use]
pub fn has_right_checksum(bytes: &[u8]) -> Option<bool> {
    let (text, line) = bytes.split_last_chunk::<CHECKSUM_LINE_BYTES>()?;
    let [b'\n', bits @ .., b'\n'] = line else {
        return None;
    };
    if !bits.iter().all(|bit| matches!(bit, b' ' | b'\t')) {
        return None;
    }
    Some(checksum_line(text) == line)
}

/// Writes `value` to `DIR/name` as JSON, with a checksum. The file is durable on return.
pub fn write_json(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    value: &impl Serialize,
) -> Result<(), StorageError> {
    write(disk, dir, name, &encode_json(value))
}

/// Reads `DIR/name` as JSON; `None` if it does not exist. A wrong checksum and invalid JSON are
/// reported as corruption.
pub fn read_json<T: DeserializeOwned>(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
) -> Result<Option<T>, StorageError> {
    let Some(bytes) = read(disk, dir, name)? else {
        return Ok(None);
    };
    decode_json(&dir.join(name), &bytes).map(Some)
}

/// Whether `DIR/name` has exactly the bytes that [`write_json`] stores for `value`.
pub fn has_json(disk: &dyn Disk, dir: &Path, name: &str, value: &impl Serialize) -> bool {
    let stored = read(disk, dir, name).ok().flatten();
    stored == Some(encode_json(value))
}

/// Like [`read_json`], for `bytes` that were read from `path`.
pub fn decode_json<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, StorageError> {
    if has_right_checksum(bytes) == Some(false) {
        let what = "its text does not match the checksum in its last line";
        return Err(StorageError::corrupted(path, 0, what));
    }
    serde_json::from_slice(bytes)
        .map_err(|error| StorageError::corrupted(path, 0, error.to_string()))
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

#[cfg(test)]
#[path = "small_file_test.rs"]
mod small_file_test;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn decode(bytes: &[u8]) -> Result<Value, StorageError> {
        decode_json(Path::new("file"), bytes)
    }

    #[test]
    fn no_flipped_bit_and_no_cut_yields_another_value() {
        for value in [json!({"era": 12, "name": "n1"}), json!(["tls"])] {
            let bytes = encode_json(&value);
            let mut spoiled = vec![vec![0; bytes.len()]];
            for at in 0..bytes.len() {
                spoiled.push(bytes[..at].to_vec());
                for bit in 0..8 {
                    let mut flipped = bytes.clone();
                    flipped[at] ^= 1 << bit;
                    spoiled.push(flipped);
                }
            }
            for bytes in spoiled {
                match decode(&bytes) {
                    Ok(read) => assert_eq!(read, value),
                    Err(error) => assert!(error.damage().is_some(), "{error}"),
                }
            }
        }
    }

    #[test]
    fn golden_bytes_of_a_file_with_and_without_its_checksum() {
        // The CRC-32 of these digits is the standard's check value, 0xCBF43926.
        let bits = "11001011111101000011100100100110";
        let line = bits.replace('0', " ").replace('1', "\t");
        let stored = format!("123456789\n{line}\n").into_bytes();
        assert_eq!(encode_json(&123_456_789), stored);
        assert_eq!(decode(&stored).unwrap(), 123_456_789);

        // Earlier releases write no checksum, and parse the whole file.
        assert_eq!(decode(b"123456789").unwrap(), 123_456_789);
        assert_eq!(serde_json::from_slice::<u64>(&stored).unwrap(), 123_456_789);
    }
}
