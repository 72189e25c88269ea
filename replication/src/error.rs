//! Errors for clients ([`TxnError`]) and for operators ([`NodeError`]).
//!
//! A transaction that does not succeed has one of two outcomes:
//! - *not committed*: the request changed nothing and never will;
//! - *unknown*: it may have been committed, or may still be.
//!
//! If in doubt, return `Unknown`. Reads change nothing, so their errors are always *not committed*.

use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_proto::v1::ErrorDetail;
use calamus_proto::v1::error_detail::OutcomeClass;

use crate::consensus::{LeaderInfo, ReadIndexError};

/// Stable, machine-readable values of [`TxnError::reason`].
pub mod reason {
    macro_rules! words {
        ($($(#[$doc:meta])* $name:ident = $word:literal;)*) => {
            $($(#[$doc])* pub const $name: &str = $word;)*
            /// All reasons that this version knows.
            pub const ALL: &[&str] = &[$($name),*];
        };
    }
    words! {
        /// No leader is known, or there is no quorum.
        NO_LEADER = "no_leader";
        /// This node is not the leader, or not in the requested term.
        NOT_LEADER = "not_leader";
        /// The request was sent to the leader, but no response arrived.
        LEADER_LOST = "leader_lost";
        /// The leader could not be reached; nothing was sent to it.
        UNREACHABLE = "unreachable";
        /// The request timed out.
        TIMEOUT = "timeout";
        /// An operator has frozen writes on the node.
        FROZEN = "frozen";
        /// The node is stopping, or its consensus has stopped.
        STOPPING = "stopping";
        /// A queue or memory limit was reached.
        OVERLOADED = "overloaded";
        /// The leader refused the entry before it was appended.
        REFUSED = "refused";
        /// The record was void: see `merger`.
        VOID = "void";
        /// A key of 0 bytes.
        KEY_EMPTY = "key_empty";
        /// A key over the limit.
        KEY_TOO_LONG = "key_too_long";
        /// A value over the limit.
        VALUE_TOO_LARGE = "value_too_large";
        /// A transaction over the limit, as a request or as a record.
        TXN_TOO_LARGE = "txn_too_large";
        /// An empty or too long tree name.
        BAD_TREE_NAME = "bad_tree_name";
        /// A tree name that begins with `$`, which is reserved for the system.
        SYSTEM_TREE = "system_tree";
        /// A malformed range.
        BAD_RANGE = "bad_range";
        /// A guard without a condition, or with an unknown comparison.
        BAD_GUARD = "bad_guard";
        /// An operation without a kind, or with an impossible argument.
        BAD_OPERATION = "bad_operation";
        /// The tree does not exist.
        NO_SUCH_TREE = "no_such_tree";
        /// The operation does not match the kind of tree (plain or multi-value).
        TREE_KIND = "tree_kind";
        /// The new name of a tree is taken.
        TREE_EXISTS = "tree_exists";
        /// An integer operation on a value that is not an integer.
        NOT_AN_INTEGER = "not_an_integer";
        /// An integer would overflow.
        OVERFLOW = "overflow";
        /// A response over the limit.
        RESULT_TOO_LARGE = "result_too_large";
        /// The disks of a quorum are short of space.
        DISK_FULL = "disk_full";
        /// A disk error, or damaged data.
        STORAGE = "storage";
        /// The reader was expired to free memory.
        READER_EXPIRED = "reader_expired";
        /// The node has restarted and has not yet reapplied all entries that it knew to be
        /// committed.
        RECOVERING = "recovering";
        /// The node has not yet applied the transaction that the read requires.
        BEHIND = "behind";
        /// The txn id that the read requires belongs to another timeline.
        OTHER_TIMELINE = "other_timeline";
        /// The request is addressed to another cluster.
        OTHER_CLUSTER = "other_cluster";
        /// The txn id that the read requires was never assigned.
        NO_SUCH_TXN = "no_such_txn";
        /// The session does not exist.
        NO_SUCH_SESSION = "no_such_session";
        /// The client has already acknowledged the answer to this sequence number.
        SEQUENCE_ANSWERED = "sequence_answered";
        /// The sequence was used for another transaction.
        SEQUENCE_REUSED = "sequence_reused";
        /// An invalid combination of sequence and lowest unanswered sequence.
        BAD_SEQUENCE = "bad_sequence";
        /// The transaction was resolved as not committed.
        RESOLVED = "resolved";
        /// The session has reached its limit of unacknowledged answers.
        SESSION_FULL = "session_full";
        /// The session limit was reached.
        TOO_MANY_SESSIONS = "too_many_sessions";
        /// The lease has ended, or never existed.
        NO_SUCH_LEASE = "no_such_lease";
        /// The lease has reached its limit of keys.
        LEASE_FULL = "lease_full";
        /// Data that the transaction has read has changed since.
        CONFLICT = "conflict";
        /// The definition of an index, or a setting of a collection, is invalid.
        BAD_DEFINITION = "bad_definition";
        /// An index of the tree cannot hold the value.
        BAD_DOCUMENT = "bad_document";
        /// A query of an index or of series is invalid, or too costly.
        BAD_QUERY = "bad_query";
        /// Another document has the same values in a unique index.
        DUPLICATE = "duplicate";
        /// The tree has no index of that name.
        NO_SUCH_INDEX = "no_such_index";
        /// The tree has a different index of that name.
        INDEX_EXISTS = "index_exists";
        /// The index is still being built, or its build has failed.
        INDEX_NOT_READY = "index_not_ready";
        /// The limit of indexes, collections, series or sites was reached.
        LIMIT_REACHED = "limit_reached";
        /// The first index needs consent to a new format, and members that know it.
        UPGRADE_NEEDED = "upgrade_needed";
        /// No database has that name or route.
        NO_SUCH_DATABASE = "no_such_database";
        /// Another database has that name or route.
        DATABASE_EXISTS = "database_exists";
        /// The database has reached its quota of bytes.
        QUOTA_EXCEEDED = "quota_exceeded";
        /// The database has reached its quota of writes in a second.
        RATE_EXCEEDED = "rate_exceeded";
        /// The node cannot leave the cluster yet, because its databases are still moving.
        DRAINING = "draining";
        /// The limit of leases was reached.
        TOO_MANY_LEASES = "too_many_leases";
        /// A layer refused its request.
        LAYER_REFUSED = "layer_refused";
        /// A layer panicked in its request.
        LAYER_PANICKED = "layer_panicked";
        /// The connection has no TLS, and the node or the call requires it.
        TLS_REQUIRED = "tls_required";
        /// The caller's certificate has expired, or no trusted authority has signed it.
        BAD_CERTIFICATE = "bad_certificate";
        /// The caller presented neither a certificate nor a token.
        NOT_SIGNED_IN = "not_signed_in";
        /// The caller's certificate names a user who does not exist.
        UNKNOWN_USER = "unknown_user";
        /// The token is malformed, has expired, or was ended by a change of its user.
        BAD_TOKEN = "bad_token";
        /// The name or the password is wrong.
        BAD_CREDENTIALS = "bad_credentials";
        /// Too many sign-ins of this name or from this address have failed.
        SLOW_DOWN = "slow_down";
        /// The user lacks a right.
        PERMISSION_DENIED = "permission_denied";
        /// Only a node may make this call.
        NOT_A_NODE = "not_a_node";
        /// The caller's address or user has reached a limit.
        CLIENT_LIMIT = "client_limit";
        /// A malformed request about the cluster or its backups.
        INVALID = "invalid";
        /// The node has no backup target of that name.
        NO_SUCH_TARGET = "no_such_target";
        /// Another node reported a reason that this version does not know.
        OTHER = "other";
    }

    /// Returns the constant that equals `word`, or [`OTHER`].
    #[must_use]
    pub fn known(word: &str) -> &'static str {
        ALL.iter()
            .find(|known| **known == word)
            .copied()
            .unwrap_or(OTHER)
    }
}

/// The outcome of a transaction that returned an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request changed nothing and never will.
    NotCommitted,
    /// It may have been committed, or may still be.
    Unknown,
}

/// A transaction or read that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TxnError {
    /// Whether the transaction may have been committed.
    pub outcome: Outcome,
    /// A machine-readable value from [`reason`].
    pub reason: &'static str,
    /// What happened, why, and what to do.
    pub message: String,
    /// The leader's advertised address, if it is another node and known.
    pub leader: Option<String>,
    /// Whether the same request may be sent again at once.
    pub retryable: bool,
}

impl TxnError {
    /// An invalid request. Nothing was changed, and a retry would fail again.
    pub fn invalid(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            outcome: Outcome::NotCommitted,
            reason,
            message: message.into(),
            leader: None,
            retryable: false,
        }
    }

