//! The requests that this node does not send, and the answers of a peer that it does not accept.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_disk::RealDisk;
use calamus_disk::ids::{LogId, RaftId};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use calamus_proto::raft::v1::ask_response::Answer;
use futures::StreamExt;
use openraft::errors::{RPCError, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest};
use prost::Message;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Code;
use tonic::body::Body;
use tonic::codec::{Codec, EncodeBody};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::Server;

use super::client::{Network, Peer, RpcError};
use super::peers::Peers;
use super::state_machine::Ticket;
use crate::options::NodeConfig;
use crate::tests::support::{self, CLUSTER};
use crate::types::{self, NodeInfo, RaftVote, SnapshotMeta, TypeConfig};

const THIS: RaftId = RaftId(1);
const PEER: RaftId = RaftId(2);
const LIMIT: Duration = Duration::from_secs(10);

/// A peer that answers every call with one message, and then ends the call in order.
#[derive(Clone)]
struct FixedAnswer<M>(M);

impl<M: Message + Clone + 'static> Service<http::Request<Body>> for FixedAnswer<M> {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        let encoder = tonic_prost::ProstCodec::<M, ()>::default().encoder();
        let messages = futures::stream::iter([Ok(self.0.clone())]);
        let body = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
        let response = http::Response::new(Body::new(body));
        Box::pin(async { Ok(response) })
    }
}

struct Rig {
    peer: Peer,
    peers: Arc<Peers>,
    _root: tempfile::TempDir,
}

impl Rig {
    async fn answering(message: impl Message + Clone + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = NodeInfo {
            address: listener.local_addr().unwrap().to_string(),
            ..NodeInfo::default()
        };
        let incoming = TcpListenerStream::new(listener);
        tokio::spawn(Server::builder().serve_with_incoming(FixedAnswer(message), incoming));

        let root = tempfile::tempdir().unwrap();
        let identity = support::identity(THIS.0, "n1", "127.0.0.1:0");
        let engine = support::create(Arc::new(RealDisk::new()), root.path(), &identity);
        let config = NodeConfig::default();
        let peers = Arc::new(Peers::new(CLUSTER, THIS, LIMIT, config.reach.clone()));
        let mut network = Network::new(
            engine,
            Arc::clone(&peers),
            config,
            Default::default(),
            Default::default(),
        );
        Self {
            peer: network.new_client(PEER.0, &node).await,
            peers,
            _root: root,
        }
    }

    async fn heartbeat(&mut self) -> Result<(), RpcError> {
        let request = AppendEntriesRequest {
            vote: vote(),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let answer = self.peer.append_entries(request, option()).await?;
        answer.expect("the peer refuses nothing");
        Ok(())
    }

    async fn send_snapshot(
        &mut self,
        last: Option<LogId>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let meta = SnapshotMeta {
            last_log_id: last.map(types::to_raft_log_id),
            last_membership: Default::default(),
        };
        let snapshot = openraft::Snapshot {
            meta,
            snapshot: Ticket::Declared,
        };
        let cancel = std::future::pending();
        let sending = self.peer.full_snapshot(vote(), snapshot, cancel, option());
        sending.await
    }
}

fn vote() -> RaftVote {
    RaftVote::new_committed(1, THIS.0)
}

fn option() -> RPCOption {
    RPCOption::new(LIMIT)
}

fn acknowledgement() -> wire::AppendResponse {
    let matching = wire::Matching { log_id: None };
    wire::AppendResponse {
        result: Some(append_response::Result::Matching(matching)),
        ..Default::default()
    }
}

/// openraft backs off after such an error.
#[track_caller]
fn assert_unreachable<T: std::fmt::Debug>(result: Result<T, RpcError>, why: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, RPCError::Unreachable(_)), "{error}");
    assert!(error.to_string().contains(why), "{error}");
}

#[simulated]
async fn a_heartbeat_needs_an_address() {
    let mut rig = Rig::answering(acknowledgement()).await;
    rig.heartbeat().await.unwrap();
    rig.peer.target = RaftId(3);
    assert_unreachable(rig.heartbeat().await, "address");
}

#[simulated]
async fn an_answer_without_a_result_acknowledges_nothing() {
    let mut rig = Rig::answering(wire::AppendResponse::default()).await;
    assert_unreachable(rig.heartbeat().await, "an answer without a result");
}

#[simulated]
async fn a_response_without_a_request_ends_the_append_stream() {
    let mut rig = Rig::answering(acknowledgement()).await;
    let no_requests = futures::stream::pending();
    let mut responses = rig.peer.stream_append(no_requests, option()).await.unwrap();
    let first = responses.next().await.unwrap();
    assert_unreachable(first, "a response without a request");
    assert!(responses.next().await.is_none());
}

