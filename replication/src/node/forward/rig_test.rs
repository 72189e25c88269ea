//! A real forwarder and a real service, with the test in the place of the leader's merger.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_disk::RealDisk;
use calamus_disk::ids::{RaftId, Term};
use calamus_harness::proxy::FaultProxy;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::raft::v1::{
    ForwardRequest, ForwardStreamRequest, ForwardStreamResponse, ForwardedWrite,
};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{TxnRequest, TxnResponse};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::Server;
use tonic::{Status, Streaming};

use super::Forwarding;
use crate::consensus::{LeaderInfo, Leadership};
use crate::error::TxnError;
use crate::node::Node;
use crate::node::service::{Forwarder, RaftService};
use crate::options::{NodeConfig, Reach};
use crate::test_requests::{put, txn, within};
use crate::tests::support::{self, CLUSTER};
use crate::types;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const ENDS_AFTER: Duration = Duration::from_millis(200);
const FOLLOWER: RaftId = RaftId(1);
const LEADER: RaftId = RaftId(2);

/// What the leader's port does with the next call of `ForwardStream`.
#[derive(Clone)]
pub(super) enum Streams {
    Served,
    Refused(Status),
    /// It neither accepts nor refuses the call.
    Ignored,
    /// It accepts the call, and then does nothing.
    Silent,
    /// It accepts the call, and ends it without an error or an answer after [`ENDS_AFTER`].
    Ended,
}

#[derive(Clone)]
struct Port {
    server: RaftServer<RaftService>,
    /// With the number of such calls so far.
    streams: Arc<Mutex<(Streams, usize)>>,
}

impl Service<http::Request<Body>> for Port {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !request.uri().path().ends_with("/ForwardStream") {
            return self.server.call(request);
        }
        let mut streams = self.streams.lock();
        streams.1 += 1;
        match streams.0.clone() {
            Streams::Served => self.server.call(request),
            Streams::Refused(status) => Box::pin(async { Ok(status.into_http()) }),
            Streams::Ignored => Box::pin(std::future::pending()),
            Streams::Ended => {
                let no_answer = |()| async { None::<Result<ForwardStreamResponse, Status>> };
                let nothing = tokio::time::sleep(ENDS_AFTER)
                    .into_stream()
                    .filter_map(no_answer);
                let mut codec = tonic_prost::ProstCodec::<_, ForwardStreamRequest>::default();
                let encoder = tonic::codec::Codec::encoder(&mut codec);
                let body = tonic::codec::EncodeBody::new_server(
                    encoder,
                    nothing,
                    None,
                    Default::default(),
                    None,
                );
                Box::pin(async { Ok(http::Response::new(Body::new(body))) })
            }
            Streams::Silent => {
                let nothing = futures::stream::pending::<Result<ForwardStreamResponse, Status>>();
                let mut codec = tonic_prost::ProstCodec::<_, ForwardStreamRequest>::default();
                let encoder = tonic::codec::Codec::encoder(&mut codec);
                let body = tonic::codec::EncodeBody::new_client(encoder, nothing, None, None);
                Box::pin(async { Ok(http::Response::new(Body::new(body))) })
            }
        }
    }
}

/// A write that has reached the leader.
pub(super) struct Arrival {
    pub request: ForwardRequest,
    pub reply: oneshot::Sender<Result<TxnResponse, Status>>,
}

impl Arrival {
    pub fn key(&self) -> String {
        let txn = self.request.txn.as_ref().unwrap();
        let Some(Kind::Put(put)) = &txn.operations[0].kind else {
            panic!("the tests send only puts");
        };
        String::from_utf8(put.key.to_vec()).unwrap()
    }

    pub fn commit(self, txn_id: u64) {
        self.reply.send(Ok(committed(txn_id))).unwrap();
    }
}

pub(super) fn committed(txn_id: u64) -> TxnResponse {
    TxnResponse {
        txn_id,
        ..TxnResponse::default()
    }
}

pub(super) fn put_of(key: &str, value_bytes: usize) -> TxnRequest {
    txn(vec![put("t", key, &"v".repeat(value_bytes))])
}

pub(super) type Caller = JoinHandle<Result<TxnResponse, TxnError>>;

pub(super) struct Rig {
    pub node: Node,
    pub proxy: FaultProxy,
    pub forwarding: Arc<Forwarding>,
    pub leader: LeaderInfo,
    leadership: watch::Sender<Leadership>,
    streams: Arc<Mutex<(Streams, usize)>>,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
    _root: tempfile::TempDir,
}

impl Rig {
    pub async fn start(streams: Streams) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let root = tempfile::tempdir().unwrap();
        let identity = support::identity(LEADER.0, "n2", &address);
        let directory = root.path().join("n2");
        let engine = support::create(Arc::new(RealDisk::new()), &directory, &identity);
        let node = Node::start(engine, NodeConfig::default()).await.unwrap();

