//! The error of a change of role, and of saving what that change loses.

use calamus_engine::replica::ApplyError;
use calamus_engine::{BatchError, ReadError, StorageError};

/// Why a change is not complete. The next start tries again.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the log cannot be read: {0}")]
    Log(String),
}
