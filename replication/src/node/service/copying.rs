//! Answers the calls that copy data, for a seeding or a repair.

use std::sync::Arc;

use calamus_disk::ids::PageNumber;
use calamus_proto::raft::v1 as wire;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::{MemberService, ResponseStream, RpcResult};
use crate::cluster::membership::removal;
use crate::cluster::repair;
use crate::cluster::seeding::{self, install};
use crate::transport::streams;
use crate::types;

impl MemberService {
    pub(super) fn install_snapshot(
        &self,
        message: wire::InstallSnapshotRequest,
    ) -> RpcResult<ResponseStream<wire::InstallSnapshotResponse>> {
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.leader_vote(from, message.vote)?;
        let progress = install::start(
            &self.engine,
            &self.core,
            &self.seeding,
            from,
            vote,
            &message,
        )?;
        Ok(Response::new(progress))
    }

    pub(super) async fn seed(
        &self,
        message: wire::SeedRequest,
    ) -> RpcResult<ReceiverStream<Result<wire::SeedChunk, Status>>> {
        self.check(message.envelope.as_ref())?;
        let pace = Arc::clone(&self.seed_pace);
        let chunks =
            seeding::source::stream(self.engine.clone(), &self.core, pace, message).await?;
        let core = self.core.clone();
        let stopped = async move { core.stopped().await };
        Ok(Response::new(streams::until_stopped(stopped, chunks)))
    }

    pub(super) async fn fetch_page(
        &self,
        message: wire::FetchPageRequest,
    ) -> RpcResult<wire::FetchPageResponse> {
        let from = self.check(message.envelope.as_ref())?;
        removal::check_member(&self.core, from)?;
        let copies = repair::copies_of_page(self.engine.clone(), PageNumber(message.page)).await?;
        Ok(Response::new(wire::FetchPageResponse { copies }))
    }

    pub(super) async fn fetch_frame(
        &self,
        message: wire::FetchFrameRequest,
    ) -> RpcResult<wire::FetchFrameResponse> {
        let from = self.check(message.envelope.as_ref())?;
        removal::check_member(&self.core, from)?;
        let log_id = message
            .log_id
            .ok_or_else(|| Status::invalid_argument("the request has no log id"))?;
        let frame =
            repair::frame(self.engine.clone(), types::plain_log_id_from_wire(log_id)).await?;
        Ok(Response::new(wire::FetchFrameResponse { frame }))
    }
}
