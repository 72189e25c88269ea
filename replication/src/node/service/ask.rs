//! Answers a peer's `Ask` stream; `raft/questions.rs` is the other end.
//!
//! # Probes that skip the core
//!
//! A probe asks whether this node has granted a vote above the leader's. The engine has each vote
//! before it is granted, and a candidate's own before that counts. So if the engine's vote is the
//! leader's, the answer is no.
//!
//! One probe in each heartbeat interval still goes through the core, so that a node whose core
//! hangs stops counting as a part of a quorum. No read's correctness depends on that clock.

use std::sync::Arc;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::ask_request::Question;
use calamus_proto::raft::v1::ask_response::Answer;
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use super::MemberService;
use crate::cluster::membership::removal;
use crate::consensus::ReadIndexError;
use crate::raft::rounds::Witness;
use crate::transport::CertifiedName;
use crate::types::{self, optional_vote};

struct Answering {
    service: Arc<MemberService>,
    name: Option<CertifiedName>,
    questions: Streaming<wire::AskRequest>,
    core_answered: Option<Instant>,
}

/// One answer for each question. The stream ends with the first error, or when the node stops.
pub(super) fn answers(
    service: Arc<MemberService>,
    request: Request<Streaming<wire::AskRequest>>,
) -> BoxStream<'static, Result<wire::AskResponse, Status>> {
    let name = request.extensions().get().cloned();
    let stop = service.core.stop.clone();
    let answering = Box::new(Answering {
        service,
        name,
        questions: request.into_inner(),
        core_answered: None,
    });
    let answers = futures::stream::try_unfold(answering, async |mut answering| {
        let Some(request) = answering.questions.message().await? else {
            return Ok(None);
        };
        let answer = Some(answering.answer(request).await?);
        Ok(Some((wire::AskResponse { answer }, answering)))
    });
    answers.take_until(async move { stop.wait().await }).boxed()
}

impl Answering {
    async fn answer(&mut self, request: wire::AskRequest) -> Result<Answer, Status> {
        let question = request.question();
        let wire::AskRequest { envelope, vote, .. } = request;
        self.service
            .check_name(self.name.as_ref(), envelope.as_ref())?;
        match question {
            Question::Probe => self.probe(envelope, vote).await.map(Answer::Probe),
            Question::ReadIndex => {
                let response = self
                    .service
                    .answer_read_index(envelope.as_ref(), vote)
                    .await?;
                Ok(Answer::ReadIndex(response))
            }
            Question::Unspecified => Err(Status::invalid_argument(
                "this node does not know the question",
            )),
        }
    }

    async fn probe(
        &mut self,
        envelope: Option<wire::Envelope>,
        vote: Option<wire::Vote>,
    ) -> Result<wire::AppendResponse, Status> {
        let service = &self.service;
        let from = service.check(envelope.as_ref())?;
        let leader = service.leader_vote(from, vote)?;
        let core_runs = self
            .core_answered
            .is_some_and(|at| at.elapsed() < service.core.config.heartbeat_interval);
        if core_runs && service.engine.vote() == Some(types::to_vote(&leader)) {
            return Ok(service.stream_response(Ok(None)));
        }
        // A heartbeat without log information compares only the vote. Boxed, so that every probe's
        // future is not as large.
        let heartbeat = wire::AppendRequest {
            envelope,
            vote,
            ..Default::default()
        };
        let response = Box::pin(service.answer_heartbeat(heartbeat)).await?;
        self.core_answered = Some(Instant::now());
        Ok(response)
    }
}

impl MemberService {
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
}
