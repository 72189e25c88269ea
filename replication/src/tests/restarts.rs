//! The beginning and the end of a node's consensus, and of a leader's term.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{RaftId, Term};
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::{FutureExt, StreamExt};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use super::rounds::leader_of_scripted;
use super::scripted::{Arrived, ScriptedPeer};
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::raft::client::Network;
use crate::types::{self, RaftVote};

/// Simulated time in which all messages arrive.
const A_WHILE: Duration = Duration::from_millis(500);

/// No lease ends and no election starts while a test waits.
pub(super) fn without_timers() -> NodeConfig {
    NodeConfig {
        election_timeout: TIMEOUT * 2..TIMEOUT * 4,
        fast_failover: false,
        ..NodeConfig::default()
    }
}

/// Passes a heartbeat from the leader of `vote` to the node's core.
pub(super) fn follow(node: &TestNode, vote: RaftVote) {
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let core = node.node().core();
    let result = node.on(core.raft.append_entries(heartbeat));
    assert_eq!(result, Ok(Ok(None)));
    retry("the metrics show it", || core.metrics().last_leader_contact);
}

fn grants_pre_vote(node: &TestNode, term: u64, candidate: u64) -> bool {
    let request = wire::VoteRequest {
        envelope: Some(types::envelope(
            CLUSTER,
            RaftId(candidate),
            node.identity.raft_id,
        )),
        vote: Some(types::vote_to_wire(&RaftVote::new(term, candidate))),
        ..Default::default()
    };
    node.on(async {
        let address = format!("http://{}", node.identity.advertise);
        let mut client = RaftClient::connect(address).await.expect("it listens");
        let response = client.pre_vote(request).await.expect("it answers");
        response.into_inner().granted
    })
}

#[simulated]
fn a_restarted_voter_keeps_its_lease_until_its_leader_campaigns() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut node = TestNode::create(root.path(), "n1", 101, &without_timers());
    let leader = RaftVote::new_committed(5, 102);
    follow(&node, leader);
    node.kill();
    node.restart();
    assert!(!grants_pre_vote(&node, 6, 103));
    // This one was delayed since before the leader's election.
    assert!(!grants_pre_vote(&node, 5, 102));
    assert!(!grants_pre_vote(&node, 6, 103));
    assert!(grants_pre_vote(&node, 6, 102));
    assert!(grants_pre_vote(&node, 6, 103));
}

#[simulated]
fn restarted_followers_wait_for_a_silent_leader_as_long_as_others() {
    let mut cluster = TestCluster::start_with(
        3,
        &NodeConfig {
            fast_failover: false,
            ..NodeConfig::default()
        },
    );
    for follower in [1, 2] {
        cluster.nodes[follower].kill();
        cluster.nodes[follower].restart();
        cluster.write("key", b"x");
        cluster.assert_equal();
    }
    let term = cluster.nodes[0].leading().expect("it still leads");
    cluster.nodes[0].kill();
    std::thread::sleep(NodeConfig::default().election_timeout.end * 13 / 10);
    assert_eq!(cluster.nodes[1].node().core().term(), term);
    cluster.close();
}

#[simulated]
fn the_first_election_after_all_have_stopped_waits_for_no_lease() {
    let config = NodeConfig {
        fast_failover: true,
        ..without_timers()
    };
    let mut cluster = TestCluster::start_with(3, &config);
    for does_leader_return in [true, false] {
        let leader = cluster.leader_index();
        for step in [1, 2, 0] {
            cluster.nodes[(leader + step) % 3].kill();
        }
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            if index != leader || does_leader_return {
                node.restart();
            }
        }
        // This stands in for the timer. openraft ignores it under a lease.
        let follower = &cluster.nodes[(leader + 1) % 3];
        retry("a node is elected", || {
            std::thread::sleep(A_WHILE);
            let trigger = follower.node().core().raft.trigger();
            follower.on(trigger.elect(true)).expect("it runs");
            cluster.nodes.iter().find_map(TestNode::leading)
        });
        cluster.write("key", b"x");
        cluster.assert_equal();
    }
    cluster.close();
}

