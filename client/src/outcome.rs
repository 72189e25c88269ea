//! The results and errors of calls. Separate types keep committed, not committed and unknown apart.

use std::fmt;

use bytes::Bytes;
use calamus_proto::v1::{OperationResult, operation_result::Kind};
use tonic::Code;

use crate::{KeyValue, KeyValues, Position};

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
        result
            .as_ref()
            .map_or_else(TxnError::outcome, |_| Outcome::Committed)
    }
}

/// The result of a committed transaction. If the transaction changed nothing, its reads are still
/// linearizable.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    #[doc(hidden)]
    pub txn_id: u64,
    #[doc(hidden)]
    pub timeline: u64,
    /// True if all guards held; false if the [`crate::Txn::or_else`] operations ran.
    pub guards_held: bool,
    #[doc(hidden)]
    pub results: Vec<OperationResult>,
    /// True if a retry in a session returned no results, because they were too large for the
    /// cluster to store.
    pub results_dropped: bool,
    /// The number of attempts, at least 1.
    pub attempts: u32,
    /// How many attempts had an unknown outcome. Nonzero only for transactions that are safe to
    /// retry.
    pub unknown_attempts: u32,
}

/// The result of one [`crate::Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResult {
    /// The version that a put replaced, if the key existed.
    Put { previous_version: Option<u64> },
    /// The version that a delete removed, if the key existed.
    Delete { previous_version: Option<u64> },
    /// The number of keys that a range delete removed.
    DeleteRange { deleted: u64 },
    /// The entry that a get found.
    Get(Option<KeyValue>),
    /// The entries that a scan found, and whether the range has more than the limit allowed.
    Scan { entries: Vec<KeyValue>, more: bool },
    /// The integer after an add.
    Add { value: i64 },
    /// The key that a put-next wrote, and the number in it.
    PutNext { key: Bytes, number: u64 },
    /// Whether creating, dropping or renaming a tree, or [`crate::Op::keep_previous`], changed
    /// anything.
    Tree { changed: bool },
    /// The number of values that were added to a key of a multi-value tree, or removed.
    ValuesChanged { count: u64 },
    /// The values that were read, and whether the range has more than the limit allowed.
    Values { found: KeyValues, more: bool },
}

impl Committed {
    /// The transaction's id and timeline; `None` if it changed nothing.
    pub fn position(&self) -> Option<Position> {
        nonzero(self.txn_id).map(|txn_id| Position {
            timeline: self.timeline,
            ..Position::after_txn(txn_id)
        })
    }

    /// The result at this index among the operations that ran; `None` past the end, or if the
    /// results were dropped.
    pub fn result(&self, operation: usize) -> Option<OpResult> {
        Some(match self.raw_result(operation)?.clone() {
            Kind::Put(put) => OpResult::Put {
                previous_version: nonzero(put.previous_version),
            },
            Kind::Delete(delete) => OpResult::Delete {
                previous_version: nonzero(delete.previous_version),
            },
            Kind::DeleteRange(range) => OpResult::DeleteRange {
                deleted: range.deleted,
            },
            Kind::Get(get) => OpResult::Get(get.entry.map(KeyValue::from)),
            Kind::Scan(scan) => OpResult::Scan {
                entries: scan.entries.into_iter().map(KeyValue::from).collect(),
                more: scan.more,
            },
            Kind::ValuesChanged(changed) => OpResult::ValuesChanged {
                count: changed.count,
            },
            Kind::GetValues(get) => OpResult::Values {
                found: get.found.unwrap_or_default().into(),
                more: get.more,
            },
            Kind::Add(add) => OpResult::Add { value: add.value },
            Kind::PutNext(next) => OpResult::PutNext {
                key: next.key,
                number: next.number,
            },
            Kind::Tree(tree) => OpResult::Tree {
                changed: tree.changed,
            },
            // Internal to the nodes.
            Kind::Session(_) | Kind::Layer(_) => return None,
        })
    }

    /// The value that the get at this index found; `None` if the key is missing or the operation is
    /// not a get.
    pub fn value(&self, operation: usize) -> Option<&Bytes> {
        let Kind::Get(get) = self.raw_result(operation)? else {
            return None;
        };
        Some(&get.entry.as_ref()?.value)
    }

    /// The integer after the add at this index; `None` for any other operation.
    pub fn added(&self, operation: usize) -> Option<i64> {
        let Kind::Add(add) = self.raw_result(operation)? else {
            return None;
        };
        Some(add.value)
    }

    /// The key and number that the put-next at this index chose; `None` for any other operation.
    pub fn numbered(&self, operation: usize) -> Option<(&Bytes, u64)> {
        let Kind::PutNext(next) = self.raw_result(operation)? else {
            return None;
        };
        Some((&next.key, next.number))
    }

    pub(crate) fn raw_result(&self, operation: usize) -> Option<&Kind> {
        self.results.get(operation)?.kind.as_ref()
    }
}

/// The protocol uses txn id 0 for "no transaction".
pub(crate) fn nonzero(txn_id: u64) -> Option<u64> {
    (txn_id != 0).then_some(txn_id)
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
