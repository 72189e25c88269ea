//! The storage error that underlies the error type of every operation.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::ids::{JournalPosition, LogId, PageNumber};

/// An I/O failure or damaged data. Broken invariants panic instead.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// A call to the operating system failed.
    #[error("{operation} of {} at byte {offset} failed: {message}", file.display())]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// The byte offset in the file, or 0 if not applicable.
        offset: u64,
        /// The operation: "read", "write", "sync", "open", ...
        operation: &'static str,
        /// The error kind. `ResourceBusy` means too many open files.
        kind: ErrorKind,
        /// The operating system's message.
        message: String,
    },
    /// The bytes read differ from the bytes written.
    #[error("{} is damaged at byte {offset}: {what}", file.display())]
    Corrupted {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// What was found, and what was expected.
        what: String,
    },
    /// A page of the data file is damaged and is not served until repaired. In a cluster, repair is
    /// automatic.
    #[error(
        "page {page} is damaged ({} at byte {offset}): {what}. If the node is part of a cluster, \
         it gets the page from another node; if that does not help, move its directory away and let \
         it join again",
        file.display()
    )]
    DamagedPage {
        /// The data file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The page.
        page: PageNumber,
        /// What was found, and what was expected.
        what: String,
    },
    /// A journal frame is damaged and is not served until repaired. In a cluster, repair is
    /// automatic.
    #[error(
        "frame {log_id} is damaged ({} at byte {offset}): {what}. If the node is part of a \
         cluster, it gets the frame from another node; if that does not help, move its \
         directory away and let it join again",
        file.display()
    )]
    DamagedFrame {
        /// The segment's file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// The frame.
        log_id: LogId,
        /// What was found, and what was expected.
        what: String,
    },
    /// An earlier write or sync failed. All writes are rejected until the node restarts.
    #[error("storage is stopped after an earlier failure: {0}")]
    Poisoned(String),
    /// A file has a format version that this program does not know. That is not damage: the program
    /// that wrote the file can open it.
    #[error(
        "{} cannot be read at byte {offset}: {what}. Run the version of Calamus that wrote it, or \
         a newer one, and keep the directory",
        file.display()
    )]
    #[non_exhaustive]
    UnknownFormat {
        /// The file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// What was found.
        what: String,
    },
}

impl StorageError {
    /// Wraps an error of the standard library.
    pub fn io(
        file: impl Into<PathBuf>,
        offset: u64,
        operation: &'static str,
        source: &std::io::Error,
    ) -> Self {
        // The standard library has no stable name for "too many open files".
        let is_file_limit = |code| {
            [Errno::MFILE, Errno::NFILE]
                .iter()
                .any(|errno| errno.raw_os_error() == code)
        };
        let kind = if source.raw_os_error().is_some_and(is_file_limit) {
            ErrorKind::ResourceBusy
        } else {
            source.kind()
        };
        Self::Io {
            file: file.into(),
            offset,
            operation,
            kind,
            message: source.to_string(),
        }
    }

    /// An `Io` error that Calamus raises itself, without a failed system call.
    #[doc(hidden)]
    pub fn with_kind(
        file: &Path,
        operation: &'static str,
        kind: ErrorKind,
        message: impl Into<String>,
    ) -> Self {
        Self::Io {
            file: file.into(),
            offset: 0,
            operation,
            kind,
            message: message.into(),
        }
    }

    /// Reports damage.
    pub fn corrupted(file: impl Into<PathBuf>, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupted {
            file: file.into(),
            offset,
            what: what.into(),
        }
    }

    /// Reports a format version that this program does not know.
    pub fn unknown_format(file: impl Into<PathBuf>, offset: u64, what: impl Into<String>) -> Self {
        Self::UnknownFormat {
            file: file.into(),
            offset,
            what: what.into(),
        }
    }

    /// Whether a file has a format version that this program does not know.
    #[must_use]
    pub fn is_unknown_format(&self) -> bool {
        matches!(self, Self::UnknownFormat { .. })
    }

    /// The file, byte offset and description of the damage, if this error reports damage.
    #[must_use]
    pub fn damage(&self) -> Option<(&Path, u64, &str)> {
        match self {
            Self::Corrupted { file, offset, what }
            | Self::DamagedPage {
                file, offset, what, ..
            }
            | Self::DamagedFrame {
                file, offset, what, ..
            } => Some((file, *offset, what)),
            Self::Io { .. } | Self::Poisoned(_) | Self::UnknownFormat { .. } => None,
        }
    }

    /// Whether this is a damaged page or frame, which another node may be able to supply.
    #[must_use]
    pub fn is_repairable(&self) -> bool {
        matches!(self, Self::DamagedPage { .. } | Self::DamagedFrame { .. })
    }

    /// Whether a read failed because of a bad sector or a missing device. Other parts of the file
    /// may still be readable.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        use ErrorKind::{
            InvalidInput, NotFound, OutOfMemory, PermissionDenied, ResourceBusy, WouldBlock,
        };
        let benign = |kind| {
            matches!(
                kind,
                NotFound
                    | PermissionDenied
                    | OutOfMemory
                    | InvalidInput
                    | ResourceBusy
                    | WouldBlock
            )
        };
        matches!(self, Self::Io { operation: "read", kind, .. } if !benign(*kind))
    }

    /// Whether the disk is full, a quota is exceeded, or a file has reached its size limit.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        matches!(
            self,
            Self::Io {
                kind: ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge,
                ..
            }
        )
    }

    /// Whether the call may be retried once space is freed. A failed sync never may: the state of
    /// the disk is unknown.
    #[must_use]
    #[doc(hidden)]
    pub fn wants_space(&self) -> bool {
        // Freeing space does not lift the file size limit.
        let permanent = matches!(
            self,
            Self::Io {
                kind: ErrorKind::FileTooLarge,
                ..
            }
        );
        let is_sync = matches!(
            self,
            Self::Io {
                operation: "sync" | "sync directory",
                ..
            }
        );
        self.is_no_space() && !permanent && !is_sync
    }
}

/// A part of a node's storage that can be damaged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum DamagedPart {
    /// A page of the data file.
    Page(PageNumber),
    /// An unidentified page is stale: the data file does not match the digest of the finished
    /// checkpoint. This cannot be repaired, so the node must be seeded again.
    State,
    /// A frame of the journal.
    Frame(LogId),
    /// A segment header or group block that could not be rebuilt. No frame is lost while the node
    /// runs, but after a restart the journal would end here.
    Block(JournalPosition),
    /// A slot of `node.meta` or `vote`. It is repaired at once, from the other slot or from memory.
    Slot,
}

impl std::fmt::Display for DamagedPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Page(number) => write!(f, "page {number}"),
            Self::State => f.write_str("the state as a whole"),
            Self::Frame(log_id) => write!(f, "frame {log_id}"),
            Self::Block(position) => write!(f, "the journal's block at {position}"),
            Self::Slot => f.write_str("a slot"),
        }
    }
}
