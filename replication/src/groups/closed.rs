//! The answers of a copy that does not run.
//!
//! The node's port stays open, so the copy says what a refused connection would: the call has had
//! no effect, and the copy leads no term. Only `Introduce` gets a real answer, because the copies
//! of a database open at the same time, and none would otherwise check another.

use std::future::{Ready, ready};

use calamus_proto::raft::v1 as wire;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataValue;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::{Group, Memory};
use crate::node::service::optional_vote;
use crate::types;

const INTRODUCE_PATH: &str = "/calamus.raft.v1.Raft/Introduce";
/// Tells the refusal of a closed copy from a failure of the transport.
const CLOSED_METADATA: &str = "calamus-closed";

/// The refusal of a call, before it has had any effect.
pub(crate) fn status() -> Status {
    let mut status = Status::unavailable("this node's copy of the database is closed");
    let mark = MetadataValue::from_static("1");
    status.metadata_mut().insert(CLOSED_METADATA, mark);
    status
}

pub(crate) fn is_closed(status: &Status) -> bool {
    status.metadata().contains_key(CLOSED_METADATA)
}

impl Group {
    /// Answers a call of the Raft service while no [`Node`](crate::Node) of this group runs. The
    /// path must have no prefix, and the caller must be known to be a node.
    pub async fn answer_closed(&self, request: http::Request<Body>) -> http::Response<Body> {
        let memory = self.0.memory.lock().clone();
        match memory {
            Some(memory) if request.uri().path() == INTRODUCE_PATH => {
                let codec =
                    ProstCodec::<wire::IntroduceResponse, wire::IntroduceRequest>::default();
                Grpc::new(codec).unary(memory, request).await
            }
            _ => status().into_http(),
        }
    }
}

impl Memory {
    fn judge(&self, request: &wire::IntroduceRequest) -> Result<wire::IntroduceResponse, Status> {
        let from = types::check_envelope(request.envelope.as_ref(), self.cluster, self.this)?;
        let vote = optional_vote(request.vote)?.as_ref().map(types::to_vote);
        let last = request.last_log.map(types::plain_log_id_from_wire);
        let contradiction = self.promises.contradiction(self.this, from, vote, last);
        Ok(wire::IntroduceResponse {
            contradiction: contradiction.unwrap_or_default(),
        })
    }
}

impl UnaryService<wire::IntroduceRequest> for Memory {
    type Response = wire::IntroduceResponse;
    type Future = Ready<Result<Response<Self::Response>, Status>>;

    fn call(&mut self, request: Request<wire::IntroduceRequest>) -> Self::Future {
        ready(self.judge(request.get_ref()).map(Response::new))
    }
}
