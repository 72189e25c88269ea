//! A follower's answers to appends and heartbeats.

use std::sync::Arc;
use std::task::Poll;

use calamus_disk::ids::{LogId, Term};
use calamus_engine::journal::{Frame, FrameKind};
use calamus_engine::replica::{Record, Space, SpaceLevel};
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::{CertifiedName, ChainCheck, MemberService, ResponseStream, RpcResult, fatal};
use crate::consensus::{CATALOG_RECORD_BYTES, CATALOG_TREE};
use crate::election::leader_contact::Connected;
use crate::raft::budget::Budget;
use crate::raft::lost_writes;
use crate::raft::space::number_of;
use crate::transport::streams;
use crate::types::{self, Entry, TypeConfig};

/// How often a follower asks whether its engine still frees space on the disk.
const SPACE_POLL: std::time::Duration = std::time::Duration::from_millis(5);

/// The requests of one append stream, checked for the core. The first refusal ends them.
struct Requests {
    service: Arc<MemberService>,
    sender: Option<CertifiedName>,
    messages: BoxStream<'static, Result<wire::AppendRequest, Status>>,
    chain: ChainCheck,
    budget: Arc<Budget>,
    refusal: Arc<Mutex<Option<Status>>>,
    _connected: Connected,
}

impl Requests {
    fn new(service: Arc<MemberService>, call: Request<Streaming<wire::AppendRequest>>) -> Self {
        let limit_bytes = service.core.config.unacknowledged_bytes;
        let sender = call.extensions().get().cloned();
        let connection = call.extensions().get().cloned();
        service.election.progress.intake.note_stream(connection);
        // Reading ahead costs each append a change of task, and only a shared connection needs it.
        let messages = if service.core.policy().shares_connections {
            streams::read_ahead(call.into_inner(), limit_bytes)
        } else {
            call.into_inner().boxed()
        };
        Self {
            sender,
            messages,
            chain: ChainCheck::new(service.engine.clone()),
            budget: Arc::new(Budget::new(limit_bytes)),
            refusal: Arc::default(),
            _connected: service.election.leader_contact.connected(),
            service,
        }
    }

    fn into_stream(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
        // Without the box, `unfold` would copy the state for each request.
        stream::unfold(Box::new(self), |mut requests| async move {
            match requests.next().await {
                Ok(request) => Some((request?, requests)),
                Err(refusal) => {
                    *requests.refusal.lock() = Some(refusal);
                    None
                }
            }
        })
    }

    async fn next(&mut self) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Status> {
        if self.refusal.lock().is_some() {
            return Ok(None);
        }
        let Some(message) = self.messages.next().await.transpose()? else {
            return Ok(None);
        };
        let service = &self.service;
        service.check_name(self.sender.as_ref(), message.envelope.as_ref())?;
        let bytes = message
            .frames
            .iter()
            .map(|frame| frame.header.len() + frame.payload.len())
            .sum();
        let mut request = service.append_request(message, &mut self.chain)?;

        while !request.entries.is_empty() && service.engine.is_freeing_space() {
            tokio::time::sleep(SPACE_POLL).await;
        }
        if let Some(refusal) = service.fit(&mut request, self.budget.in_flight()) {
            service.election.progress.intake.note_refusal();
            if request.entries.is_empty() {
                return Err(refusal);
            }
            // The entries that fit are the last of this stream.
            *self.refusal.lock() = Some(refusal);
        }
        self.budget.take(bytes).await;
        Ok(Some(request))
    }
}

/// Whether the frame holds a small record that changes the catalog.
fn changes_catalog(frame: &Frame) -> bool {
    let bytes = frame.payload().bytes();
    if bytes.len() > CATALOG_RECORD_BYTES {
        return false;
    }
    Record::decode(bytes).is_ok_and(|record| record.trees.iter().any(|tree| tree == CATALOG_TREE))
}

