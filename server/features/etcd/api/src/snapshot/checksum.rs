//! The SHA-256 that follows the database in a snapshot.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use ring::digest::{Context, Digest, SHA256};

pub(super) const LENGTH: u64 = 32;

/// A database is a multiple of this long, so the length of a file tells whether a hash follows.
pub(super) const SECTOR: u64 = 512;

/// The hash of the first `length` bytes.
pub(super) fn of(file: &File, length: u64) -> io::Result<Digest> {
    const CHUNK: u64 = 256 << 10;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; length.min(CHUNK) as usize];
    for offset in (0..length).step_by(CHUNK as usize) {
        let chunk = &mut buffer[..(length - offset).min(CHUNK) as usize];
        file.read_exact_at(chunk, offset)?;
        hash.update(chunk);
    }
    Ok(hash.finish())
}
