//! A replica refuses what only a member can do.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::RealDisk;
use calamus_disk::ids::{LogId, Term};
use calamus_proto::raft::v1::VoteRequest;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::v1::{Member, NodeStatus, TransferRequest, TxnRequest};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::Code;

use super::support;
use crate::consensus::Leadership;
use crate::error::{NodeError, TxnError, reason};
use crate::layer::Layers;
use crate::node::{Node, Upstream};
use crate::options::NodeConfig;

/// An upstream that has heard nothing yet.
struct Unconnected;

impl Upstream for Unconnected {
    fn applied(&self) -> watch::Receiver<Option<LogId>> {
        watch::channel(None).1
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        let term = Term(0);
        watch::channel(Leadership::Following { term, leader: None }).1
    }

    fn members(&self) -> Vec<Member> {
        Vec::new()
    }

    fn age(&self) -> Option<Duration> {
        None
    }

    fn barrier(&self, _: Duration) -> BoxFuture<'_, Result<(), TxnError>> {
        Box::pin(std::future::pending())
    }

    fn check_readable(&self) -> Result<(), TxnError> {
        Ok(())
    }

    fn describe(&self, _: &mut NodeStatus) {}

    fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

#[tokio::test]
async fn a_replica_refuses_votes_writes_and_transfers() {
    let root = tempfile::tempdir().unwrap();
    let identity = support::identity(101, "r1", "127.0.0.1:1");
    let engine = support::create(Arc::new(RealDisk::new()), root.path(), &identity);
    let upstream = Arc::new(Unconnected);
    let node =
        Node::start_outside(engine, NodeConfig::default(), Layers::default(), upstream).unwrap();

    let mut peer = RaftClient::new(node.raft_server());
    let vote = peer.vote(VoteRequest::default()).await;
    assert_eq!(vote.unwrap_err().code(), Code::Unimplemented);
    let write = node.txn(TxnRequest::default()).await;
    assert_eq!(write.unwrap_err().reason, reason::NO_LEADER);
    let transfer = node.transfer(TransferRequest::default()).await;
    assert!(matches!(transfer, Err(NodeError::NotLeader { .. })));
    node.shutdown(true).await.unwrap();
}