    /// A transient failure. Nothing was changed, and the request may be retried.
    pub fn not_committed(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            retryable: true,
            ..Self::invalid(reason, message)
        }
    }

    /// The transaction may have been committed. Not retryable, because a retry could execute it
    /// twice.
    pub fn unknown(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            outcome: Outcome::Unknown,
            ..Self::invalid(reason, message)
        }
    }

    /// Adds the leader's address.
    #[must_use]
    pub fn with_leader(mut self, leader: Option<&LeaderInfo>) -> Self {
        self.leader = leader.map(|leader| leader.address.clone());
        self
    }

    /// This node is not the leader, and did not forward the request.
    #[must_use]
    pub fn not_leader(leader: Option<&LeaderInfo>) -> Self {
        match leader {
            Some(LeaderInfo {
                name,
                address,
                term,
                ..
            }) => {
                let text = format!(
                    "this node does not lead; {name} at {address} leads term {term}: send it there"
                );
                Self::not_committed(reason::NOT_LEADER, text).with_leader(leader)
            }
            None => Self::not_committed(
                reason::NO_LEADER,
                "no leader is known to this node: an election may be running, or a quorum is \
                 missing; send it again shortly",
            ),
        }
    }

    /// The error of a read or read-only transaction whose read index could not be confirmed.
    #[must_use]
    pub fn from_read_index(error: &ReadIndexError) -> Self {
        match error {
            ReadIndexError::NotLeading { leader } => Self::not_leader(leader.as_ref()),
            ReadIndexError::NoLeader => Self::not_leader(None),
            ReadIndexError::Unreachable { leader, .. } => Self::not_committed(
                reason::UNREACHABLE,
                format!("there is no read point: {error}; nothing was changed, send it again"),
            )
            .with_leader(Some(leader)),
            ReadIndexError::Timeout { .. } => Self::not_committed(
                reason::TIMEOUT,
                format!(
                    "there is no read point: {error}; nothing was changed, send it again when a \
                     quorum is up"
                ),
            ),
            ReadIndexError::Stopped { .. } => Self::not_committed(
                reason::STOPPING,
                format!("{error}; nothing was changed, ask another node"),
            ),
        }
    }

    /// Converts the error to its wire form.
    #[must_use]
    pub fn to_detail(&self) -> ErrorDetail {
        let outcome = match self.outcome {
            Outcome::NotCommitted => OutcomeClass::NotCommitted,
            Outcome::Unknown => OutcomeClass::Unknown,
        };
        ErrorDetail {
            outcome: outcome.into(),
            message: self.message.clone(),
            reason: self.reason.to_owned(),
            leader: self.leader.clone().unwrap_or_default(),
            retryable: self.retryable,
        }
    }

    /// Converts an error from its wire form. An unrecognised outcome becomes `Unknown`.
    #[must_use]
    pub fn from_detail(detail: ErrorDetail) -> Self {
        let outcome = match OutcomeClass::try_from(detail.outcome) {
            Ok(OutcomeClass::NotCommitted) => Outcome::NotCommitted,
            Ok(OutcomeClass::Unknown) | Err(_) => Outcome::Unknown,
        };
        Self {
            outcome,
            reason: reason::known(&detail.reason),
            message: detail.message,
            leader: (!detail.leader.is_empty()).then_some(detail.leader),
            retryable: detail.retryable && outcome == Outcome::NotCommitted,
        }
    }
}

