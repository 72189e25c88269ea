//! The paths, headers and statuses of the two calls.

use calamus_host::access::calls::Need::Data;
use calamus_host::access::calls::{Call, Post, call};
use calamus_host::status::txn_error_of;
use calamus_replication::error::reason;
use tonic::codegen::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use tonic::codegen::http::{HeaderMap, StatusCode};
use tonic::{Code, Status};

/// These limits hold for a body both before and after it is decompressed.
pub const MAX_WRITE_BYTES: usize = 16 << 20;
pub const MAX_READ_BYTES: usize = 64 << 10;

const PROTOBUF: &str = "application/x-protobuf";
const SNAPPY: &str = "snappy";

pub const WRITE: Call = call("/calamus.Prometheus/Write", Data)
    .posted(&WRITE_POST)
    .passed_on();
pub const READ: Call = call("/calamus.Prometheus/Read", Data)
    .posted(&READ_POST)
    .reads();

static WRITE_POST: Post = Post {
    path: "/prometheus/*/write",
    max_body_bytes: MAX_WRITE_BYTES,
    check_format: |headers| check_format(headers, "prometheus.WriteRequest"),
    answer_headers: &[],
    status_of,
};

static READ_POST: Post = Post {
    path: "/prometheus/*/read",
    max_body_bytes: MAX_READ_BYTES,
    check_format: |headers| check_format(headers, "prometheus.ReadRequest"),
    answer_headers: &[("content-type", PROTOBUF), ("content-encoding", SNAPPY)],
    status_of,
};

/// Remote write 2.0 names its message in the content type. It would decode as an empty request of
/// 1.0, and its samples would be lost without an error.
fn check_format(headers: &HeaderMap, message: &str) -> Result<(), String> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let content_type = header(CONTENT_TYPE).unwrap_or_default();
    let (media_type, parameters) = content_type.split_once(';').unwrap_or((content_type, ""));
    if !media_type.trim().eq_ignore_ascii_case(PROTOBUF) {
        return Err(format!("the header Content-Type must be {PROTOBUF}"));
    }
    for (name, value) in parameters
        .split(';')
        .filter_map(|pair| pair.split_once('='))
    {
        if name.trim().eq_ignore_ascii_case("proto") && value.trim_matches([' ', '"']) != message {
            return Err(format!(
                "this path takes only the message {message}; use version 1.0 of the protocol"
            ));
        }
    }
    if header(CONTENT_ENCODING).is_some_and(|encoding| !encoding.eq_ignore_ascii_case(SNAPPY)) {
        return Err(format!("the header Content-Encoding must be {SNAPPY}"));
    }
    Ok(())
}

/// A sender repeats a request after 5xx, and drops it after 4xx. By default it drops it even after
/// 429, so an overload is 503 too. So is all that an operator ends by giving the cluster space or
/// an upgrade. What needs another request or another address is final.
fn status_of(error: &Status) -> StatusCode {
    match (error.code(), txn_error_of(error).reason) {
        (_, reason::TXN_TOO_LARGE) => StatusCode::PAYLOAD_TOO_LARGE,
        (_, reason::LIMIT_REACHED) => StatusCode::BAD_REQUEST,
        (_, reason::UPGRADE_NEEDED) => StatusCode::SERVICE_UNAVAILABLE,
        (Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition, _) => {
            StatusCode::BAD_REQUEST
        }
        (Code::NotFound, _) => StatusCode::NOT_FOUND,
        (Code::Unauthenticated, _) => StatusCode::UNAUTHORIZED,
        (Code::PermissionDenied, _) => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use calamus_host::status::of_txn_error;
    use calamus_replication::error::TxnError;

    use super::*;

    #[test]
    fn a_sender_repeats_what_may_succeed_later() {
        let status = |error| status_of(&of_txn_error(&error));
        for cause in [
            reason::NO_LEADER,
            reason::OVERLOADED,
            reason::CLIENT_LIMIT,
            reason::STOPPING,
            reason::BEHIND,
        ] {
            assert_eq!(status(TxnError::not_committed(cause, "")), 503, "{cause}");
        }
        assert_eq!(status(TxnError::invalid(reason::DISK_FULL, "")), 503);
        assert_eq!(status(TxnError::unknown(reason::LEADER_LOST, "")), 503);
        assert_eq!(status(TxnError::invalid(reason::LIMIT_REACHED, "")), 400);
        assert_eq!(status(TxnError::invalid(reason::BEHIND, "delayed")), 400);
        assert_eq!(status(TxnError::invalid(reason::NO_SUCH_DATABASE, "")), 404);
    }
}
