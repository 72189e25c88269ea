//! Classifies a failed attempt: whether its request may have run, and whether a retry can help.

use std::error::Error;
use std::io;
use std::time::Duration;

use calamus_proto::ERROR_DETAIL_METADATA;
use calamus_proto::v1::{ErrorDetail, error_detail::OutcomeClass};
use prost::Message;
use tonic::{Code, Status};

use crate::model::outcome::Failure;
use crate::transport::cause::{REFUSED, cause, is_other_protocol, is_rejection, never_sent};

/// Failure reason: the attempt timed out, on the node or in the client.
pub(crate) const TIMEOUT: &str = "timeout";

/// Failure reason: the client could not reach the node, or the node could not reach the leader.
const UNREACHABLE: &str = "unreachable";

/// Failure reason: the node belongs to another cluster and did nothing.
pub(crate) const OTHER_CLUSTER: &str = "other_cluster";

/// Failure reason: the chosen database has never existed, or was dropped.
pub(crate) const NO_SUCH_DATABASE: &str = "no_such_database";

/// Failure reason: the token has expired or was ended. A new one may work.
pub(crate) const BAD_TOKEN: &str = "bad_token";

/// Failure reason: the node does not accept the certificate. A new connection may present a renewed
/// one.
const BAD_CERTIFICATE: &str = "bad_certificate";

/// Failure reasons: the session or its stored result is gone. The outcome is unknown, and retrying
/// cannot help.
pub(crate) const GONE: [&str; 2] = ["no_such_session", "sequence_answered"];

/// A failed attempt, classified for the retry loop.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AttemptError {
    pub failure: Failure,
    /// A short explanation, to print after the node's address.
    pub cause: String,
    /// The request may have run, or may still run.
    pub unknown: bool,
    pub retryable: bool,
    /// The leader's address, according to the node.
    pub leader: Option<String>,
    /// The client should drop the connection and avoid the node for a while.
    pub broken: bool,
    /// Only other credentials can mend it.
    pub is_refusal: bool,
}

