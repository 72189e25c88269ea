//! The errors of a forwarded transaction, as they travel and as its caller gets them.

use std::time::Duration;

use calamus_proto::ERROR_DETAIL_METADATA;
use calamus_proto::v1::ErrorDetail;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::consensus::LeaderInfo;
use crate::error::{Outcome, TxnError, reason};
use crate::groups::closed::is_closed;
use crate::transport::never_sent;

/// Encodes an error for the forwarding node, which reads only the detail. The status code is a
/// debugging aid.
pub(super) fn to_status(error: &TxnError) -> Status {
    let code = match error.outcome {
        Outcome::NotCommitted => Code::FailedPrecondition,
        Outcome::Unknown => Code::Unknown,
    };
    let mut metadata = MetadataMap::new();
    let detail = MetadataValue::from_bytes(&error.to_detail().encode_to_vec());
    metadata.insert_bin(ERROR_DETAIL_METADATA, detail);
    Status::with_metadata(code, error.message.clone(), metadata)
}

/// The outcome that the leader has put into a status, if any.
pub(crate) fn detail_of(status: &Status) -> Option<ErrorDetail> {
    let encoded = status.metadata().get_bin(ERROR_DETAIL_METADATA)?;
    ErrorDetail::decode(encoded.to_bytes().ok()?).ok()
}

/// Maps the status of a single call to the transaction's outcome.
pub(super) fn from_status(status: &Status, leader: &LeaderInfo) -> TxnError {
    if let Some(detail) = detail_of(status) {
        return TxnError::from_detail(detail);
    }
    if never_sent(status) || is_closed(status) {
        return not_run(leader, status.message());
    }
    broken(leader, status)
}

/// The call has failed after the transaction was sent.
pub(super) fn broken(leader: &LeaderInfo, status: &Status) -> TxnError {
    lost(leader, &format!("{}: {}", status.code(), status.message()))
}

/// The transaction has certainly not reached the leader's merger.
pub(super) fn not_run(leader: &LeaderInfo, why: &str) -> TxnError {
    let LeaderInfo { name, address, .. } = leader;
    let text = format!(
        "the leader {name} at {address} cannot be reached: {why}; nothing was changed, send the \
         transaction again"
    );
    TxnError::not_committed(reason::UNREACHABLE, text).with_leader(Some(leader))
}

pub(super) fn lost(leader: &LeaderInfo, why: &str) -> TxnError {
    let LeaderInfo { name, address, .. } = leader;
    let text = format!(
        "the leader {name} at {address} was lost before it answered ({why}); the transaction may \
         be committed: read to find out"
    );
    TxnError::unknown(reason::LEADER_LOST, text).with_leader(Some(leader))
}

pub(super) fn timed_out(leader: &LeaderInfo, wait: Duration) -> TxnError {
    let LeaderInfo { name, address, .. } = leader;
    let millis = wait.as_millis();
    let text = format!(
        "the leader {name} at {address} has not answered within {millis} ms; the transaction may \
         still be committed: read to find out"
    );
    TxnError::unknown(reason::TIMEOUT, text).with_leader(Some(leader))
}

/// It names no leader, so that the client does not turn to the old one.
pub(super) fn replaced(leader: &LeaderInfo) -> TxnError {
    let text = format!(
        "{} at {} was asked as the leader of term {}, has not answered, and another node leads \
         now; the transaction may be committed: read to find out",
        leader.name, leader.address, leader.term
    );
    TxnError::unknown(reason::LEADER_LOST, text)
}
