//! Answers the calls of an election. `election` has the rules that go beyond Raft's.

use calamus_proto::raft::v1 as wire;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::{Request, Response, Status};

use super::{MemberService, RpcResult, fatal};
use crate::cluster::membership::removal;
use crate::election::uncertain_end;
use crate::types::{self, NO_NODE, TypeConfig};

impl MemberService {
    pub(super) async fn vote(&self, message: wire::VoteRequest) -> RpcResult<wire::VoteResponse> {
        let is_transfer = message.leader_transfer;
        let mut request = self.vote_request(&message)?;
        let ceiling = &self.core.peers.ceiling;
        if !ceiling.permits(request.last_log_id.as_ref()) {
            let refusal = self.core.read_state(|state| {
                VoteResponse::new(state.vote_ref(), state.log_ids.last().copied(), false)
            });
            return refusal.await.map(vote_response).map_err(fatal);
        }
        if is_transfer {
            // The wire does not name the leader that hands over. It has the term before the
            // candidate's, so the leader that this node follows is either that one, or is deposed,
            // or has a vote that the candidate cannot beat.
            let followed = self.core.read_state(|state| *state.vote_ref()).await;
            request.leadership_transfer_from = Some(followed.map_err(fatal)?);
        }
        let term = request.vote.leader_id.term;
        let candidates_end = request.last_log_id.as_ref().map(types::to_log_id);
        let applied = *self.core.applied.borrow();
        let response = self.core.raft.vote(request).await.map_err(fatal)?;
        if response.vote_granted {
            assert!(
                self.engine.vote().is_some_and(|saved| saved.term.0 >= term),
                "a vote in term {term} is saved before it is granted"
            );
            assert!(
                candidates_end >= applied,
                "a log that ends at {candidates_end:?} gets no vote of a node that has applied {applied:?}"
            );
        }
        Ok(vote_response(response))
    }

    pub(super) async fn pre_vote(
        &self,
        message: wire::VoteRequest,
    ) -> RpcResult<wire::VoteResponse> {
        let request = self.vote_request(&message)?;
        let rival = request.vote.leader_id.voted_for;
        let rivals_log = request.last_log_id;
        self.election.before_pre_vote(&request.vote).await;
        let mut response = self.core.raft.pre_vote(request).await.map_err(fatal)?;
        if response.vote_granted {
            let has_same_log = rivals_log == response.last_log_id;
            response.vote_granted = self.core.peers.ceiling.permits(rivals_log.as_ref())
                && !self.election.refuses_pre_vote(rival, has_same_log);
        }
        let response = vote_response(response);
        if !uncertain_end::is_question(&message) {
            return Ok(response);
        }
        let stored = self.core.effective_membership().await.map_err(fatal)?;
        Ok(uncertain_end::with_voters(response, stored.membership()))
    }

    pub(super) async fn transfer_leader(
        &self,
        message: wire::TransferLeaderRequest,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        let from = self.check(message.envelope.as_ref())?;
        let vote = self.leader_vote(from, message.from_leader)?;
        if message.to_node == NO_NODE {
            // The leader steps aside. The failover confirms that, and then drops the lease.
            self.election.leader_contact.note_resignation();
            return Ok(Response::new(wire::TransferLeaderResponse {
                accepted: true,
                ..Default::default()
            }));
        }
        let last_log = message.last_log.map(types::log_id_from_wire);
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

    pub(super) async fn leader_lost(
        &self,
        request: Request<wire::LeaderLostRequest>,
    ) -> RpcResult<wire::LeaderLostResponse> {
        let (metadata, _, message) = request.into_parts();
        let from = self.check(message.envelope.as_ref())?;
        let vote = types::vote_from_wire(message.vote)?;
        let lost = if from.0 == vote.leader_id.voted_for {
            self.misses_frames().await
        } else {
            self.election.progress.note_question(&metadata);
            self.election.answer_lost(from, &vote).await
        };
        Ok(Response::new(wire::LeaderLostResponse { lost }))
    }

    /// Answers a leader whose entries wait for this node; see `election::progress`.
    async fn misses_frames(&self) -> bool {
        let is_seeding = || self.seeding.progress().is_some();
        if is_seeding() {
            self.seeding.note_waiting_writes();
            return false;
        }
        let progress = &self.election.progress;
        let is_starved = progress.intake.is_starved(&self.engine, progress.window());
        tokio::select! {
            is_starved = is_starved => is_starved && !is_seeding(),
            () = self.core.stopped() => false,
        }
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
}

fn vote_response(response: VoteResponse<TypeConfig>) -> Response<wire::VoteResponse> {
    Response::new(wire::VoteResponse {
        vote: Some(types::vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log: response.last_log_id.as_ref().map(types::log_id_to_wire),
    })
}