impl AttemptError {
    /// Connecting failed, so nothing was sent.
    pub fn unreachable(node: &str, why: &(dyn Error + 'static)) -> AttemptError {
        let cause = cause(why);
        let message = format!("node {node} cannot be reached: {cause}");
        let failure = Failure::new(UNREACHABLE, message, Code::Unavailable).at(node);
        AttemptError {
            failure,
            cause,
            unknown: false,
            retryable: true,
            leader: None,
            broken: true,
            is_refusal: is_rejection(why),
        }
    }

    /// Signing in failed, so the call itself was not sent.
    pub fn of_sign_in(status: &Status, node: &str) -> AttemptError {
        let error = AttemptError::of(status, node);
        if error.unknown {
            AttemptError::unreachable(node, &io::Error::other(error.cause))
        } else {
            error
        }
    }

    /// Every known address belongs to another cluster, so nothing was sent.
    pub fn only_foreign(message: String) -> AttemptError {
        let failure = Failure::new(OTHER_CLUSTER, &*message, Code::FailedPrecondition);
        AttemptError {
            failure,
            cause: message,
            unknown: false,
            retryable: true,
            leader: None,
            broken: false,
            is_refusal: false,
        }
    }

    /// The request was sent and timed out, so its outcome is unknown.
    pub fn silent(node: &str, waited: Duration) -> AttemptError {
        let cause = format!("no answer within {} ms", waited.as_millis());
        let message = format!(
            "node {node} did not answer within {} ms",
            waited.as_millis()
        );
        let failure = Failure::new(TIMEOUT, message, Code::DeadlineExceeded).at(node);
        AttemptError {
            failure,
            cause,
            unknown: true,
            retryable: true,
            leader: None,
            broken: true,
            is_refusal: false,
        }
    }

    /// The request was sent, and the cluster has gone on without the node. Its outcome is unknown.
    pub fn left_behind(node: &str) -> AttemptError {
        let cause = "no answer, and another node leads now".to_owned();
        let message = format!("node {node} has not answered, and another node leads now");
        let failure = Failure::new("leader_lost", message, Code::Unknown).at(node);
        AttemptError {
            failure,
            cause,
            unknown: true,
            retryable: true,
            leader: None,
            broken: true,
            is_refusal: false,
        }
    }

    /// As [`Self::left_behind`], but the request was not sent yet.
    pub fn left_behind_unsent(node: &str) -> AttemptError {
        let why = io::Error::other(AttemptError::left_behind(node).cause);
        AttemptError::unreachable(node, &why)
    }

    /// Whether the client could not reach the node, or the node could not reach the leader.
    pub fn is_unreachable(&self) -> bool {
        self.failure.reason == UNREACHABLE
    }

    /// Whether the node belongs to another cluster.
    pub fn is_foreign(&self) -> bool {
        self.failure.reason == OTHER_CLUSTER
    }

    /// Whether the node names a leader from which it got no response itself.
    pub fn leader_is_silent(&self) -> bool {
        self.leader.is_some() && matches!(self.failure.reason.as_str(), TIMEOUT | UNREACHABLE)
    }

    /// Classifies an error status. A status without an `ErrorDetail` comes from the transport or a
    /// proxy. Its outcome is unknown, unless it proves that the request was not sent or had no
    /// handler.
    pub fn of(status: &Status, node: &str) -> AttemptError {
        let encoded = status
            .metadata()
            .get_bin(ERROR_DETAIL_METADATA)
            .and_then(|value| value.to_bytes().ok());
        let Some(detail) = encoded.and_then(|bytes| ErrorDetail::decode(bytes).ok()) else {
            return AttemptError::without_detail(status, node);
        };

        let message = if detail.message.is_empty() {
            status.message().to_owned()
        } else {
            detail.message
        };
        let is_refusal = status.code() == Code::Unauthenticated && detail.reason != BAD_TOKEN;
        let cause = if is_refusal {
            format!("{REFUSED}{message}")
        } else {
            message.clone()
        };
        let failure = Failure::new(&detail.reason, message, status.code()).at(node);

        // An outcome class from a newer version counts as unknown.
        let unknown = detail.outcome != OutcomeClass::NotCommitted as i32;
        let leader = Some(detail.leader).filter(|leader| !leader.is_empty());
        // Another address may lead to this client's cluster.
        let elsewhere = detail.reason == OTHER_CLUSTER;
        let may_become_known = unknown && !GONE.contains(&detail.reason.as_str());
        let retryable = detail.retryable || elsewhere || may_become_known;
        AttemptError {
            failure,
            cause,
            unknown,
            retryable,
            leader,
            broken: detail.reason == BAD_CERTIFICATE,
            is_refusal,
        }
    }

    fn without_detail(status: &Status, node: &str) -> AttemptError {
        if let Some(why) = never_sent(status) {
            return AttemptError::unreachable(node, why);
        }

        let unimplemented = status.code() == Code::Unimplemented;
        let other_protocol = is_other_protocol(status);
        let (reason, next) = if unimplemented {
            (
                "unimplemented",
                "is this the address of a Calamus node of this version?",
            )
        } else if other_protocol {
            (
                "connection_lost",
                "another program seems to answer there, not a Calamus node",
            )
        } else {
            (
                "connection_lost",
                "the connection ended before the answer came",
            )
        };
        let message = format!(
            "node {node}: {}: {}; {next}",
            status.code(),
            status.message()
        );
        let cause = if unimplemented {
            "it does not serve this call, so it is a node's port for etcd's clients, \
             another version of Calamus, or another program"
                .to_owned()
        } else if other_protocol {
            "another program answers there, not a Calamus node of this version".to_owned()
        } else {
            format!("the connection ended: {}", status.message())
        };
        let failure = Failure::new(reason, message, status.code()).at(node);
        AttemptError {
            failure,
            cause,
            unknown: !unimplemented,
            retryable: !unimplemented,
            leader: None,
            broken: true,
            is_refusal: false,
        }
    }

    /// A stream ended without an error status.
    pub fn lost(node: &str, what: &str) -> AttemptError {
        let message = format!("node {node}: {what}");
        let failure = Failure::new("connection_lost", message, Code::Unavailable).at(node);
        let cause = what.to_owned();
        AttemptError {
            failure,
            cause,
            unknown: false,
            retryable: true,
            leader: None,
            broken: true,
            is_refusal: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::metadata::MetadataValue;

    fn status(detail: &[u8]) -> Status {
        let mut status = Status::unavailable("refused");
        status
            .metadata_mut()
            .insert_bin(ERROR_DETAIL_METADATA, MetadataValue::from_bytes(detail));
        status
    }

    fn detail(outcome: i32) -> ErrorDetail {
        let message = "there is no leader".to_owned();
        let reason = "no_leader".to_owned();
        ErrorDetail {
            outcome,
            message,
            reason,
            leader: "n2:2".into(),
            retryable: true,
        }
    }

    #[test]
    fn the_detail_decides_when_there_is_one() {
        let error = AttemptError::of(
            &status(&detail(OutcomeClass::NotCommitted.into()).encode_to_vec()),
            "n1:1",
        );
        assert!(!error.unknown && error.retryable && !error.broken);
        assert_eq!(
            (error.failure.reason.as_str(), error.leader.as_deref()),
            ("no_leader", Some("n2:2"))
        );
        assert!(
            AttemptError::of(
                &status(&detail(OutcomeClass::Unknown.into()).encode_to_vec()),
                "n1:1"
            )
            .unknown
        );
        assert!(
            AttemptError::of(&status(&detail(77).encode_to_vec()), "n1:1").unknown,
            "a class of a later version"
        );
    }

    #[test]
    fn without_a_detail_the_outcome_is_unknown_unless_no_handler_was_there() {
        for bad in [
            status(b"\xff\xff\xff"),
            Status::unavailable("broken pipe"),
            Status::internal("h2"),
            Status::cancelled(""),
        ] {
            let error = AttemptError::of(&bad, "n1:1");
            assert!(error.unknown && error.broken, "{bad:?}");
        }
        let error = AttemptError::of(&Status::unimplemented(""), "n1:1");
        assert!(!error.unknown && !error.retryable);
        assert!(error.cause.contains("port for etcd's clients"));
    }
}
