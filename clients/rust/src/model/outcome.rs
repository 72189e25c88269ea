//! The outcomes and errors of calls. Separate types keep committed, not committed and unknown
//! apart.

use std::fmt;

use tonic::Code;

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It is durable on a quorum.
    Committed,
    /// It changed nothing, and never will.
    NotCommitted,
    /// It may have committed, or may still commit.
    Unknown,
}

impl Outcome {
    /// Classifies the result of [`crate::Client::txn`].
    pub fn of<T>(result: &Result<T, TxnError>) -> Outcome {
        match result {
            Ok(_) => Outcome::Committed,
            Err(error) => error.outcome(),
        }
    }
}

/// The broad class of a [`Failure`]. Only [`TxnError`] shows whether a transaction may have
/// committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// The request is malformed, out of range or not permitted.
    InvalidRequest,
    /// A tree, session or member does not exist.
    NotFound,
    /// The request conflicts with the current state of the data or the cluster.
    Conflict,
    /// The cluster has run out of disk space or reached another limit.
    Exhausted,
    /// No node can serve the request now.
    Unavailable,
    /// The deadline expired.
    Timeout,
    /// Any other failure; see [`Failure::reason`].
    Other,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// A stable identifier: `timeout`, `no_leader`, `value_too_large`, `unreachable`, ...
    pub reason: String,
    /// What happened, why, and what to do next.
    pub message: String,
    #[doc(hidden)]
    pub code: Code,
    /// The address of the node that failed or was unreachable; `None` if the client called no node.
    pub node: Option<String>,
    /// The number of attempts, including failed connection attempts.
    pub attempts: u32,
}

impl Failure {
    /// The broad class of the failure.
    pub fn kind(&self) -> FailureKind {
        match self.code {
            Code::InvalidArgument
            | Code::OutOfRange
            | Code::PermissionDenied
            | Code::Unauthenticated => FailureKind::InvalidRequest,
            Code::NotFound => FailureKind::NotFound,
            Code::AlreadyExists | Code::FailedPrecondition => FailureKind::Conflict,
            Code::ResourceExhausted => FailureKind::Exhausted,
            Code::Unavailable => FailureKind::Unavailable,
            Code::DeadlineExceeded => FailureKind::Timeout,
            _ => FailureKind::Other,
        }
    }

    pub(crate) fn new(reason: &str, message: impl Into<String>, code: Code) -> Failure {
        Failure {
            reason: reason.to_owned(),
            message: message.into(),
            code,
            node: None,
            attempts: 0,
        }
    }

    pub(crate) fn at(mut self, node: &str) -> Failure {
        self.node = Some(node.to_owned());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}", self.message, self.reason)?;
        if let Some(node) = &self.node {
            write!(f, ", from {node}")?;
        }
        match self.attempts {
            0 | 1 => f.write_str("]"),
            n => write!(f, ", after {n} attempts]"),
        }
    }
}

/// A transaction or membership change failed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// It changed nothing and never will, so it is safe to retry.
    #[error("not committed: {0}")]
    NotCommitted(Failure),
    /// It may have committed, or may still commit. Read the data before retrying.
    #[error("outcome unknown: {0}")]
    Unknown(Failure),
}

impl TxnError {
    /// The outcome without the details.
    pub fn outcome(&self) -> Outcome {
        match self {
            TxnError::NotCommitted(_) => Outcome::NotCommitted,
            TxnError::Unknown(_) => Outcome::Unknown,
        }
    }

    /// What went wrong.
    pub fn failure(&self) -> &Failure {
        match self {
            TxnError::NotCommitted(failure) | TxnError::Unknown(failure) => failure,
        }
    }
}

/// A read failed. It is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(pub Failure);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_result_has_an_outcome() {
        let failure = Failure::new("timeout", "no answer", Code::DeadlineExceeded).at("n1:1");
        assert_eq!(Outcome::of::<()>(&Ok(())), Outcome::Committed);
        assert_eq!(
            Outcome::of::<()>(&Err(TxnError::NotCommitted(failure.clone()))),
            Outcome::NotCommitted
        );
        let unknown = TxnError::Unknown(Failure {
            attempts: 3,
            ..failure
        });
        assert_eq!(unknown.outcome(), Outcome::Unknown);
        assert_eq!(
            unknown.to_string(),
            "outcome unknown: no answer [timeout, from n1:1, after 3 attempts]"
        );
    }
}
