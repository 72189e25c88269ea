//! The gRPC service that peers call.
//!
//! Every message is checked before it reaches the core, and a rejected message changes neither the
//! log nor the vote:
//! - The envelope must name this cluster and this node. If the caller's certificate names a node,
//!   the sender must not be a member of another name.
//! - A leader's message must carry that leader's own vote.
//! - The term must be plausible, because an adopted vote is permanent.
//! - A deaf leader that a quorum has given up is refused; see `cluster::pulse`.
//! - Every frame must pass the [`ChainCheck`].
//! - No entry may contradict one that this node has applied; see `raft::lost_writes`.
//! - Records must fit on the disk, because a journal error would stop the node. The service accepts
//!   the frames that fit and then ends the stream with `RESOURCE_EXHAUSTED`. The leader retries
//!   after a pause. Blank and membership entries always fit and are always accepted, so that a new
//!   leader can commit its first entry.
//!
//! The service stops reading an append stream while too many bytes are unacknowledged.

use std::sync::Arc;

use calamus_disk::ids::{PageNumber, RaftId, Term};
use calamus_engine::journal::{Frame, FrameKind};
use calamus_engine::replica::Engine;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use calamus_proto::v1::TxnResponse;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

pub use super::chain_check::ChainCheck;
use super::{ask, pulse};
use crate::cluster::membership::removal;
use crate::cluster::seeding::{self, install};
use crate::cluster::{discovery, failover, repair};
use crate::consensus::ReadIndexError;
use crate::groups::{beats, closed, streams};
use crate::raft::budget::{AbortOnDrop, Budget};
use crate::raft::core::Core;
use crate::raft::lost_writes;
use crate::raft::promises::forgotten_candidacy;
use crate::raft::read_index::Witness;
use crate::raft::space::number_of;
use crate::types::{self, Entry, RaftVote, TypeConfig};

/// How far a term may be above this node's own.
const MAX_TERMS_AHEAD: u64 = 1 << 32;
/// How often a follower asks whether its engine still makes room on the disk.
const ROOM_POLL: std::time::Duration = std::time::Duration::from_millis(5);

/// Runs a forwarded transaction on the merger.
pub type Forwarder = Arc<
    dyn Fn(wire::ForwardRequest) -> BoxFuture<'static, Result<TxnResponse, Status>> + Send + Sync,
>;

/// The node that the caller's certificate names. The server adds it to a request's extensions.
#[derive(Clone, Debug)]
pub struct CertifiedName(pub Arc<str>);

/// The `raft.v1.Raft` service of a node.
#[derive(Clone)]
pub struct RaftService {
    pub(crate) engine: Engine,
    pub(crate) core: Core,
    pub(crate) forwarder: Forwarder,
    pub(crate) seeding: Arc<seeding::state::Seeding>,
    pub(crate) seed_pace: Arc<seeding::pace::Pace>,
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the consensus of this node has stopped: {error}"))
}

pub(crate) fn optional_vote(vote: Option<wire::Vote>) -> Result<Option<RaftVote>, Status> {
    if vote.is_none() {
        return Ok(None);
    }
    types::vote_from_wire(vote).map(Some)
}

