//! The error of creating or opening a directory.

use std::path::PathBuf;

use calamus_disk::error::StorageError;

use super::recovery::DirectoryDamage;
use crate::store::ApplyError;

/// Why a directory could not be created or opened. Recovery may already have written to the
/// directory.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A disk operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The directory already holds a database.
    #[error("{} holds a database already; start it without flags for a new one, or choose another \
             directory", .0.display())]
    Exists(PathBuf),
    /// The directory holds no database.
    #[error("{} holds no database; create one, or check the path", .0.display())]
    Missing(PathBuf),
    /// Another process has locked the directory.
    #[error("{} is in use by another process; stop that one first", .0.display())]
    Locked(PathBuf),
    /// `node.meta` or `vote` cannot be read from either of its slots.
    #[error(
        "{} cannot be read: {what}. The node's vote or checkpoint is lost. If it is part of a \
         cluster, move its directory away and let it join again, under a new raft id",
        file.display()
    )]
    Meta {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The files of the directory contradict each other.
    #[error("{} is damaged: {damage}. If this node is part of a cluster, move its directory away and \
             let it join again", directory.display())]
    Damaged {
        /// The directory.
        directory: PathBuf,
        /// What was found.
        damage: DirectoryDamage,
    },
    /// A durable part of the journal is damaged.
    #[error("the journal in {} is damaged: {what}. If this node is part of a cluster, move its \
             directory away and let it join again", directory.display())]
    JournalDamaged {
        /// The directory.
        directory: PathBuf,
        /// The damage and its location.
        what: String,
    },
    /// Replay found that this replica has diverged.
    #[error(transparent)]
    Replay(#[from] ApplyError),
    /// An option is out of range.
    #[error("bad option: {0}")]
    Options(String),
}

impl OpenError {
    /// Whether a file has a format version that this program does not know. That is not damage:
    /// the program that wrote the file can open it.
    #[must_use]
    pub fn is_unknown_format(&self) -> bool {
        match self {
            Self::Storage(error) | Self::Replay(ApplyError::Storage(error)) => {
                error.is_unknown_format()
            }
            Self::Replay(ApplyError::NewerFormat { .. }) => true,
            _ => false,
        }
    }
}
