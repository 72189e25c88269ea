//! Why a snapshot file cannot be read.

use std::io;

/// Why a snapshot file cannot be read. The message does not name the file.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The system could not read it.
    #[error("the file cannot be read: {0}")]
    Io(#[from] io::Error),
    /// It is a folder, a pipe or a device.
    #[error(
        "it is not a regular file; name a saved snapshot, or `member/snap/db` in the folder of a \
         stopped member"
    )]
    NotAFile,
    /// It has no bytes.
    #[error("the file is empty; take a snapshot with `etcdctl snapshot save`")]
    Empty,
    /// It is compressed, or an archive.
    #[error("the file is in {format} format; unpack it first")]
    Packed {
        /// Such as `gzip`.
        format: &'static str,
    },
    /// It is some other file.
    #[error("the file is not a snapshot of etcd: {reason}; take one with `etcdctl snapshot save`")]
    NotASnapshot {
        /// What shows that.
        reason: &'static str,
    },
    /// It comes from an etcd or a processor whose format is not known here.
    #[error("the file {reason}; only snapshots of etcd 3 from little-endian machines can be read")]
    Unsupported {
        /// What is special about it.
        reason: String,
    },
    /// Its end is missing.
    #[error(
        "the file is cut off: it has {length} bytes and needs {needed}; copy it again, or take a \
         new snapshot"
    )]
    Truncated {
        /// In bytes.
        length: u64,
        /// The least that it must have, in bytes.
        needed: u64,
    },
    /// The SHA-256 at its end is not that of the rest.
    #[error("the file does not match its SHA-256; copy it again, or take a new snapshot")]
    Checksum,
    /// Its pages or records make no sense.
    #[error(
        "the file is damaged: {0}; take a new snapshot, or stop the member before you copy its \
         `db` file"
    )]
    Damaged(String),
}

pub(super) fn damaged(what: impl Into<String>) -> SnapshotError {
    SnapshotError::Damaged(what.into())
}