fn vote_response(response: VoteResponse<TypeConfig>) -> Response<wire::VoteResponse> {
    Response::new(wire::VoteResponse {
        vote: Some(types::vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log: response.last_log_id.as_ref().map(types::log_id_to_wire),
    })
}

impl RaftService {
    /// Checks the envelope and returns the sender.
    pub(super) fn check(&self, envelope: Option<&wire::Envelope>) -> Result<RaftId, Status> {
        self.check_is_open()?;
        self.sender(envelope)
    }

    fn sender(&self, envelope: Option<&wire::Envelope>) -> Result<RaftId, Status> {
        let peers = &self.core.peers;
        types::check_envelope(envelope, peers.cluster(), peers.this())
            .map_err(|refusal| removal::of_former_peer(peers, envelope).unwrap_or(refusal))
    }

    /// In a group, a copy counts as closed as soon as its consensus has stopped. A starting node is
    /// open once its directory is checked.
    fn check_is_open(&self) -> Result<(), Status> {
        if self.core.seat.is_some() && self.core.stop_cause().is_some() {
            return Err(closed::status());
        }
        self.core.peers.clearance.check()
    }

    /// Rejects a message whose sender is a member other than the one that the certificate names.
    pub(crate) fn check_name(
        &self,
        name: Option<&CertifiedName>,
        envelope: Option<&wire::Envelope>,
    ) -> Result<(), Status> {
        let Some((CertifiedName(name), envelope)) = name.zip(envelope) else {
            return Ok(());
        };
        let Some(other) = self.core.peers.name_other_than(RaftId(envelope.from), name) else {
            return Ok(());
        };
        Err(Status::permission_denied(format!(
            "the certificate of the node {name:?} does not speak for the node {other:?}; give \
             each node its own files"
        )))
    }

    /// As [`Self::check_name`], with the certificate of this request.
    fn check_caller<T>(
        &self,
        request: &Request<T>,
        envelope: Option<&wire::Envelope>,
    ) -> Result<(), Status> {
        self.check_name(request.extensions().get(), envelope)
    }

    /// Decodes a vote and rejects an implausibly high term. Terms grow one at a time, and adopting
    /// the highest possible term would prevent all future elections.
    fn near_vote(&self, vote: Option<wire::Vote>) -> Result<RaftVote, Status> {
        let vote = types::vote_from_wire(vote)?;
        let own = self.core.term();
        if vote.leader_id.term > own.0.saturating_add(MAX_TERMS_AHEAD) {
            return Err(Status::invalid_argument(format!(
                "the vote {vote} is too far above term {own}"
            )));
        }
        Ok(vote)
    }

    /// Decodes a vote and checks that it makes the sender a leader.
    pub(crate) fn leader_vote(
        &self,
        from: RaftId,
        vote: Option<wire::Vote>,
    ) -> Result<RaftVote, Status> {
        let vote = self.near_vote(vote)?;
        if !vote.committed || vote.leader_id.voted_for != from.0 {
            return Err(Status::failed_precondition(format!(
                "raft id {:016x} speaks with the vote {vote}, which does not make it a leader",
                from.0
            )));
        }
        Ok(vote)
    }

    fn append_request(
        &self,
        message: wire::AppendRequest,
        chain: &mut ChainCheck,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.leader_vote(from, message.vote)?;
        if self.core.pulses.refuses(&vote) {
            return Err(Status::unavailable(
                "the sender hears no quorum, so the voters elect another leader",
            ));
        }
        self.core.leader_contact.touch();
        if let Some(seat) = &self.core.seat {
            seat.hear(&self.core, &vote);
        }
        self.core.peers.links.received_append(from, &message);
        let previous = message.previous.map(types::plain_log_id_from_wire);
        let frames = chain.take(previous, message.previous_chain, message.frames)?;
        let newest = frames.last().map(|frame| frame.log_id().term.0);
        let newest = newest
            .max(previous.map(|log_id| log_id.term.0))
            .max(message.committed.map(|log_id| log_id.term));
        if newest.is_some_and(|term| term > vote.leader_id.term) {
            return Err(Status::data_loss(format!(
                "the leader of vote {vote} sends an entry of a later term"
            )));
        }
        let log_ids = previous.into_iter().chain(frames.iter().map(Frame::log_id));
        lost_writes::check(&self.engine, &self.core, Term(vote.leader_id.term), log_ids)?;
        let entries = frames.into_iter().map(|frame| {
            let log_id = frame.log_id();
            Entry::from_frame(frame)
                .map_err(|error| Status::data_loss(format!("frame {log_id}: {error}")))
        });
        Ok(AppendEntriesRequest {
            vote,
            prev_log_id: previous.map(types::to_raft_log_id),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: message.committed.map(types::log_id_from_wire),
        })
    }

    fn append_response(&self, result: append_response::Result) -> wire::AppendResponse {
        let space = self.core.peers.spaces.own();
        let response = wire::AppendResponse {
            result: Some(result),
            free_disk_bytes: space.room_bytes(),
            space_level: number_of(space.level),
        };
        self.core.peers.links.answered_append(&response);
        response
    }

    pub(super) fn stream_response(&self, result: AppendResult<TypeConfig>) -> wire::AppendResponse {
        self.append_response(match result {
            Ok(matching) => append_response::Result::Matching(wire::Matching {
                log_id: matching.as_ref().map(types::log_id_to_wire),
            }),
            Err(AppendError::Conflict { log_id, hint: _ }) => {
                append_response::Result::Conflict(types::log_id_to_wire(&log_id))
            }
            Err(AppendError::HigherVote(vote)) => {
                append_response::Result::HigherVote(types::vote_to_wire(&vote))
            }
        })
    }

    fn vote_request(&self, message: &wire::VoteRequest) -> Result<VoteRequest<TypeConfig>, Status> {
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.near_vote(message.vote)?;
        if vote.leader_id.voted_for != from.0 {
            return Err(Status::failed_precondition(format!(
                "raft id {:016x} asks for votes for raft id {:016x}",
                from.0, vote.leader_id.voted_for
            )));
        }
        removal::check_member(&self.core, from)?;
        // A transfer overrides the leader's lease, so only a voter may claim one.
        let is_voter = || {
            self.core
                .membership()
                .voter_ids()
                .any(|voter| voter == from.0)
        };
        if message.leader_transfer && !is_voter() {
            return Err(Status::failed_precondition(format!(
                "raft id {:016x} is not a voter, so it cannot receive leadership",
                from.0
            )));
        }
        let last = message.last_log.map(types::log_id_from_wire);
        Ok(VoteRequest::new(vote, last))
    }

    /// Truncates a request to the entries that fit on the disk, in addition to the bytes in flight.
    /// Returns the error to report if it dropped any.
    fn fit(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        in_flight: usize,
    ) -> Option<Status> {
        let record_bytes = |entry: &Entry| match &entry.frame {
            Some(frame) if frame.kind() == FrameKind::Record => frame.frame_bytes() as u64,
            _ => 0,
        };
        let all: u64 = request.entries.iter().map(record_bytes).sum();
        if all == 0 || self.engine.has_room_for(all + in_flight as u64) {
            return None;
        }
        let mut bytes = in_flight as u64;
        let mut fits = 0;
        for entry in &request.entries {
            bytes += record_bytes(entry);
            if record_bytes(entry) > 0 && !self.engine.has_room_for(bytes) {
                break;
            }
            fits += 1;
        }
        request.entries.truncate(fits);
        let last = request
            .entries
            .last()
            .map_or(request.prev_log_id, |entry| Some(entry.log_id));
        request.leader_commit = request.leader_commit.min(last);
        let space = self.engine.space();
        Some(Status::resource_exhausted(format!(
            "the disk of this node has no space for {all} bytes of log: {} bytes are free, {} in \
             the reserve, and {} may be needed for entries already accepted",
            space.free_bytes.unwrap_or(0),
            space.reserve_bytes,
            space.needed_bytes
        )))
    }

    pub(crate) async fn answer_heartbeat(
        &self,
        message: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let request = self.append_request(message, &mut ChainCheck::new(self.engine.clone()))?;
        let is_blank = |entry: &Entry| {
            entry
                .frame
                .as_ref()
                .is_some_and(|frame| frame.kind() == FrameKind::Blank)
        };
        // Anything large, or subject to the space check, must use the append stream. A leader of an
        // older release sends its first entry here.
        if request.entries.len() > 1 || !request.entries.iter().all(is_blank) {
            return Err(Status::invalid_argument(
                "a heartbeat may carry at most one entry, which must be blank",
            ));
        }
        let committed = request.leader_commit;
        let now = tokio::time::Instant::now();
        let result = self
            .core
            .raft
            .append_entries(request)
            .await
            .map_err(fatal)?;
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            self.wait_while_sync_hangs().await?;
            self.core.leader_contact.accept_heartbeat(now);
            let applied = *self.core.applied.borrow();
            self.core
                .freshness
                .record(committed.as_ref().map(types::to_log_id), applied, now);
        }
        Ok(self.stream_response(result))
    }

    /// Keeps a node with a hung disk silent, so that it is not chosen as a successor.
    async fn wait_while_sync_hangs(&self) -> Result<(), Status> {
        let config = &self.core.config;
        loop {
            let log = self.engine.log_state();
            if log.durable == log.last {
                return Ok(());
            }
            let stalled_for = self.engine.status().stalled_for;
            if stalled_for.is_none_or(|age| age <= config.election_timeout.end) {
                return Ok(());
            }
            let pause = self.core.next_tick(config.heartbeat_interval);
            if !self.core.runs_after(pause).await {
                return Err(fatal("a sync hangs"));
            }
        }
    }

    pub(super) async fn answer_read_index(
        &self,
        envelope: Option<&wire::Envelope>,
        vote: Option<wire::Vote>,
    ) -> Result<wire::ReadIndexResponse, Status> {
        let from = self.check(envelope)?;
        removal::check_member(&self.core, from)?;
        let vote = optional_vote(vote)?;
        let witness = vote.map(|vote| Witness { id: from, vote });
        let read = self
            .core
            .read_index_with(None, witness)
            .await
            .map_err(|error| match error {
                ReadIndexError::NotLeading { .. } => {
                    Status::failed_precondition("this node does not lead")
                }
                other => Status::unavailable(other.to_string()),
            })?;
        self.core.commit_notes.wanted(from);
        Ok(wire::ReadIndexResponse {
            read_log_id: Some(types::plain_log_id_to_wire(read)),
        })
    }

    /// Checks each request and passes it to the core. The first invalid request ends the stream.
    async fn read_requests(
        self,
        inbound: Request<Streaming<wire::AppendRequest>>,
        checked: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
        budget: Arc<Budget>,
    ) -> Result<(), Status> {
        let mut chain = ChainCheck::new(self.engine.clone());
        let name = inbound.extensions().get().cloned();
        let inbound = inbound.into_inner();
        let mut inbound = if self.core.seat.is_some() {
            streams::read_ahead(inbound, self.core.config.unacknowledged_bytes).left_stream()
        } else {
            inbound.right_stream()
        };
        while let Some(message) = inbound.next().await.transpose()? {
            self.check_name(name.as_ref(), message.envelope.as_ref())?;
            let bytes = message
                .frames
                .iter()
                .map(|frame| frame.header.len() + frame.payload.len())
                .sum();
            let mut request = self.append_request(message, &mut chain)?;
            while !request.entries.is_empty() && self.engine.is_making_room() {
                tokio::time::sleep(ROOM_POLL).await;
            }
            let refusal = self.fit(&mut request, budget.in_flight());
            if request.entries.is_empty()
                && let Some(refusal) = &refusal
            {
                return Err(refusal.clone());
            }
            budget.take(bytes).await;
            if checked.send(request).await.is_err() {
                return Ok(());
            }
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
        }
        Ok(())
    }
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
        self.check_is_open()?;
        let (checked, requests) = mpsc::channel(1);
        let budget = Arc::new(Budget::new(self.core.config.unacknowledged_bytes));
        let refusal = Arc::new(Mutex::new(None));
        let reading = {
            let service = self.clone();
            let budget = Arc::clone(&budget);
            let refusal = Arc::clone(&refusal);
            let connected = self.core.leader_contact.connected();
            AbortOnDrop(tokio::spawn(async move {
                let _connected = connected;
                let result = service.read_requests(request, checked, budget).await;
                *refusal.lock() = result.err();
            }))
        };
        let results = Box::pin(self.core.raft.stream_append(ReceiverStream::new(requests)));
        let state = (self.clone(), results, budget, refusal, reading);
        let answers = futures::stream::unfold(
            state,
            |(service, mut results, budget, refusal, reading)| async move {
                let answer = match results.next().await {
                    Some(Ok(result)) => {
                        budget.answered();
                        Ok(service.stream_response(result))
                    }
                    Some(Err(error)) => Err(fatal(&error)),
                    // All valid requests are answered. Now report the rejection, if any.
                    None => Err(refusal.lock().take()?),
                };
                Some((answer, (service, results, budget, refusal, reading)))
            },
        );
        if self.core.seat.is_some() {
            let core = self.core.clone();
            let stopped = async move { core.stopped().await };
            return Ok(Response::new(answers.take_until(stopped).boxed()));
        }
        Ok(Response::new(answers.boxed()))
    }

    async fn beat(
        &self,
        request: Request<Streaming<wire::BeatRequest>>,
    ) -> RpcResult<ResponseStream<wire::BeatResponse>> {
        Ok(Response::new(beats::answers(self.clone(), request)))
    }

    async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> RpcResult<wire::AppendResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        self.answer_heartbeat(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let is_transfer = request.get_ref().leader_transfer;
        let mut request = self.vote_request(request.get_ref())?;
        if is_transfer {
            // The wire does not name the leader that hands over. It has the term before the
            // candidate's, so the leader that this node follows is either that one, or is deposed,
            // or has a vote that the candidate cannot beat.
            let followed = self.core.read_state(|state| *state.vote_ref()).await;
            request.leadership_transfer_from = Some(followed.map_err(fatal)?);
        }
        self.core
            .raft
            .vote(request)
            .await
            .map(vote_response)
            .map_err(fatal)
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let request = self.vote_request(request.get_ref())?;
        let rival = request.vote.leader_id.voted_for;
        let rivals_log = request.last_log_id;
        let mut response = self.core.raft.pre_vote(request).await.map_err(fatal)?;
        if failover::protects_leader(&self.core, &self.core.metrics().vote) {
            response.vote_granted = false;
        }
        if response.vote_granted && rivals_log == response.last_log_id {
            let this = self.core.peers.this().0;
            response.vote_granted = !self.core.precedence.refuses(this, rival);
        }
        Ok(vote_response(response))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.leader_vote(from, message.from_leader)?;
        let last_log = message.last_log.map(types::log_id_from_wire);
        self.core.restart_lease.end(&vote);
        let request = TransferLeaderRequest::new(vote, message.to_node, last_log);
        let response = self
            .core
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(fatal)?;
        let (vote, last_log) = match &response {
            Ok(()) => (None, None),
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                (Some(types::vote_to_wire(actual)), None)
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                (None, actual.as_ref().map(types::log_id_to_wire))
            }
        };
        Ok(Response::new(wire::TransferLeaderResponse {
            accepted: response.is_ok(),
            vote,
            last_log,
        }))
    }

    async fn leader_lost(
        &self,
        request: Request<wire::LeaderLostRequest>,
    ) -> RpcResult<wire::LeaderLostResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = self.check(message.envelope.as_ref())?;
        let vote = types::vote_from_wire(message.vote)?;
        let lost = match &self.core.seat {
            Some(seat) => seat.answer_lost(&self.core, from, &vote).await,
            None => failover::also_lost(&self.core, &vote).await,
        };
        Ok(Response::new(wire::LeaderLostResponse { lost }))
    }

    async fn pulse(
        &self,
        request: Request<Streaming<wire::PulseRequest>>,
    ) -> RpcResult<ResponseStream<wire::PulseResponse>> {
        Ok(Response::new(pulse::answers(self.clone(), request)))
    }

    async fn introduce(
        &self,
        request: Request<wire::IntroduceRequest>,
    ) -> RpcResult<wire::IntroduceResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = self.sender(message.envelope.as_ref())?;
        let vote = optional_vote(message.vote)?.as_ref().map(types::to_vote);
        let last = message.last_log.map(types::plain_log_id_from_wire);
        let peers = &self.core.peers;
        let contradiction = forgotten_candidacy(self.engine.vote(), from, vote)
            .or_else(|| peers.promises.contradiction(peers.this(), from, vote, last));
        if let Some(why) = &contradiction {
            tracing::error!(
                peer = %from,
                why,
                "a node starts on a directory that was put back to an earlier state"
            );
        }
        let answer = wire::IntroduceResponse {
            contradiction: contradiction.unwrap_or_default(),
        };
        Ok(removal::with_notice(&self.core, from, answer))
    }

    async fn meet(&self, request: Request<wire::MeetRequest>) -> RpcResult<wire::MeetResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        discovery::answer(&self.core, request.into_inner())
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> RpcResult<wire::ReadIndexResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        self.answer_read_index(request.get_ref().envelope.as_ref(), None)
            .await
            .map(Response::new)
    }

    async fn ask(
        &self,
        request: Request<Streaming<wire::AskRequest>>,
    ) -> RpcResult<ResponseStream<wire::AskResponse>> {
        Ok(Response::new(ask::answers(self.clone(), request)))
    }

    async fn forward(&self, request: Request<wire::ForwardRequest>) -> RpcResult<TxnResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = self.check(message.envelope.as_ref())?;
        self.core.peers.links.received(from, &message);
        let response = (self.forwarder)(message).await?;
        self.core.peers.links.sent(from, &response);
        Ok(Response::new(response))
    }

    async fn install_snapshot(
        &self,
        request: Request<wire::InstallSnapshotRequest>,
    ) -> RpcResult<Self::InstallSnapshotStream> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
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

    async fn seed(&self, request: Request<wire::SeedRequest>) -> RpcResult<Self::SeedStream> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        self.check(message.envelope.as_ref())?;
        let pace = Arc::clone(&self.seed_pace);
        let chunks =
            seeding::source::stream(self.engine.clone(), &self.core, pace, message).await?;
        if self.core.seat.is_some() {
            let chunks = streams::until_stopped(self.core.clone(), chunks);
            return Ok(Response::new(chunks));
        }
        Ok(Response::new(chunks))
    }

    async fn fetch_page(
        &self,
        request: Request<wire::FetchPageRequest>,
    ) -> RpcResult<wire::FetchPageResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
        let from = self.check(message.envelope.as_ref())?;
        removal::check_member(&self.core, from)?;
        let copies = repair::copies_of_page(self.engine.clone(), PageNumber(message.page)).await?;
        Ok(Response::new(wire::FetchPageResponse { copies }))
    }

    async fn fetch_frame(
        &self,
        request: Request<wire::FetchFrameRequest>,
    ) -> RpcResult<wire::FetchFrameResponse> {
        self.check_caller(&request, request.get_ref().envelope.as_ref())?;
        let message = request.into_inner();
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
