//! A node votes once per term, even across a power loss, and a deposed leader does not block votes.

use calamus_disk::ids::RaftId;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::types;

const VOTER: u64 = 101;
const CANDIDATES: [u64; 2] = [201, 202];
const TERM: u64 = 7;

/// Asks the node at this address for its vote.
async fn is_granted(address: String, candidate: u64) -> bool {
    let mut client = RaftClient::connect(format!("http://{address}"))
        .await
        .expect("it listens");
    let request = wire::VoteRequest {
        envelope: Some(types::envelope(CLUSTER, RaftId(candidate), RaftId(VOTER))),
        vote: Some(wire::Vote {
            term: TERM,
            node_id: candidate,
            committed: false,
        }),
        last_log: None,
        leader_transfer: false,
    };
    client
        .vote(request)
        .await
        .expect("it answers")
        .into_inner()
        .granted
}

/// A node votes while its syncs hang, loses power once the candidate has the vote, and is then
/// asked by a second candidate. Returns whether both got the vote, which could elect two leaders in
/// one term.
fn votes_twice(config: &NodeConfig) -> bool {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut node = TestNode::create(root.path(), "n1", VOTER, config);
    let address = node.identity.advertise.clone();
    node.disk.hang_syncs(true);
    let first = node.spawn(is_granted(address.clone(), CANDIDATES[0]));
    let saving = || node.node().core().vote_saves.is_saving();
    retry("the vote is given, or waits for its sync", || {
        (first.is_finished() || saving()).then_some(())
    });
    if !first.is_finished() {
        node.disk.hang_syncs(false);
    }
    assert!(
        node.on(first).expect("it runs to its end"),
        "the first candidate gets the vote"
    );
    node.kill();
    node.restart();
    node.on(is_granted(address, CANDIDATES[1]))
}

#[simulated]
fn a_granted_vote_survives_a_power_loss() {
    assert!(
        !votes_twice(&NodeConfig::default()),
        "two candidates have one vote in one term"
    );
}

#[simulated]
fn an_injected_vote_that_is_not_synced_is_found() {
    let fail_points = calamus_engine::replica::FailPoints::new("vote_not_synced");
    let config = NodeConfig {
        fail_points,
        ..NodeConfig::default()
    };
    assert!(
        votes_twice(&config),
        "the injected fault has no effect, so the test above proves nothing"
    );
}

#[simulated]
fn a_campaigning_node_refuses_the_pre_vote_only_of_an_equal_rival_with_a_higher_id() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", VOTER, &NodeConfig::default());
    let grants = |rival, last_log| {
        let request = wire::VoteRequest {
            envelope: Some(types::envelope(CLUSTER, RaftId(rival), RaftId(VOTER))),
            vote: Some(types::vote_to_wire(&types::RaftVote::new(TERM, rival))),
            last_log,
            leader_transfer: false,
        };
        node.on(async {
            let address = format!("http://{}", node.identity.advertise);
            let mut client = RaftClient::connect(address).await.expect("it listens");
            let response = client.pre_vote(request).await.expect("it answers");
            response.into_inner().granted
        })
    };
    let campaigning = node.node().parts().election.precedence().begin();
    assert!(!grants(VOTER + 1, None));
    assert!(grants(VOTER - 1, None));
    assert!(grants(VOTER + 1, Some(wire::LogId { term: 1, index: 1 })));
    drop(campaigning);
    assert!(grants(VOTER + 1, None));
}

/// Two candidates can collide so that one wins and is deposed at once, while a third voter already
/// follows it.
#[simulated]
fn followers_of_a_deposed_leader_vote_without_waiting_for_their_leases() {
    // No lease ends while the test waits.
    let config = NodeConfig {
        election_timeout: TIMEOUT * 2..TIMEOUT * 4,
        ..NodeConfig::default()
    };
    let cluster = TestCluster::start_with(3, &config);
    let leader = &cluster.nodes[0];
    let candidate = cluster.nodes[1].identity.raft_id;
    let term = leader.leading().expect("the first node leads");
    let request = wire::VoteRequest {
        envelope: Some(types::envelope(CLUSTER, candidate, leader.identity.raft_id)),
        vote: Some(wire::Vote {
            term: term.0 + 1,
            node_id: candidate.0,
            committed: false,
        }),
        last_log: Some(wire::LogId {
            term: term.0,
            index: 1_000,
        }),
        leader_transfer: true,
    };
    let answer = leader.on(async {
        let address = format!("http://{}", leader.identity.advertise);
        RaftClient::connect(address)
            .await
            .expect("it listens")
            .vote(request)
            .await
            .expect("it answers")
    });
    assert!(answer.into_inner().granted, "the leader is deposed");
    retry("a later term has a leader", || {
        cluster
            .nodes
            .iter()
            .find(|node| node.leading() > Some(term))
    });
    cluster.write("key", b"value");
    cluster.close();
}
