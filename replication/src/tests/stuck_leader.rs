//! A leader that can accept no writes does not keep its place.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use calamus_kernel::simulated;
use tokio::runtime::Runtime;

use super::cluster::{TestCluster, retry};
use super::rounds::leader_with_own_timeouts;
use crate::options::NodeConfig;
use crate::test_requests::{put, txn};

/// A longest election timeout that leaves a test time to act within it.
const ELECTION: Duration = Duration::from_secs(2);

fn long_timeouts() -> NodeConfig {
    NodeConfig {
        election_timeout: ELECTION / 2..ELECTION,
        ..NodeConfig::default()
    }
}

#[simulated]
#[ignore = "long"]
fn a_leader_steps_down_after_a_lost_transfer_and_both_nodes_can_start_again() {
    let mut cluster = TestCluster::start(2);
    cluster.write("before", b"x");
    let first = cluster.leader_index();
    let successor = 1 - first;
    let successor_id = cluster.nodes[successor].identity.raft_id.0;
    cluster.nodes[successor].kill();
    let leader = &cluster.nodes[first];
    let term = leader.node().core().term();
    leader.on(leader.node().core().clone().try_transfer(successor_id));
    retry("it has saved a later vote", || {
        leader.engine().vote().filter(|vote| vote.term > term)
    });

    cluster.nodes[first].kill();
    cluster.nodes[first].restart();
    cluster.nodes[successor].restart();
    cluster.write("after", b"x");
    cluster.close();
}

#[simulated]
#[ignore = "long"]
fn a_leader_that_is_too_far_away_to_be_confirmed_falls_silent() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let config = NodeConfig::default();
    let (node, peers) = leader_with_own_timeouts(root.path(), &config, &runtime);
    let core = node.node().core();
    // This is too late for a probe, but a heartbeat still counts.
    for peer in &peers {
        peer.delay_heartbeats(config.election_timeout.start * 3 / 2);
    }
    retry("it falls silent", || {
        core.recheck_leadership.notify_one();
        core.peers.silence.is_active().then_some(())
    });

    for peer in &peers {
        peer.delay_heartbeats(Duration::ZERO);
    }
    retry("it leads again", || node.leading());
}

#[simulated]
fn a_leader_with_a_hung_disk_waits_for_a_successor_to_answer() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, peers) = leader_with_own_timeouts(root.path(), &long_timeouts(), &runtime);
    let core = node.node().core();
    node.disk.hang_syncs(true);
    let writer = node.node().clone();
    drop(node.spawn(async move { writer.txn(txn(vec![put("t", "k", "v")])).await }));
    retry("half of the limit has passed", || {
        let stalled_for = node.engine().status().stalled_for;
        stalled_for.filter(|time| *time > ELECTION / 2)
    });

    for peer in &peers {
        peer.hold();
    }
    retry("the limit has passed", || {
        let has_reacted = core.refusing.load(Ordering::Acquire);
        (has_reacted || !core.leads_a_quorum()).then_some(())
    });
    for peer in &peers {
        peer.let_heartbeats();
    }
    retry("it hands over", || {
        peers[0].has_seen_transfer().then_some(())
    });
    node.disk.hang_syncs(false);
}

#[simulated]
#[ignore = "long"]
fn a_full_node_that_is_elected_again_soon_hands_over_again() {
    let cluster = TestCluster::start_with(3, &long_timeouts());
    cluster.write("before", b"x");
    let full = cluster.leader_index();
    let full_id = cluster.nodes[full].identity.raft_id.0;
    cluster.nodes[full].disk.set_space_limit(Some(0));
    let successor = &cluster.nodes[cluster.led_by(|leader| leader != full)];

    let core = successor.node().core();
    let term = core.term();
    successor.on(core.clone().try_transfer(full_id));
    retry("the full node has campaigned", || {
        (core.term() > term).then_some(())
    });
    let elected_at = Instant::now();
    retry("the data can grow again", || {
        cluster.leader().put("after", &[1; 10_000]).ok()
    });
    assert!(elected_at.elapsed() < ELECTION * 8);
    cluster.nodes[full].disk.set_space_limit(None);
    cluster.close();
}
