//! How a caller describes a call, and what it gets back.

use tonic::Status;

use crate::model::outcome::TxnError;
use crate::transport::attempt_error::AttemptError;

/// Whether to retry after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfUnknown {
    Repeat,
    Stop,
}

/// How many attempts a call took.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tries {
    pub attempts: u32,
    pub unknown: u32,
    /// Attempts that may have reached a node able to execute them.
    pub sent: u32,
}

impl Tries {
    pub(super) fn count_failure(&mut self, error: &AttemptError) {
        if error.unknown {
            self.unknown += 1;
        }
        if !error.is_unreachable() && !error.is_foreign() {
            self.sent += 1;
        }
    }
}

/// The result of a call after its last attempt.
pub(crate) type Done<T> = Result<(T, Tries), (AttemptError, Tries)>;

/// One attempt of a call. The retry loop gets it from a closure that takes a connection and the
/// attempt's time limit.
pub(crate) trait Attempt<T>: Future<Output = Result<T, Status>> {}
impl<T, F: Future<Output = Result<T, Status>>> Attempt<T> for F {}

/// Builds that closure for a unary RPC. `$message` is evaluated once per attempt.
macro_rules! rpc {
    ($service:ident.$method:ident, $message:expr) => {
        |node: $crate::transport::connections::Connection, _| {
            let request = node.request($message);
            async move {
                node.$service()
                    .$method(request)
                    .await
                    .map(tonic::Response::into_inner)
            }
        }
    };
}
pub(crate) use rpc;

/// An attempt with an unknown outcome may still commit, whatever later attempts returned.
pub(crate) fn txn_error((error, tries): (AttemptError, Tries)) -> TxnError {
    if tries.unknown == 0 {
        TxnError::NotCommitted(error.failure)
    } else {
        TxnError::Unknown(error.failure)
    }
}
