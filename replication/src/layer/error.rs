//! The error of a layer, and what its caller gets.

use calamus_engine::tree::btree::ReadError;
use calamus_engine::txn::BatchError;

use crate::error::{TxnError, reason};

/// Why a layer did not complete a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LayerError {
    /// The caller gets exactly this error.
    #[error(transparent)]
    Refused(#[from] TxnError),
    /// A tree could not be read or written.
    #[error(transparent)]
    Storage(#[from] BatchError),
    /// See [`LayerTxn::may_take_long`](super::LayerTxn::may_take_long).
    #[error("the request needs a thread of its own")]
    TakesLong,
}

impl LayerError {
    /// A final refusal with the reason [`reason::LAYER_REFUSED`].
    pub fn refused(message: impl Into<String>) -> Self {
        TxnError::invalid(reason::LAYER_REFUSED, message).into()
    }

    /// A final refusal with one of the words of [`reason`].
    pub fn invalid(reason: &'static str, message: impl Into<String>) -> Self {
        TxnError::invalid(reason, message).into()
    }

    /// An entry of `tree` is not what the layer writes.
    pub fn unreadable(tree: &str, what: impl std::fmt::Display) -> Self {
        let text =
            format!("the tree {tree} cannot be read: {what}; was it written by a later version?");
        TxnError::not_committed(reason::STORAGE, text).into()
    }
}

impl From<ReadError> for LayerError {
    fn from(error: ReadError) -> Self {
        Self::Storage(error.into())
    }
}

impl From<LayerError> for TxnError {
    fn from(error: LayerError) -> Self {
        match error {
            LayerError::Refused(error) => error,
            LayerError::Storage(BatchError::Read(ReadError::Expired)) => {
                Self::not_committed(reason::READER_EXPIRED, error.to_string())
            }
            LayerError::Storage(_) | LayerError::TakesLong => {
                Self::not_committed(reason::STORAGE, error.to_string())
            }
        }
    }
}
