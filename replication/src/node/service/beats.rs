//! Answers a node's `Beat` stream; `transport/beats.rs` is the other end.

use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::{Request, Status, Streaming};

use super::MemberService;
use crate::groups::{OpenCopy, closed};
use crate::transport::CertifiedName;
use crate::transport::beats::{MAX_WAITING, batches};

/// One answer for each heartbeat. Only a message from a wrong node ends the stream.
pub(super) fn answers(
    default: Arc<MemberService>,
    request: Request<Streaming<wire::BeatRequest>>,
) -> BoxStream<'static, Result<wire::BeatResponse, Status>> {
    let name: Option<CertifiedName> = request.extensions().get().cloned();
    let groups = default.groups.clone();
    let caller = name.clone();
    let messages = request.into_inner().map(move |message| {
        let message = message?;
        default.check_node(caller.as_ref(), message.envelope)?;
        let heartbeats = futures::stream::iter(message.heartbeats);
        Ok::<_, Status>(heartbeats.map(Ok::<_, Status>))
    });
    let answering = messages.try_flatten().map_ok(move |heartbeat| {
        let copy = groups.open_copy(&heartbeat.group);
        let task = tokio::spawn(answer(copy, name.clone(), heartbeat.request));
        async move {
            let result = task.await.unwrap_or_else(|_| Err(closed::status()));
            Ok::<_, Status>(to_wire(heartbeat.number, result))
        }
    });
    let responses = batches(answering.try_buffer_unordered(MAX_WAITING)).map(|ready| {
        let mut response = wire::BeatResponse::default();
        response.answers = ready.into_iter().collect::<Result<_, Status>>()?;
        Ok(response)
    });
    responses.boxed()
}

fn to_wire(number: u64, result: Result<wire::AppendResponse, Status>) -> wire::GroupAnswer {
    let mut answer = wire::GroupAnswer::default();
    answer.number = number;
    match result {
        Ok(response) => answer.response = Some(response),
        Err(status) => {
            answer.code = status.code().into();
            answer.message = status.message().to_owned();
        }
    }
    answer
}

async fn answer(
    copy: Option<Arc<dyn OpenCopy>>,
    name: Option<CertifiedName>,
    request: Option<wire::AppendRequest>,
) -> Result<wire::AppendResponse, Status> {
    let copy = copy.ok_or_else(closed::status)?;
    copy.heartbeat(name, request.unwrap_or_default()).await
}

impl OpenCopy for MemberService {
    fn heartbeat(
        &self,
        name: Option<CertifiedName>,
        request: wire::AppendRequest,
    ) -> BoxFuture<'_, Result<wire::AppendResponse, Status>> {
        Box::pin(async move {
            self.check_name(name.as_ref(), request.envelope.as_ref())?;
            let limit = self.core.config.answer_limit;
            let answer = tokio::time::timeout(limit, self.answer_heartbeat(request)).await;
            answer.map_err(|_| {
                Status::deadline_exceeded("the consensus of this database does not answer")
            })?
        })
    }
}