#[simulated]
async fn a_node_that_has_stepped_aside_asks_for_no_pre_vote_for_a_while() {
    let mut rig = Rig::answering(wire::VoteResponse {
        vote: Some(types::vote_to_wire(&vote())),
        granted: true,
        last_log: None,
    })
    .await;
    let request = || VoteRequest::new(RaftVote::new(2, THIS.0), None);
    drop(rig.peers.silence.step_aside(LIMIT));
    let early = rig.peer.pre_vote(request(), option()).await;
    assert_unreachable(early, "has just stepped aside");
    // A transfer of leadership skips the pre-vote, and must still work.
    let voted = rig.peer.vote(request(), option()).await;
    assert!(voted.unwrap().vote_granted);

    tokio::time::sleep(LIMIT).await;
    let later = rig.peer.pre_vote(request(), option()).await;
    assert!(later.unwrap().vote_granted);
}

#[simulated]
async fn a_seeding_fails_if_it_has_no_end_or_no_result() {
    let progress = wire::InstallSnapshotResponse {
        bytes_done: 1,
        ..Default::default()
    };
    let mut rig = Rig::answering(progress).await;
    let error = rig.send_snapshot(None).await.unwrap_err();
    assert!(error.to_string().contains("an empty snapshot"), "{error}");

    let last = Some(LogId::new(1, 5));
    let error = rig.send_snapshot(last).await.unwrap_err();
    assert!(matches!(error, StreamingError::Unreachable(_)), "{error}");
    assert!(error.to_string().contains("without a result"), "{error}");
}

#[simulated]
async fn the_answer_to_another_question_confirms_no_read() {
    let probe = Answer::Probe(acknowledgement());
    let read_index = Answer::ReadIndex(wire::ReadIndexResponse::default());
    for (answer, is_probe) in [(probe, true), (read_index, false)] {
        let answer = Some(answer);
        let rig = Rig::answering(wire::AskResponse { answer }).await;
        let questions = rig.peers.questions(PEER).unwrap();
        let probed = questions.probe(None, types::vote_to_wire(&vote())).await;
        let read = questions.read_index(None, None).await;
        assert_eq!((probed.is_ok(), read.is_ok()), (is_probe, !is_probe));
        let status = probed.err().or(read.err()).unwrap();
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("has not answered"), "{status}");
    }
}

fn granted() -> wire::VoteResponse {
    wire::VoteResponse {
        vote: Some(types::vote_to_wire(&vote())),
        granted: true,
        last_log: None,
    }
}

fn candidacy(last: LogId) -> VoteRequest<TypeConfig> {
    VoteRequest::new(RaftVote::new(9, THIS.0), Some(types::to_raft_log_id(last)))
}

#[simulated]
async fn a_node_asks_for_no_vote_without_clearance_or_below_its_ceiling() {
    let mut rig = Rig::answering(granted()).await;
    let ceiling = LogId::new(5, 10);
    rig.peers.ceiling.set(Some(ceiling));
    for (last, is_cleared, is_sent) in [
        (ceiling, false, false),
        (LogId::new(4, 11), true, false),
        (LogId::new(5, 9), true, false),
        (ceiling, true, true),
        (LogId::new(6, 9), true, true),
    ] {
        rig.peers.clearance.withhold();
        if is_cleared {
            rig.peers.clearance.grant();
        }
        let mut transfer = candidacy(last);
        transfer.leadership_transfer_from = Some(RaftVote::new_committed(8, PEER.0));
        let results = [
            rig.peer.pre_vote(candidacy(last), option()).await,
            rig.peer.vote(candidacy(last), option()).await,
            rig.peer.vote(transfer, option()).await,
        ];
        assert_eq!(results.map(|result| result.is_ok()), [is_sent; 3], "{last}");
    }
}

#[simulated]
async fn only_a_granted_vote_is_recorded_as_a_promise() {
    for is_granted in [false, true] {
        let mut rig = Rig::answering(wire::VoteResponse {
            granted: is_granted,
            ..granted()
        })
        .await;
        let peers = Arc::clone(&rig.peers);
        let has_promised = || {
            let broken = peers.promises.contradiction(THIS, PEER, None, None);
            broken.is_some()
        };
        let request = || candidacy(LogId::new(1, 1));
        rig.peer.pre_vote(request(), option()).await.unwrap();
        assert!(!has_promised());
        rig.peer.vote(request(), option()).await.unwrap();
        assert_eq!(has_promised(), is_granted);
    }
}