        let (arrived, arrivals) = mpsc::unbounded_channel();
        let forwarder: Forwarder = Arc::new(move |request| {
            let (reply, replied) = oneshot::channel();
            let _ = arrived.send(Arrival { request, reply });
            let stopping = || Err(Status::unavailable("this node is stopping"));
            async move { replied.await.unwrap_or_else(|_| stopping()) }.boxed()
        });
        let streams = Arc::new(Mutex::new((streams, 0)));
        let port = Port {
            server: node.member().unwrap().raft_server(forwarder),
            streams: Arc::clone(&streams),
        };
        let incoming = TcpListenerStream::new(listener)
            .map(|socket| socket.and_then(|socket| socket.set_nodelay(true).map(|()| socket)));
        tokio::spawn(Server::builder().serve_with_incoming(port, incoming));

        let proxy = FaultProxy::start(address).await.unwrap();
        let leader = LeaderInfo {
            raft_id: LEADER,
            name: "n2".to_owned(),
            address: proxy.address().to_string(),
            term: Term(7),
        };
        let forwarding = Forwarding::new(CLUSTER, FOLLOWER, TIMEOUT, TIMEOUT, Reach::default());
        Self {
            node,
            proxy,
            forwarding: Arc::new(forwarding),
            leadership: watch::Sender::new(following(&leader)),
            leader,
            streams,
            arrivals,
            _root: root,
        }
    }

    /// A rig whose stream is open.
    pub async fn streaming() -> Self {
        let mut rig = Self::start(Streams::Served).await;
        rig.open_stream().await;
        rig
    }

    /// Makes a single call, and gives the stream that it opens the time to be accepted.
    pub async fn open_stream(&mut self) {
        assert_eq!(self.way_of_write().await, "call");
        settle().await;
    }

    pub fn set_streams(&self, streams: Streams) {
        self.streams.lock().0 = streams;
    }

    /// How often the follower has called `ForwardStream`.
    pub fn stream_calls(&self) -> usize {
        self.streams.lock().1
    }

    /// Lets the same node lead the next term.
    pub fn elect_again(&mut self) {
        self.leader.term = Term(self.leader.term.0 + 1);
        self.leadership.send_replace(following(&self.leader));
    }

    pub fn send(&self, txn: TxnRequest) -> Caller {
        self.send_as(txn, false)
    }

    pub fn send_as(&self, txn: TxnRequest, system: bool) -> Caller {
        let forwarding = Arc::clone(&self.forwarding);
        let leader = self.leader.clone();
        let leadership = self.leadership.subscribe();
        tokio::spawn(async move {
            let txn = Box::new(txn);
            forwarding.send(&leader, &leadership, txn, system).await
        })
    }

    pub async fn arrival(&mut self) -> Arrival {
        within(self.arrivals.recv()).await.unwrap()
    }

    pub async fn expect_no_arrival(&mut self) {
        settle().await;
        assert!(self.arrivals.is_empty());
    }

    /// Commits a small write, checks that it has arrived once, and says which way it has gone.
    pub async fn way_of_write(&mut self) -> &'static str {
        let before = self.forwarding.stats();
        let caller = self.send(put_of("probe", 1));
        let arrival = self.arrival().await;
        assert_eq!(arrival.key(), "probe");
        assert_eq!(arrival.request.term, self.leader.term.0);
        arrival.commit(1);
        assert_eq!(caller.await.unwrap(), Ok(committed(1)));
        assert!(self.arrivals.is_empty());
        let after = self.forwarding.stats();
        let calls = after.single_calls - before.single_calls;
        match (calls, after.on_streams - before.on_streams) {
            (1, 0) => "call",
            (0, 1) => "stream",
            both => panic!("it has gone {both:?} ways"),
        }
    }

    /// A stream on which the test is the follower.
    pub async fn raw_stream(&self) -> RawStream {
        let address = format!("http://{}", self.leader.address);
        let mut client = RaftClient::connect(address).await.unwrap();
        let (requests, sent) = mpsc::unbounded_channel();
        let call = client.forward_stream(UnboundedReceiverStream::new(sent));
        RawStream {
            requests,
            responses: call.await.unwrap().into_inner(),
        }
    }
}

fn following(leader: &LeaderInfo) -> Leadership {
    Leadership::Following {
        term: leader.term,
        leader: Some(leader.clone()),
    }
}

/// Simulated time passes only when all tasks wait, so nothing is under way after this.
pub(super) async fn settle() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

pub(super) struct RawStream {
    pub requests: mpsc::UnboundedSender<ForwardStreamRequest>,
    pub responses: Streaming<ForwardStreamResponse>,
}

/// A message with a put for each number.
pub(super) fn message_of(
    numbers: impl IntoIterator<Item = u64>,
    value_bytes: usize,
) -> ForwardStreamRequest {
    let mut message = ForwardStreamRequest::default();
    message.envelope = Some(types::envelope(CLUSTER, FOLLOWER, LEADER));
    for number in numbers {
        let mut write = ForwardedWrite::default();
        write.number = number;
        write.txn = Some(put_of(&number.to_string(), value_bytes));
        message.writes.push(write);
    }
    message
}
