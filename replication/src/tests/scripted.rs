//! A scripted peer. It grants every vote and responds when the test allows it. Instead of a log, it
//! keeps an entry count.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use calamus_proto::raft::v1::raft_server::{Raft, RaftServer};
use calamus_proto::v1::TxnResponse;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::election::uncertain_end::is_question;
use crate::types;

const PLENTY: usize = 1 << 40;

/// A received append request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Arrived {
    /// The request's last position.
    pub(super) last: Option<LogId>,
    pub(super) frames: usize,
}

/// What a peer sends for a repair or a seeding. It refuses the calls for which it has `None`.
#[derive(Default)]
pub(crate) struct Supplies {
    /// The data file from which it takes a page.
    pub(crate) data_file: Option<bytes::Bytes>,
    /// The answer to every request for a frame.
    pub(crate) frame: Option<wire::RawFrame>,
    /// The next seed stream. Those after it are empty.
    pub(crate) seed: Option<Vec<wire::SeedChunk>>,
    /// Whether requests for pages get no answer.
    pub(crate) hangs: bool,
}

/// How a peer answers a node that starts.
#[derive(Default)]
pub(super) struct Introductions {
    /// So many calls fail first.
    pub(super) failures: usize,
    pub(super) delay: Duration,
    pub(super) contradiction: String,
}

#[derive(Clone)]
pub(crate) struct ScriptedPeer {
    pub(crate) address: String,
    pub(crate) supplies: Arc<Mutex<Supplies>>,
    pub(super) introductions: Arc<Mutex<Introductions>>,
    arrived: Arc<Mutex<Vec<Arrived>>>,
    /// The number of appends that may be answered, counted from the first.
    answered: watch::Sender<usize>,
    /// The log end that it reports with its vote.
    voted_end: Arc<Mutex<Option<LogId>>>,
    /// The number of entries. Contiguous appends increase it.
    entries: Arc<Mutex<u64>>,
    /// Each heartbeat response consumes one permit.
    heartbeats: Arc<Semaphore>,
    heartbeat_delay: Arc<Mutex<Duration>>,
    refuses_heartbeats: Arc<Mutex<bool>>,
    has_seen_transfer: Arc<Mutex<bool>>,
    /// The next answers to a node with an uncertain end, in reverse.
    survey_answers: Arc<Mutex<Vec<Option<wire::VoteResponse>>>>,
}

