//! Sends a leader's heartbeats, and lets late responses count.
//!
//! openraft abandons a heartbeat after one interval. On a long link or a busy machine, every
//! response may take longer, and a leader that all followers accept would lose its lease. Each
//! abandoned call would also reset an HTTP/2 stream, and a stalled peer closes the connection after
//! twenty resets.
//!
//! So each call runs in a task of its own. If its response is not there in time, openraft gets the
//! newest response to an earlier heartbeat instead. Each response is used at most once.
//!
//! # Correctness
//!
//! openraft takes from an accepted heartbeat only that the peer was alive when it was sent. A late
//! response makes that time too recent. No read and no commit relies on it, and `AckSkew` corrects
//! the age that this node reports. A later vote stays true however late it arrives. A conflict is
//! about the position in its own request, so a late one is dropped.

use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use openraft::network::RPCTypes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Response, Status};

use super::client::{Peer, RpcError, rpc_error};
use super::peers::Lane;
use crate::groups::closed;

/// The heartbeats to one peer, in one term, whose responses were not collected yet.
#[derive(Default)]
pub(super) struct Heartbeats {
    calls: JoinSet<Ended>,
    /// The number of the newest heartbeat.
    newest: u64,
}

/// A call that has ended.
struct Ended {
    number: u64,
    sent: Instant,
    result: Result<wire::AppendResponse, Status>,
}

impl Peer {
    /// Sends a heartbeat. Returns its response, or after `patience` that of an earlier heartbeat.
    pub(super) async fn heartbeat(
        &mut self,
        request: wire::AppendRequest,
        patience: Duration,
    ) -> Result<wire::AppendResponse, RpcError> {
        let deadline = Instant::now() + patience;
        self.send_heartbeat(request)?;

        let mut late: Option<(Instant, wire::AppendResponse)> = None;
        while let Ok(Some(joined)) = timeout_at(deadline, self.heartbeats.calls.join_next()).await {
            let Ok(ended) = joined else { continue };
            if let Err(status) = &ended.result {
                self.shared.peers.note_refusal(status);
            }
            if ended.number == self.heartbeats.newest {
                return ended.result.map_err(|status| rpc_error(&status));
            }
            let Ok(response) = ended.result else { continue };
            let is_conflict = matches!(response.result, Some(append_response::Result::Conflict(_)));
            let is_newer = late.as_ref().is_none_or(|(sent, _)| *sent < ended.sent);
            if is_newer && !is_conflict {
                late = Some((ended.sent, response));
            }
        }

        let Some((sent, response)) = late else {
            return Err(self.timeout(RPCTypes::AppendEntries, patience));
        };
        let skew = &self.shared.peers.ack_skew;
        skew.give(self.target, sent, Instant::now());
        Ok(response)
    }

    fn send_heartbeat(&mut self, request: wire::AppendRequest) -> Result<(), RpcError> {
        let peers = &self.shared.peers;
        if let Some(route) = peers.route.clone()
            && let Some(address) = peers.way_to(self.target)
        {
            let stop = peers.stop.clone();
            self.start_call(async move {
                // openraft logs an error for a response that arrives after its end.
                tokio::select! {
                    biased;
                    () = stop.wait() => Err(closed::status()),
                    result = route.heartbeat(&address, request) => result,
                }
            });
            return Ok(());
        }
        let mut client = self.client(Lane::Control)?;
        self.start_call(async move { client.heartbeat(request).await.map(Response::into_inner) });
        Ok(())
    }

    fn start_call(
        &mut self,
        call: impl Future<Output = Result<wire::AppendResponse, Status>> + Send + 'static,
    ) {
        let limit = self.shared.config.answer_limit;
        self.heartbeats.newest += 1;
        let number = self.heartbeats.newest;
        let sent = Instant::now();
        self.heartbeats.calls.spawn(async move {
            let result = match timeout(limit, call).await {
                Ok(result) => result,
                Err(_) => Err(Status::deadline_exceeded("the heartbeat has no response")),
            };
            Ended {
                number,
                sent,
                result,
            }
        });
    }
}
