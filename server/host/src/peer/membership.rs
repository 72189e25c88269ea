//! Changes of the membership, on any node.
//!
//! A follower forwards a change to the leader. A node that receives a forwarded call and is not the
//! leader rejects it, so calls never loop. The leader sees the follower as the caller, so check the
//! user before any call of this module.

use std::time::Duration;

use calamus_proto::v1::{
    AddRequest, AddResponse, ChangeResponse, ObserveRequest, PromoteRequest, RemoveRequest,
    RemoveResponse, ReplaceRequest, TransferRequest, TransferResponse,
};
use calamus_proto::{CLUSTER_METADATA, ERROR_DETAIL_METADATA};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::{Node, NodeError};
use tonic::{Code, Request, Response, Status};

use super::{FORWARDED_METADATA, Peers, mark_forwarded};
use crate::status::{of_node_error, of_txn_error, with_detail};

/// Defines a function that calls `Node::$call` locally, and forwards the request if another node is
/// the leader.
macro_rules! on_leader {
    ($call:ident, $request:ty, $response:ty) => {
        #[doc = concat!("Runs [`Node::", stringify!($call), "`] on the leader.")]
        #[calamus_proto::compiled_once]
        pub async fn $call(
            node: &Node,
            request: Request<$request>,
        ) -> Result<Response<$response>, Status> {
            let is_forwarded = request.metadata().contains_key(FORWARDED_METADATA);
            let message = request.into_inner();
            let leader = match node.$call(message.clone()).await {
                Ok(response) => return Ok(Response::new(response)),
                Err(NodeError::NotLeader {
                    leader: Some(leader),
                }) if !is_forwarded => leader,
                Err(error) => return Err(of_node_error(&error)),
            };

            let address = node.address_of(&leader.name, &leader.address);
            let mut client = Peers::of(node)
                .connect(address, CONNECT_TIMEOUT)
                .await
                .map_err(|error| leader_unreachable(&leader.address, &error))?;
            let forwarded = request_for_member(node, message);
            let call = tokio::time::timeout(FORWARD_TIMEOUT, client.$call(forwarded));
            let in_time = tokio::select! {
                in_time = call => in_time,
                status = replaced(node, &leader) => return Err(status),
            };
            let response = in_time.unwrap_or_else(|_| Err(forward_timed_out()));
            response.map_err(|error| forward_failed(&leader.address, error))
        }
    };
}

on_leader!(add, AddRequest, AddResponse);
on_leader!(remove, RemoveRequest, RemoveResponse);
on_leader!(promote, PromoteRequest, ChangeResponse);
on_leader!(observe, ObserveRequest, ChangeResponse);
on_leader!(replace, ReplaceRequest, ChangeResponse);
on_leader!(transfer, TransferRequest, TransferResponse);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a forwarded call, slightly longer than the leader's own timeout for a membership
/// change.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);

/// Names this node's cluster in the request, because another cluster may answer at a member's
/// address by now.
pub fn request_for_member<T>(node: &Node, message: T) -> Request<T> {
    let mut request = mark_forwarded(message);
    let cluster = node.engine().identity().cluster_id.to_string();
    request.metadata_mut().insert(
        CLUSTER_METADATA,
        cluster.parse().expect("hex digits are ASCII"),
    );
    request
}

fn forward_timed_out() -> Status {
    Status::deadline_exceeded(format!("no answer in {} s", FORWARD_TIMEOUT.as_secs()))
}

/// Resolves to the error of a forwarded call whose leader was replaced, and still does not answer.
async fn replaced(node: &Node, leader: &calamus_replication::LeaderInfo) -> Status {
    // The call itself may have moved the leadership, and is then answered soon after.
    const GRACE: Duration = Duration::from_secs(2);
    node.superseded(leader.term).await;
    tokio::time::sleep(GRACE).await;
    let text = format!(
        "{} has not answered, and another node leads now; the change may have been made",
        leader.name
    );
    of_txn_error(&TxnError::unknown(reason::LEADER_LOST, text))
}

/// The connection to the leader failed, so the call was never sent.
fn leader_unreachable(leader: &str, error: &Status) -> Status {
    let message = format!(
        "the leader at {leader} cannot be reached: {}",
        error.message()
    );
    with_detail(
        Code::Unavailable,
        TxnError::not_committed(reason::UNREACHABLE, message).to_detail(),
    )
}

/// Passes on the leader's own error. Any other error means that the response was lost and the
/// outcome is unknown.
fn forward_failed(leader: &str, error: Status) -> Status {
    if error.metadata().get_bin(ERROR_DETAIL_METADATA).is_some() {
        return error;
    }
    let message = format!(
        "the leader at {leader} was asked, and its answer was lost: {}",
        error.message()
    );
    with_detail(
        Code::Unknown,
        TxnError::unknown(reason::LEADER_LOST, message).to_detail(),
    )
}

#[cfg(test)]
mod tests {
    use calamus_proto::v1::error_detail::OutcomeClass;

    use super::*;
    use crate::status::detail_of as detail;

    #[test]
    fn a_lost_response_is_unknown_and_an_unsent_call_is_not_committed() {
        let lost = forward_failed("n1:1", Status::unavailable("broken pipe"));
        assert_eq!(
            (detail(&lost).outcome(), detail(&lost).retryable),
            (OutcomeClass::Unknown, false)
        );
        let unreachable = leader_unreachable("n1:1", &Status::unavailable("refused"));
        let found = detail(&unreachable);
        assert_eq!(
            (found.outcome(), found.retryable),
            (OutcomeClass::NotCommitted, true)
        );
        let refused = of_node_error(&NodeError::Refused("no".to_owned()));
        assert_eq!(
            detail(&forward_failed("n1:1", refused)).reason,
            reason::REFUSED,
            "the leader's error is kept"
        );
    }
}
