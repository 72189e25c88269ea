//! The two requests that a linearizable read waits for: the leader's probe, and a follower's
//! request for a read index.
//!
//! They travel on `Ask` streams that stay open, because starting a gRPC call takes longer than its
//! round trip.
//!
//! # An answer belongs to its question
//!
//! A read is linearizable only if its answer was given after the read began. So a stream carries
//! one question at a time. Its caller takes it out of the pool, and puts it back only once it has
//! the answer. A caller that fails, times out or is cancelled drops the stream, and a late answer
//! with it.
//!
//! Both questions may be asked twice, so one that fails on an old stream is repeated on a new one.

use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::ask_request::Question;
use calamus_proto::raft::v1::ask_response::Answer;
use calamus_proto::raft::v1::raft_client::RaftClient;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

/// How long a peer without `Ask` gets single calls. By then it may have been upgraded.
const SINGLE_CALLS: Duration = Duration::from_secs(60);

/// The questions to one peer. It keeps as many streams as were ever in use at once.
pub(crate) struct Questions {
    client: RaftClient<Channel>,
    idle: Mutex<Vec<AskStream>>,
    single_calls_until: Mutex<Option<Instant>>,
}

struct AskStream {
    questions: mpsc::Sender<wire::AskRequest>,
    answers: Streaming<wire::AskResponse>,
}

impl Questions {
    pub(crate) fn new(client: RaftClient<Channel>) -> Self {
        Self {
            client,
            idle: Mutex::default(),
            single_calls_until: Mutex::default(),
        }
    }

    /// Asks whether the peer accepts the leader of `vote`.
    pub(crate) async fn probe(
        &self,
        envelope: Option<wire::Envelope>,
        vote: wire::Vote,
    ) -> Result<wire::AppendResponse, Status> {
        let request = wire::AskRequest {
            envelope,
            vote: Some(vote),
            question: Question::Probe.into(),
        };
        match self.ask(request).await? {
            Answer::Probe(response) => Ok(response),
            Answer::ReadIndex(_) => Err(no_answer()),
        }
    }

    /// `vote` is this node's, and must have been looked up after the read began.
    pub(crate) async fn read_index(
        &self,
        envelope: Option<wire::Envelope>,
        vote: Option<wire::Vote>,
    ) -> Result<wire::ReadIndexResponse, Status> {
        let request = wire::AskRequest {
            envelope,
            vote,
            question: Question::ReadIndex.into(),
        };
        match self.ask(request).await? {
            Answer::ReadIndex(response) => Ok(response),
            Answer::Probe(_) => Err(no_answer()),
        }
    }

    async fn ask(&self, request: wire::AskRequest) -> Result<Answer, Status> {
        let idle = self.idle.lock().pop();
        if let Some(stream) = idle
            && stream.questions.try_send(request.clone()).is_ok()
            && let Ok(answer) = self.receive(stream).await
        {
            return Ok(answer);
        }
        self.ask_in_new_call(request).await
    }

    #[calamus_proto::compiled_once]
    async fn ask_in_new_call(&self, request: wire::AskRequest) -> Result<Answer, Status> {
        let mut client = self.client.clone();
        let single_calls_until = *self.single_calls_until.lock();
        if single_calls_until.is_none_or(|until| until <= Instant::now()) {
            let (questions, outgoing) = mpsc::channel(1);
            questions
                .try_send(request.clone())
                .expect("the channel is empty");
            match client.ask(ReceiverStream::new(outgoing)).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    *self.single_calls_until.lock() = Some(Instant::now() + SINGLE_CALLS);
                }
                answers => {
                    let answers = answers?.into_inner();
                    return self.receive(AskStream { questions, answers }).await;
                }
            }
        }
        let question = request.question();
        let wire::AskRequest { envelope, vote, .. } = request;
        if question == Question::Probe {
            let heartbeat = wire::AppendRequest {
                envelope,
                vote,
                ..Default::default()
            };
            let response = client.heartbeat(heartbeat).await?;
            return Ok(Answer::Probe(response.into_inner()));
        }
        let response = client
            .read_index(wire::ReadIndexRequest { envelope })
            .await?;
        Ok(Answer::ReadIndex(response.into_inner()))
    }

    /// Waits for the answer, and then puts the stream back.
    async fn receive(&self, mut stream: AskStream) -> Result<Answer, Status> {
        let response = stream.answers.message().await?;
        let answer = response
            .and_then(|response| response.answer)
            .ok_or_else(no_answer)?;
        self.idle.lock().push(stream);
        Ok(answer)
    }
}

fn no_answer() -> Status {
    Status::unavailable("the peer has not answered the question; it may be stopping")
}