/// Why an operation on the node or the cluster failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The operation requires the leader.
    #[error("this node does not lead; {}", who_leads(leader.as_ref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The request is unsafe or conflicts with the current state. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// Another membership change is in progress. Nothing was changed; retry later.
    #[error("another change of the membership is under way: {0}")]
    Busy(String),
    /// The operation timed out, but may still take effect.
    #[error("no answer within {} ms: {what}", waited.as_millis())]
    Timeout {
        /// The time spent waiting.
        waited: Duration,
        /// What did not happen in time.
        what: String,
    },
    /// The operation was started, and its outcome is unknown.
    #[error("not known whether it took effect: {0}")]
    Unknown(String),
    /// The directory was rolled back: it lacks a vote or entry that this node has acknowledged.
    #[error("the directory was put back to an earlier state: {0}")]
    RolledBack(String),
    /// The consensus of this node has stopped.
    #[error("the consensus of this node has stopped: {0}")]
    Stopped(String),
    /// A storage error.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

fn who_leads(leader: Option<&LeaderInfo>) -> String {
    match leader {
        Some(leader) => format!("{} at {} does", leader.name, leader.address),
        None => "no leader is known".to_owned(),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_error_survives_the_wire() {
        let errors = [
            TxnError::invalid(reason::KEY_TOO_LONG, "too long"),
            TxnError::not_committed(reason::FROZEN, "frozen"),
            TxnError::unknown(reason::TIMEOUT, "late"),
        ];
        for error in errors {
            assert_eq!(TxnError::from_detail(error.to_detail()), error);
        }
    }

    #[test]
    fn an_unrecognised_detail_is_unknown_and_never_retryable() {
        let detail = ErrorDetail {
            outcome: 77,
            reason: "of a later version".to_owned(),
            retryable: true,
            ..Default::default()
        };
        let error = TxnError::from_detail(detail);
        assert_eq!(
            (error.outcome, error.reason, error.retryable),
            (Outcome::Unknown, reason::OTHER, false)
        );
    }
}