impl ScriptedPeer {
    /// Starts a peer that responds to everything. It lives as long as the calling runtime.
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let peer = Self {
            address: listener.local_addr().expect("bound").to_string(),
            supplies: Arc::default(),
            introductions: Arc::default(),
            arrived: Arc::default(),
            answered: watch::Sender::new(PLENTY),
            voted_end: Arc::default(),
            entries: Arc::new(Mutex::new(u64::MAX)),
            heartbeats: Arc::new(Semaphore::new(PLENTY)),
            heartbeat_delay: Arc::default(),
            refuses_heartbeats: Arc::default(),
            has_seen_transfer: Arc::default(),
            survey_answers: Arc::default(),
        };
        let server = tonic::transport::Server::builder().add_service(RaftServer::new(peer.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        peer
    }

    /// Holds back all further responses except votes.
    pub(super) fn hold(&self) {
        let arrived = self.arrived.lock();
        self.answered.send_replace(arrived.len());
        self.heartbeats.forget_permits(PLENTY);
    }

    /// Releases the responses up to and including this append, which must have arrived.
    pub(super) fn let_appends_to(&self, append: Arrived) {
        let place = self
            .arrived
            .lock()
            .iter()
            .position(|arrived| *arrived == append);
        self.answered
            .send_replace(place.expect("it has arrived") + 1);
    }

    /// Lets all appends be answered again.
    pub(super) fn let_appends(&self) {
        self.answered.send_replace(PLENTY);
    }

    /// Lets all heartbeats be answered again.
    pub(super) fn let_heartbeats(&self) {
        self.heartbeats.add_permits(PLENTY);
    }

    /// Begins or stops to fail each heartbeat, like a node that is down.
    pub(super) fn refuse_heartbeats(&self, on: bool) {
        *self.refuses_heartbeats.lock() = on;
    }

    /// Answers each further heartbeat only after `delay`.
    pub(super) fn delay_heartbeats(&self, delay: Duration) {
        *self.heartbeat_delay.lock() = delay;
    }

    /// Sets the log end reported with votes, and the real entry count. Initially the peer has every
    /// entry.
    pub(super) fn set_log(&self, voted_end: Option<LogId>, entries: u64) {
        *self.voted_end.lock() = voted_end;
        *self.entries.lock() = entries;
    }

    /// Sets the answers to a node with an uncertain end. The last one repeats, and `None` is an
    /// outage.
    pub(super) fn answer_surveys(&self, mut answers: Vec<Option<wire::VoteResponse>>) {
        answers.reverse();
        *self.survey_answers.lock() = answers;
    }

    fn next_survey_answer(&self) -> Option<wire::VoteResponse> {
        let mut answers = self.survey_answers.lock();
        if answers.len() > 1 {
            return answers.pop()?;
        }
        *answers.last()?
    }

    /// Whether the leader has announced a transfer of leadership, which this peer ignores.
    pub(super) fn has_seen_transfer(&self) -> bool {
        *self.has_seen_transfer.lock()
    }

    pub(super) fn entries(&self) -> u64 {
        *self.entries.lock()
    }

    /// The appends that have arrived, in order.
    pub(super) fn appends(&self) -> Vec<Arrived> {
        self.arrived.lock().clone()
    }

    pub(super) fn arrived(&self, wanted: Arrived) -> bool {
        self.arrived.lock().contains(&wanted)
    }
}

/// The response for the current entry count.
fn answer(request: &wire::AppendRequest, entries: &Mutex<u64>) -> wire::AppendResponse {
    let mut entries = entries.lock();
    let count = |log_id: LogId| log_id.index.0 + 1;
    let last = last_of(request);
    let result = match request.previous {
        Some(previous) if *entries < count(types::plain_log_id_from_wire(previous)) => {
            append_response::Result::Conflict(previous)
        }
        _ => {
            *entries = (*entries).max(last.map_or(0, count));
            append_response::Result::Matching(wire::Matching {
                log_id: last.map(types::plain_log_id_to_wire),
            })
        }
    };
    wire::AppendResponse {
        result: Some(result),
        free_disk_bytes: 0,
        space_level: 0,
    }
}

fn last_of(request: &wire::AppendRequest) -> Option<LogId> {
    let frame = request
        .frames
        .last()
        .cloned()
        .map(|raw| types::frame_from_wire(raw).expect("a frame"));
    frame
        .map(|frame| frame.log_id())
        .or_else(|| request.previous.map(types::plain_log_id_from_wire))
}

type ScriptedStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[calamus_proto::service]
impl Raft for ScriptedPeer {
    type AppendStream = ScriptedStream<wire::AppendResponse>;
    type InstallSnapshotStream = ScriptedStream<wire::InstallSnapshotResponse>;
    type SeedStream = ScriptedStream<wire::SeedChunk>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (sender, answers) = mpsc::channel(1000);
        let arrived = Arc::clone(&self.arrived);
        let entries = Arc::clone(&self.entries);
        let mut inbound = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(request)) = inbound.message().await {
                let last = last_of(&request);
                let number = {
                    let mut arrived = arrived.lock();
                    arrived.push(Arrived {
                        last,
                        frames: request.frames.len(),
                    });
                    arrived.len()
                };
                if sender
                    .send((number, answer(&request, &entries)))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        });
        let answered = self.answered.subscribe();
        let answers = ReceiverStream::new(answers).then(move |(number, answer)| {
            let mut answered = answered.clone();
            async move {
                answered
                    .wait_for(|answered| *answered >= number)
                    .await
                    .expect("it lives as long as the runtime");
                Ok(answer)
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendResponse>, Status> {
        if *self.refuses_heartbeats.lock() {
            return Err(Status::unavailable("a scripted outage"));
        }
        let delay = *self.heartbeat_delay.lock();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.heartbeats
            .acquire()
            .await
            .expect("never closed")
            .forget();
        Ok(Response::new(answer(request.get_ref(), &self.entries)))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        let last_log = self.voted_end.lock().map(types::plain_log_id_to_wire);
        Ok(Response::new(wire::VoteResponse {
            vote: request.get_ref().vote,
            granted: true,
            last_log,
        }))
    }

    async fn pre_vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        if is_question(request.get_ref()) {
            let answer = self.next_survey_answer().map(Response::new);
            return answer.ok_or_else(|| Status::unavailable("a scripted outage"));
        }
        self.vote(request).await
    }

    async fn transfer_leader(
        &self,
        _: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        *self.has_seen_transfer.lock() = true;
        Err(Status::unavailable("a scripted peer never leads"))
    }

    async fn leader_lost(
        &self,
        _: Request<wire::LeaderLostRequest>,
    ) -> Result<Response<wire::LeaderLostResponse>, Status> {
        Ok(Response::new(wire::LeaderLostResponse { lost: false }))
    }

    async fn meet(
        &self,
        _: Request<wire::MeetRequest>,
    ) -> Result<Response<wire::MeetResponse>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn introduce(
        &self,
        _: Request<wire::IntroduceRequest>,
    ) -> Result<Response<wire::IntroduceResponse>, Status> {
        let (delay, contradiction) = {
            let mut script = self.introductions.lock();
            if script.failures > 0 {
                script.failures -= 1;
                return Err(Status::unavailable("a scripted outage"));
            }
            (script.delay, script.contradiction.clone())
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(Response::new(wire::IntroduceResponse { contradiction }))
    }

    async fn read_index(
        &self,
        _: Request<wire::ReadIndexRequest>,
    ) -> Result<Response<wire::ReadIndexResponse>, Status> {
        Err(Status::failed_precondition("a scripted peer never leads"))
    }

    async fn forward(
        &self,
        _: Request<wire::ForwardRequest>,
    ) -> Result<Response<TxnResponse>, Status> {
        Err(Status::failed_precondition("a scripted peer never leads"))
    }

    async fn install_snapshot(
        &self,
        _: Request<wire::InstallSnapshotRequest>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Err(Status::unavailable("a scripted peer has no pages"))
    }

    async fn seed(
        &self,
        _: Request<wire::SeedRequest>,
    ) -> Result<Response<Self::SeedStream>, Status> {
        let chunks = self.supplies.lock().seed.as_mut().map(std::mem::take);
        let chunks = chunks.ok_or_else(|| Status::unavailable("a scripted peer has no pages"))?;
        Ok(Response::new(futures::stream::iter(chunks).map(Ok).boxed()))
    }

    async fn fetch_page(
        &self,
        request: Request<wire::FetchPageRequest>,
    ) -> Result<Response<wire::FetchPageResponse>, Status> {
        let hangs = self.supplies.lock().hangs;
        if hangs {
            std::future::pending::<()>().await;
        }
        let file = self.supplies.lock().data_file.clone();
        let file = file.ok_or_else(|| Status::unavailable("a scripted peer has no pages"))?;
        let offset = request.get_ref().page as usize * PAGE_BYTES;
        let copies = vec![file.slice(offset..offset + PAGE_BYTES)];
        Ok(Response::new(wire::FetchPageResponse { copies }))
    }

    async fn fetch_frame(
        &self,
        _: Request<wire::FetchFrameRequest>,
    ) -> Result<Response<wire::FetchFrameResponse>, Status> {
        let frame = self.supplies.lock().frame.clone();
        let frame = frame.ok_or_else(|| Status::unavailable("a scripted peer has no frames"))?;
        Ok(Response::new(wire::FetchFrameResponse {
            frame: Some(frame),
        }))
    }
}