#[simulated]
fn the_only_voter_starts_to_lead_although_its_vote_is_for_another_node() {
    let mut cluster = TestCluster::start_with(1, &without_timers());
    let node = &mut cluster.nodes[0];
    follow(node, RaftVote::new_committed(5, 102));
    node.kill();
    node.restart();
    assert_eq!(retry("it leads", || node.leading()), Term(6));
    cluster.close();
}

#[simulated]
fn calls_fail_without_a_panic_after_a_cancelled_shutdown() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let node = TestNode::create(root.path(), "n1", 101, &NodeConfig::default());
    let core = node.node().core().clone();
    // On the node's only worker, the core cannot end during the first poll.
    let calls = node.spawn(async move {
        assert_eq!(core.shutdown("cancelled").now_or_never(), None);
        core.shutdown("again").await;
        core.read_state(|_| ()).await
    });
    assert!(node.on(calls).expect("no call panics").is_err());
}

#[simulated]
fn a_change_of_membership_waits_for_the_first_commit_of_its_leader() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (mut node, peers) = leader_of_scripted(root.path(), without_timers(), &runtime);
    node.kill();
    peers.iter().for_each(ScriptedPeer::hold);
    peers.iter().for_each(ScriptedPeer::let_heartbeats);
    node.restart();
    let core = node.node().core();
    node.on(core.raft.trigger().elect(false)).expect("it runs");
    retry("it is elected", || core.leads_a_quorum().then_some(()));

    let joining = TestNode::create(root.path(), "n4", 104, &without_timers());
    let mut adding = Box::pin(node.node().add(joining.add_request(false)));
    let early = node.on(async { timeout(A_WHILE, &mut adding).await });
    assert!(early.is_err(), "{early:?}");
    assert_eq!(core.membership().get_node(&104), None);
    peers.iter().for_each(ScriptedPeer::let_appends);
    node.on(adding).expect("the change has waited");
}

/// Otherwise the peer would be refused as rolled back at its next start.
#[simulated]
fn a_late_acknowledgement_is_no_promise_of_a_later_term() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, [late, _]) = leader_of_scripted(root.path(), without_timers(), &runtime);
    let core = node.node().core();
    node.put("warm", b"up").expect("it leads");
    late.hold();
    node.put("k", b"v").expect("a quorum answers");
    let last = node.engine().log_state().last;
    retry("it has arrived", || {
        late.arrived(Arrived { last, frames: 1 }).then_some(())
    });

    // The node is deposed, and then is a candidate whose requests are lost.
    let peers_vote = node.engine().vote();
    let successor = RaftVote::new_committed(5, 103);
    follow(&node, successor);
    let mut candidacy = VoteRequest::new(RaftVote::new(6, 101), last.map(types::to_raft_log_id));
    candidacy.leadership_transfer_from = Some(successor);
    assert!(
        node.on(core.raft.vote(candidacy))
            .expect("it runs")
            .vote_granted
    );

    let received = || {
        core.peers
            .links
            .with(RaftId(102), |link| link.received_bytes)
    };
    let before = received();
    late.let_appends();
    retry("the response arrives", || {
        (received() > before).then_some(())
    });
    let promises = &core.peers.promises;
    assert_eq!(
        promises.contradiction(RaftId(101), RaftId(102), peers_vote, last),
        None
    );
}

/// openraft's requests hold the log reader, and so the engine.
#[simulated]
fn an_append_stream_releases_its_requests_without_the_help_of_the_transport() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, _peers) = leader_of_scripted(root.path(), without_timers(), &runtime);
    let core = node.node().core();
    let mut network = Network::new(
        node.engine().clone(),
        Arc::clone(&core.peers),
        without_timers(),
        core.seed_holds.clone(),
        core.commit_notes.clone(),
    );
    let (sender, requests) = futures::channel::mpsc::unbounded();
    node.on(async {
        let mut peer = network.new_client(102, &types::NodeInfo::default()).await;
        let opening = peer.stream_append(requests, RPCOption::new(TIMEOUT));
        let mut responses = opening.await.expect("it listens");
        core.shutdown("closed").await;
        let last = timeout(TIMEOUT, responses.next()).await;
        assert!(matches!(last, Ok(None)), "it outlives the consensus");
    });
    retry("the requests are dropped", || {
        sender.is_closed().then_some(())
    });
}
