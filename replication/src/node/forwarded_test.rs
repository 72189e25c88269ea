//! Forwarded calls that a node cannot serve, and answers that their sender does not understand.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::RealDisk;
use calamus_disk::ids::RaftId;
use calamus_engine::replica::Engine;
use calamus_kernel::simulated;
use calamus_proto::raft::v1::ForwardRequest;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::raft::v1::raft_server::RaftServer;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::session_result::Kind as SessionResultKind;
use calamus_proto::v1::{
    AddRequest, LayerResult, OperationResult, SessionResult, TxnRequest, TxnResponse,
};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Code, Status};

use super::Node;
use super::forward::outcomes::detail_of;
use super::service::{Forwarder, RaftService};
use crate::error::{Outcome, TxnError, reason};
use crate::options::NodeConfig;
use crate::test_requests::{put, txn};
use crate::tests::support::{self, CLUSTER};
use crate::types;

fn engine(root: &Path, id: u64, address: &str) -> Engine {
    let name = format!("n{id}");
    let identity = support::identity(id, &name, address);
    support::create(Arc::new(RealDisk::new()), &root.join(name), &identity)
}

/// Starts a node that passes forwarded transactions to `forwarder`.
async fn serving(root: &Path, id: u64, forwarder: Forwarder) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let engine = engine(root, id, &listener.local_addr().unwrap().to_string());
    let node = Node::start(engine, NodeConfig::default()).await.unwrap();
    let server = Server::builder().add_service(node.member().unwrap().raft_server(forwarder));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    node
}

/// Calls the node 1 as the node 2.
async fn forward(
    service: RaftServer<RaftService>,
    txn: Option<TxnRequest>,
) -> Result<TxnResponse, Status> {
    let request = ForwardRequest {
        envelope: Some(types::envelope(CLUSTER, RaftId(2), RaftId(1))),
        term: 1,
        txn,
        system: false,
    };
    let response = RaftClient::new(service).forward(request).await?;
    Ok(response.into_inner())
}

fn write() -> Option<TxnRequest> {
    Some(txn(vec![put("t", "k", "v")]))
}

#[simulated]
async fn a_message_without_a_transaction_and_one_for_a_dropped_node_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let engine = engine(root.path(), 1, "127.0.0.1:0");
    let node = Node::start(engine, NodeConfig::default()).await.unwrap();
    let service = node.raft_server();
    let status = forward(service.clone(), None).await.unwrap_err();
    assert_eq!(detail_of(&status).unwrap().reason, reason::BAD_OPERATION);
    assert!(status.message().contains("no transaction"), "{status}");

    drop(node);
    let status = forward(service, write()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "this node is stopping");
}

#[simulated]
#[allow(deprecated)]
async fn the_former_replica_runs_transactions_only_with_a_forwarder() {
    let root = tempfile::tempdir().unwrap();
    let engine = engine(root.path(), 1, "127.0.0.1:0");
    let starting = crate::replica::Replica::start(engine, NodeConfig::default());
    let replica = starting.await.unwrap();
    let service = replica.service();
    let status = forward(service.clone(), write()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "this node runs no transactions");

    replica.set_forwarder(Arc::new(|_| async { Ok(TxnResponse::default()) }.boxed()));
    forward(service, write()).await.unwrap();
}

/// The leader may have committed the request, so the outcome is unknown.
#[track_caller]
fn assert_not_understood<T: std::fmt::Debug>(answer: Result<T, TxnError>) {
    let error = answer.unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown, "{error}");
    assert_eq!(error.reason, reason::OTHER, "{error}");
    assert!(error.message.contains("another version"), "{error}");
}

#[simulated]
async fn a_result_of_another_kind_is_an_unknown_outcome() {
    let root = tempfile::tempdir().unwrap();
    let result = Arc::new(Mutex::new(None));
    let scripted = Arc::clone(&result);
    let forwarder: Forwarder = Arc::new(move |_| {
        let kind = scripted.lock().clone();
        let response = TxnResponse {
            results: vec![OperationResult { kind }],
            ..TxnResponse::default()
        };
        async { Ok(response) }.boxed()
    });
    let leader = serving(root.path(), 1, Arc::clone(&forwarder)).await;
    let follower = serving(root.path(), 2, forwarder).await;
    let limit = Duration::from_secs(60);
    leader.bootstrap().await.unwrap();
    leader.wait_ready(limit).await.unwrap();
    let identity = follower.engine().identity();
    let request = AddRequest {
        name: identity.name,
        raft_id: identity.raft_id.0,
        address: identity.advertise,
        cluster_id: CLUSTER.to_string(),
        ..AddRequest::default()
    };
    leader.add(request).await.unwrap();
    follower.wait_ready(limit).await.unwrap();

    let of_session = |kind| Some(ResultKind::Session(SessionResult { kind }));
    let closed = SessionResultKind::Close(Default::default());
    for kind in [None, of_session(None), of_session(Some(closed))] {
        *result.lock() = kind;
        assert_not_understood(follower.open_session(Default::default()).await);
        assert_not_understood(follower.resolve(Default::default()).await);
        assert_not_understood(follower.renew_lease(Default::default()).await);
    }
    follower.close_session(Default::default()).await.unwrap();

    let response = Bytes::from_static(b"\xff");
    let undecodable = Some(ResultKind::Layer(LayerResult { response }));
    let opened = SessionResultKind::Open(Default::default());
    for kind in [undecodable, of_session(Some(opened))] {
        *result.lock() = kind;
        assert_not_understood(follower.close_session(Default::default()).await);
        assert_not_understood(follower.renew_lease(Default::default()).await);
    }
}
