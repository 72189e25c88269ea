//! The gRPC service that peers call.
//!
//! Every message is checked before it reaches the core, and a rejected message changes neither the
//! log nor the vote:
//! - The envelope must name this cluster and this node. If the caller's certificate names a node,
//!   the sender must not be a member of another name.
//! - A leader's message must carry that leader's own vote.
//! - The term must be plausible, because an adopted vote is permanent.
//! - A deaf leader that a quorum has given up is refused; see `election::pulse`.
//! - Every frame must pass the [`ChainCheck`].
//! - No entry may contradict one that this node has applied; see `raft::lost_writes`.
//! - Records must fit on the disk, because a journal error would stop the node. The service accepts
//!   the frames that fit and then ends the stream with `RESOURCE_EXHAUSTED`. The leader retries
//!   after a pause. Blank and membership entries always fit and are always accepted, so that a new
//!   leader can commit its first entry.
//!
//! The service stops reading an append stream while too many bytes are unacknowledged.

mod append;
mod ask;
mod beats;
mod chain_check;
#[cfg(test)]
mod chain_check_test;
mod checks;
mod copying;
mod forwards;
mod introduce;
mod pulse;
mod votes;

use std::sync::Arc;

use calamus_engine::replica::Engine;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::TxnResponse;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

pub use self::chain_check::ChainCheck;
use super::freshness::Freshness;
use crate::cluster::{discovery, seeding};
use crate::election::Election;
use crate::groups::ConsensusGroups;
use crate::raft::core::Core;
use crate::transport::large_ping;
pub use crate::transport::{CertifiedName, ReceivedBytes};

/// Runs a forwarded transaction on the merger.
pub type Forwarder = Arc<
    dyn Fn(wire::ForwardRequest) -> BoxFuture<'static, Result<TxnResponse, Status>> + Send + Sync,
>;

/// The `raft.v1.Raft` service of a node. That of a replica refuses every call.
#[derive(Clone)]
pub struct RaftService(Option<Arc<MemberService>>);

/// The parts of a member that its peers' calls reach.
pub(super) struct MemberService {
    pub engine: Engine,
    pub core: Core,
    pub election: Arc<Election>,
    pub freshness: Arc<Freshness>,
    pub groups: ConsensusGroups,
    pub forwarder: Forwarder,
    pub seeding: Arc<seeding::state::Seeding>,
    pub seed_pace: Arc<seeding::pace::Pace>,
}

impl RaftService {
    pub(super) fn server(member: Option<Arc<MemberService>>) -> RaftServer<Self> {
        RaftServer::new(Self(member))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn member(&self) -> Result<Arc<MemberService>, Status> {
        let refusal =
            || Status::unimplemented("this node is a replica; send this call to a member");
        self.0.clone().ok_or_else(refusal)
    }

    /// Like [`Self::member`], if the caller's certificate fits the sender. A stream checks that for
    /// each of its messages.
    fn admit<T>(
        &self,
        request: &Request<T>,
        envelope: Option<&wire::Envelope>,
    ) -> Result<Arc<MemberService>, Status> {
        let member = self.member()?;
        member.check_name(request.extensions().get(), envelope)?;
        Ok(member)
    }
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the consensus of this node has stopped: {error}"))
}

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

#[calamus_proto::service]
impl wire::raft_server::Raft for RaftService {
    type AppendStream = ResponseStream<wire::AppendResponse>;
    type InstallSnapshotStream = ResponseStream<wire::InstallSnapshotResponse>;
    type SeedStream = ReceiverStream<Result<wire::SeedChunk, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> RpcResult<Self::AppendStream> {
        self.member()?.append(request)
    }

    async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> RpcResult<wire::AppendResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member
            .answer_heartbeat(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn beat(
        &self,
        request: Request<Streaming<wire::BeatRequest>>,
    ) -> RpcResult<ResponseStream<wire::BeatResponse>> {
        Ok(Response::new(beats::answers(self.member()?, request)))
    }

    async fn pulse(
        &self,
        request: Request<Streaming<wire::PulseRequest>>,
    ) -> RpcResult<ResponseStream<wire::PulseResponse>> {
        Ok(Response::new(pulse::answers(self.member()?, request)))
    }

    async fn leader_lost(
        &self,
        request: Request<wire::LeaderLostRequest>,
    ) -> RpcResult<wire::LeaderLostResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.leader_lost(request).await
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.pre_vote(request.into_inner()).await
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.vote(request.into_inner()).await
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.transfer_leader(request.into_inner()).await
    }

    async fn ask(
        &self,
        request: Request<Streaming<wire::AskRequest>>,
    ) -> RpcResult<ResponseStream<wire::AskResponse>> {
        Ok(Response::new(ask::answers(self.member()?, request)))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> RpcResult<wire::ReadIndexResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member
            .answer_read_index(request.get_ref().envelope.as_ref(), None)
            .await
            .map(Response::new)
    }

    async fn forward(&self, request: Request<wire::ForwardRequest>) -> RpcResult<TxnResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = member.check(message.envelope.as_ref())?;
        member.core.peers.links.received(from, &message);
        let response = (member.forwarder)(message).await?;
        member.core.peers.links.sent(from, &response);
        Ok(Response::new(response))
    }

    async fn forward_stream(
        &self,
        request: Request<Streaming<wire::ForwardStreamRequest>>,
    ) -> RpcResult<ResponseStream<wire::ForwardStreamResponse>> {
        forwards::answers(self.member()?, request).map(Response::new)
    }

    async fn introduce(
        &self,
        request: Request<wire::IntroduceRequest>,
    ) -> RpcResult<wire::IntroduceResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.introduce(request.into_inner())
    }

    async fn meet(&self, request: Request<wire::MeetRequest>) -> RpcResult<wire::MeetResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        let (metadata, _, message) = request.into_parts();
        let mut answer = discovery::answer(&member.core, message)?;
        large_ping::repeat_padding(&metadata, answer.metadata_mut());
        Ok(answer)
    }

    async fn install_snapshot(
        &self,
        request: Request<wire::InstallSnapshotRequest>,
    ) -> RpcResult<Self::InstallSnapshotStream> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.install_snapshot(request.into_inner())
    }

    async fn seed(&self, request: Request<wire::SeedRequest>) -> RpcResult<Self::SeedStream> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.seed(request.into_inner()).await
    }

    async fn fetch_page(
        &self,
        request: Request<wire::FetchPageRequest>,
    ) -> RpcResult<wire::FetchPageResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.fetch_page(request.into_inner()).await
    }

    async fn fetch_frame(
        &self,
        request: Request<wire::FetchFrameRequest>,
    ) -> RpcResult<wire::FetchFrameResponse> {
        let member = self.admit(&request, request.get_ref().envelope.as_ref())?;
        member.fetch_frame(request.into_inner()).await
    }
}
