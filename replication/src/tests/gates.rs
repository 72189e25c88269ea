//! Each call between nodes checks its envelope, and waits for the check of the node's directory.

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use tonic::Status;

use super::cluster::{TestCluster, TestNode};
use super::support::CLUSTER;
use crate::consensus::Consensus;
use crate::options::NodeConfig;
use crate::raft::questions::Questions;
use crate::types;

const SENDER: RaftId = RaftId(77);
const THIS: RaftId = RaftId(101);

/// Makes each call with `envelope`, and returns the results by name.
async fn call_all(address: &str, envelope: wire::Envelope) -> Vec<(&'static str, Option<Status>)> {
    let mut client = RaftClient::connect(format!("http://{address}"))
        .await
        .unwrap();
    let questions = Questions::new(client.clone());
    let envelope = || Some(envelope.clone());
    let leader = types::vote_to_wire(&types::RaftVote::new_committed(5, SENDER.0));
    let log_id = Some(wire::LogId { term: 1, index: 1 });
    let mut refusals = Vec::new();

    let vote = wire::VoteRequest {
        envelope: envelope(),
        vote: Some(types::vote_to_wire(&types::RaftVote::new(5, SENDER.0))),
        ..Default::default()
    };
    refusals.push(("pre-vote", client.pre_vote(vote.clone()).await.err()));
    refusals.push(("vote", client.vote(vote).await.err()));

    let append = wire::AppendRequest {
        envelope: envelope(),
        vote: Some(leader),
        ..Default::default()
    };
    refusals.push(("heartbeat", client.heartbeat(append.clone()).await.err()));
    let appended = match client.append(tokio_stream::iter([append])).await {
        Ok(answers) => answers.into_inner().message().await.err(),
        Err(status) => Some(status),
    };
    refusals.push(("append", appended));
    refusals.push(("probe", questions.probe(envelope(), leader).await.err()));
    let read_index = questions.read_index(envelope(), None).await;
    refusals.push(("read index", read_index.err()));

    let transfer = wire::TransferLeaderRequest {
        envelope: envelope(),
        from_leader: Some(leader),
        to_node: THIS.0,
        last_log: None,
    };
    refusals.push(("transfer", client.transfer_leader(transfer).await.err()));
    let lost = wire::LeaderLostRequest {
        envelope: envelope(),
        vote: Some(wire::Vote::default()),
    };
    refusals.push(("leader lost", client.leader_lost(lost).await.err()));

    let install = wire::InstallSnapshotRequest {
        envelope: envelope(),
        vote: Some(leader),
        ..Default::default()
    };
    refusals.push(("install", client.install_snapshot(install).await.err()));
    let seed = wire::SeedRequest {
        envelope: envelope(),
        ..Default::default()
    };
    refusals.push(("seed", client.seed(seed).await.err()));
    let page = wire::FetchPageRequest {
        envelope: envelope(),
        page: 0,
    };
    refusals.push(("page", client.fetch_page(page).await.err()));
    let frame = wire::FetchFrameRequest {
        envelope: envelope(),
        log_id,
    };
    refusals.push(("frame", client.fetch_frame(frame).await.err()));
    refusals
}

fn assert_all_refused(node: &TestNode, envelope: wire::Envelope, why: &str) {
    for (call, refusal) in node.on(call_all(&node.identity.listen, envelope)) {
        let refusal = refusal.unwrap_or_else(|| panic!("the {call} is accepted"));
        assert!(refusal.message().contains(why), "{call}: {refusal}");
    }
    assert_eq!(node.engine().vote(), None);
}

#[simulated]
fn a_node_without_clearance_refuses_each_call() {
    let root = tempfile::tempdir().unwrap();
    let node = TestNode::create(root.path(), "n1", THIS.0, &NodeConfig::default());
    node.node().core().peers.clearance.withhold();
    let envelope = types::envelope(CLUSTER, SENDER, THIS);
    assert_all_refused(&node, envelope, "check its directory");
}

#[simulated]
fn each_call_is_refused_if_it_is_for_another_cluster_or_raft_id() {
    let root = tempfile::tempdir().unwrap();
    let node = TestNode::create(root.path(), "n1", THIS.0, &NodeConfig::default());
    for envelope in [
        types::envelope(ClusterId(CLUSTER.0 ^ 1), SENDER, THIS),
        types::envelope(ClusterId(CLUSTER.0 ^ (1 << 100)), SENDER, THIS),
        types::envelope(CLUSTER, SENDER, RaftId(102)),
    ] {
        let expected = types::check_envelope(Some(&envelope), CLUSTER, THIS).unwrap_err();
        assert_all_refused(&node, envelope, expected.message());
    }
}

/// The leader would count the vote in its question towards a quorum.
#[simulated]
fn a_follower_without_clearance_asks_for_no_read_index() {
    let cluster = TestCluster::start(3);
    let follower = &cluster.nodes[1];
    let core = follower.node().core();
    follower.on(core.read_index(None)).unwrap();
    core.peers.clearance.withhold();
    let error = follower.on(core.read_index(None)).unwrap_err();
    assert!(error.to_string().contains("check its directory"), "{error}");
    core.peers.clearance.grant();
    cluster.close();
}