impl MemberService {
    /// Answers a leader's append stream.
    pub(super) fn append(
        self: &Arc<Self>,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> RpcResult<ResponseStream<wire::AppendResponse>> {
        self.check_is_open()?;
        let requests = Requests::new(self.clone(), request);
        let budget = Arc::clone(&requests.budget);
        let refusal = Arc::clone(&requests.refusal);
        let service = self.clone();
        // openraft drops the requests when their results are dropped.
        let results = self.core.raft.stream_append(requests.into_stream());
        let accepted = results.map(move |result| {
            let result = result.map_err(fatal)?;
            budget.answered();
            if result.is_err() {
                service.election.progress.intake.note_refusal();
            }
            Ok(service.stream_response(result))
        });
        // The refusal, if any, follows the answers to all valid requests.
        let refused = stream::poll_fn(move |_| Poll::Ready(refusal.lock().take().map(Err)));
        let answers = accepted.chain(refused);
        // The stream would keep a closed copy's engine. That of the catalog ends with the port, so
        // its answers are spared this check.
        if self.core.policy().closes_when_idle {
            let core = self.core.clone();
            let stopped = async move { core.stopped().await };
            return Ok(Response::new(answers.take_until(stopped).boxed()));
        }
        Ok(Response::new(answers.boxed()))
    }

    fn append_request(
        &self,
        message: wire::AppendRequest,
        chain: &mut ChainCheck,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.leader_vote(from, message.vote)?;
        self.election.hear_leader(&vote)?;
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
        if all == 0 || self.engine.has_space_for(all + in_flight as u64) {
            return None;
        }
        let mut bytes = in_flight as u64;
        let mut fits = 0;
        for entry in &request.entries {
            bytes += record_bytes(entry);
            if record_bytes(entry) > 0 && !self.has_space_up_to(entry, bytes) {
                break;
            }
            fits += 1;
        }
        if fits == request.entries.len() {
            return None;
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

    /// Whether this node takes `bytes` of frames that end with `last`.
    fn has_space_up_to(&self, last: &Entry, bytes: u64) -> bool {
        if self.engine.has_space_for(bytes) {
            return true;
        }
        last.frame.as_ref().is_some_and(changes_catalog) && self.engine.has_journal_space_for(bytes)
    }

    /// The bytes that this node reports as available; `raft/space.rs` has the rule.
    fn available_bytes(&self, space: &Space) -> u64 {
        if space.level != SpaceLevel::Full {
            return space.available_bytes();
        }
        let record_bytes = CATALOG_RECORD_BYTES as u64;
        if self.engine.has_journal_space_for(record_bytes) {
            return record_bytes;
        }
        0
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
            let applied = *self.core.applied.borrow();
            self.freshness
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

    fn append_response(&self, result: append_response::Result) -> wire::AppendResponse {
        let space = self.core.peers.spaces.own();
        let response = wire::AppendResponse {
            result: Some(result),
            free_disk_bytes: self.available_bytes(&space),
            space_level: number_of(space.level),
        };
        self.core.peers.links.answered_append(&response);
        response
    }

    /// Whether the journal holds this entry, and has yet to sync it.
    fn is_unsynced(&self, log_id: LogId) -> bool {
        let durable = self.engine.log_state().durable;
        // A truncation lowers `durable`, so the entry is looked up afterwards.
        durable.is_none_or(|durable| durable.index < log_id.index)
            && self.engine.log_id(log_id.index) == Some(log_id)
    }

    pub(super) fn stream_response(&self, result: AppendResult<TypeConfig>) -> wire::AppendResponse {
        if let Ok(Some(matching)) = &result {
            debug_assert!(
                !self.is_unsynced(types::to_log_id(matching))
                    || self
                        .core
                        .config
                        .fail_points()
                        .is_set("acknowledge_before_sync"),
                "entry {matching} is acknowledged only once it is durable"
            );
        }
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
}
