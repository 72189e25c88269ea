//! What a node waits for before a read, and the age that it claims for a local one.

use std::time::Duration;

use calamus_disk::ids::{LogId, RaftId};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use calamus_proto::{MAX_AGE_METADATA, OWN_TXN_METADATA};
use tokio::runtime::Runtime;
use tonic::metadata::MetadataMap;

use super::cluster::{TestCluster, TestNode, retry};
use super::rounds::leader_of_scripted;
use super::support::CLUSTER;
use crate::consensus::ReadIndexError;
use crate::options::NodeConfig;
use crate::{test_requests, types};

const SECOND: Duration = Duration::from_secs(1);

#[simulated]
fn a_proof_of_age_counts_from_the_beginning_of_a_round_that_has_succeeded() {
    let root = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let (node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
    let needs_round = |max_age| {
        let before = node.node().parts().reads.rounds();
        node.on(node.node().ensure_age(max_age)).unwrap();
        node.node().parts().reads.rounds() > before
    };
    for peer in &peers {
        peer.delay_heartbeats(SECOND);
    }
    assert!(needs_round(SECOND * 60), "nothing is proven yet");
    assert!(!needs_round(SECOND * 60));
    assert!(needs_round(SECOND), "the last round has taken that long");

    for peer in &peers {
        peer.refuse_heartbeats(true);
    }
    std::thread::sleep(SECOND * 10);
    for attempt in 0..2 {
        let result = node.on(node.node().ensure_age(SECOND * 8));
        assert!(result.is_err(), "attempt {attempt}");
    }
}

#[simulated]
fn a_limit_of_age_never_hides_the_callers_own_write() {
    let cluster = TestCluster::start(1);
    let node = &cluster.nodes[0];
    let applied = cluster.write("k", b"v").txn_id;
    node.on(node.node().ensure_age(SECOND)).unwrap();
    for (own_txn, rounds) in [(applied, 0), (applied + 1, 1)] {
        let mut metadata = MetadataMap::new();
        metadata.insert(MAX_AGE_METADATA, 60_000.into());
        metadata.insert(OWN_TXN_METADATA, own_txn.into());
        let before = node.node().parts().reads.rounds();
        assert!(node.on(node.node().meet_age_limit(&metadata)).unwrap());
        assert_eq!(node.node().parts().reads.rounds(), before + rounds);
    }
    cluster.close();
}

#[simulated]
fn a_read_index_is_reached_only_by_its_own_entry() {
    let cluster = TestCluster::start(1);
    let node = &cluster.nodes[0];
    cluster.write("k", b"v");
    let applied = node.engine().applied().log_id.unwrap();
    let next = LogId::new(applied.term.0, applied.index.0 + 1);
    let wait_for = |log_id| node.on(node.node().core().wait_applied_within(log_id, SECOND));
    assert_eq!(wait_for(applied), Ok(()));
    assert_eq!(
        wait_for(next),
        Err(ReadIndexError::Timeout { waited: SECOND })
    );
    cluster.close();
}

#[simulated]
fn a_read_index_is_the_commit_index_and_no_later_entry() {
    let root = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let (node, peers) = leader_of_scripted(root.path(), NodeConfig::default(), &runtime);
    node.put("k", b"committed").unwrap();
    let committed = node.engine().log_state().last;
    for peer in &peers {
        peer.hold();
        peer.let_heartbeats();
    }
    let client = node.node().clone();
    let write = test_requests::txn(vec![test_requests::put("t", "k", "waiting")]);
    drop(node.spawn(async move { client.txn(write).await }));
    retry("the write is in the log", || {
        (node.engine().log_state().last > committed).then_some(())
    });
    let read_index = node.on(node.node().core().leader_read_index(None));
    assert_eq!(read_index.ok(), committed);
}

fn heartbeat(node: &TestNode, leader: RaftId, term: u64, committed: LogId) {
    let vote = types::RaftVote::new_committed(term, leader.0);
    let request = wire::AppendRequest {
        envelope: Some(types::envelope(CLUSTER, leader, node.identity.raft_id)),
        vote: Some(types::vote_to_wire(&vote)),
        committed: Some(types::plain_log_id_to_wire(committed)),
        ..Default::default()
    };
    node.on(async {
        let address = format!("http://{}", node.identity.listen);
        let mut client = RaftClient::connect(address).await.unwrap();
        client.heartbeat(request).await.unwrap();
    });
}

#[simulated]
fn only_a_current_leader_whose_commits_are_applied_makes_a_follower_fresh() {
    let root = tempfile::tempdir().unwrap();
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    super::lost_writes::append(&node, 3, &[1, 1]).unwrap();
    let applied = LogId::new(1, 1);
    retry("the entries are applied", || {
        (*node.node().core().applied.borrow() == Some(applied)).then_some(())
    });
    let age = || Duration::from_micros(node.node().local_point().age_micros);
    heartbeat(&node, RaftId(203), 3, applied);
    std::thread::sleep(SECOND * 10);

    heartbeat(&node, RaftId(202), 2, applied);
    assert!(age() >= SECOND * 10, "that leader is deposed");
    for _ in 0..2 {
        heartbeat(&node, RaftId(203), 3, LogId::new(1, 2));
        assert!(age() >= SECOND * 10, "one committed entry is missing");
    }
    heartbeat(&node, RaftId(203), 3, applied);
    assert!(age() < SECOND * 10);
}
