//! Errors of a valid transaction during execution. Only that transaction is rolled back.

use calamus_engine::tree::btree::ReadError;
use calamus_engine::txn::BatchError;

use crate::error::{TxnError, reason};
use crate::layer::LayerError;

const OTHER_KIND: &str = "the tree is of the other kind: add_value, remove_value, remove_values, \
                          get_values, has_value and lacks_value need a multi-value tree, and put, \
                          get, scan, add, put_next and a guard on the value need a plain one; use \
                          another operation or tree";

/// Why a transaction was rolled back.
#[derive(Debug, Clone, PartialEq)]
pub enum RunError {
    /// It failed on the current state.
    Failed(TxnError),
    /// It does not fit in this batch, but may fit in a batch of its own.
    TooLarge(TxnError),
}

impl RunError {
    /// The error to return to the client if the transaction is not retried.
    #[must_use]
    pub fn into_error(self) -> TxnError {
        match self {
            Self::Failed(error) | Self::TooLarge(error) => error,
        }
    }
}

/// A failure of one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) reason: &'static str,
    pub(super) text: String,
    /// Whether a retry may succeed.
    retryable: bool,
    /// Whether the transaction is too large for this batch. It may fit in a batch of its own.
    too_large: bool,
    /// The error of a layer, which reaches the caller as it is.
    exact: Option<Box<TxnError>>,
}

impl Fault {
    pub(super) fn new(reason: &'static str, text: impl Into<String>) -> Self {
        Self {
            reason,
            text: text.into(),
            retryable: false,
            too_large: false,
            exact: None,
        }
    }

    pub(super) fn at_guard(mut self, at: usize) -> Self {
        self.text = format!("guard {at}: {}", self.text);
        self
    }

    /// Prefixes the message with the list ("operation" or "otherwise"), the index and the kind of
    /// the operation.
    pub(super) fn at_operation(mut self, list: &str, at: usize, kind: &str) -> Self {
        self.text = format!("{list} {at} ({kind}): {}", self.text);
        self
    }

    pub(super) fn into_run_error(self) -> RunError {
        if self.too_large {
            RunError::TooLarge(self.into_error())
        } else {
            RunError::Failed(self.into_error())
        }
    }

    fn into_error(self) -> TxnError {
        if let Some(exact) = self.exact {
            return *exact;
        }
        let message = format!("{}; nothing was changed", self.text);
        TxnError {
            retryable: self.retryable,
            ..TxnError::invalid(self.reason, message)
        }
    }
}

/// Converts an engine error, keeping "too large for this batch" distinct.
pub(crate) fn batch_run_error(error: BatchError) -> RunError {
    Fault::from(error).into_run_error()
}

/// Converts an engine error for the client.
pub(crate) fn batch_fault(error: BatchError) -> TxnError {
    Fault::from(error).into_error()
}

impl From<LayerError> for Fault {
    fn from(error: LayerError) -> Self {
        match error {
            LayerError::Storage(error) => error.into(),
            other => {
                let exact = TxnError::from(other);
                Fault {
                    exact: Some(Box::new(exact.clone())),
                    ..Fault::new(exact.reason, exact.message)
                }
            }
        }
    }
}

impl From<ReadError> for Fault {
    fn from(error: ReadError) -> Self {
        BatchError::from(error).into()
    }
}

impl From<BatchError> for Fault {
    fn from(error: BatchError) -> Self {
        let (word, retryable) = match &error {
            BatchError::NoSuchTree(_) => (reason::NO_SUCH_TREE, false),
            BatchError::TreeExists(_) => (reason::TREE_EXISTS, false),
            BatchError::KeyLength(0) => (reason::KEY_EMPTY, false),
            BatchError::KeyLength(_) => (reason::KEY_TOO_LONG, false),
            BatchError::ValueLength(_) | BatchError::SortedValueLength(_) => {
                (reason::VALUE_TOO_LARGE, false)
            }
            BatchError::ManyValues(_)
            | BatchError::OneValue(_)
            | BatchError::Read(ReadError::OtherKind(_)) => (reason::TREE_KIND, false),
            BatchError::NameLength(_) => (reason::BAD_TREE_NAME, false),
            BatchError::TooLarge { .. }
            | BatchError::TooManyTrees
            | BatchError::TooManyPages(_) => (reason::TXN_TOO_LARGE, false),
            BatchError::DiskFull(_) => (reason::DISK_FULL, false),
            BatchError::Read(ReadError::Expired) => (reason::READER_EXPIRED, true),
            BatchError::ForgottenReader { .. } | BatchError::NoMemory { .. } => {
                (reason::OVERLOADED, true)
            }
            _ => (reason::STORAGE, true),
        };
        // The engine's messages name its own methods.
        let text = if word == reason::TREE_KIND {
            OTHER_KIND.to_owned()
        } else {
            error.to_string()
        };
        Fault {
            reason: word,
            text,
            retryable,
            too_large: word == reason::TXN_TOO_LARGE,
            exact: None,
        }
    }
}
