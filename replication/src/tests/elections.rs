//! Elections on slow disks end, or say why they do not.

use std::time::Duration;

use calamus_kernel::simulated;

use super::cluster::{TestCluster, retry};
use crate::options::NodeConfig;

/// Kills all nodes, and restarts them on disks whose syncs take `delay` longer.
fn restart_on_slow_disks(cluster: &mut TestCluster, delay: Duration) {
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.restart();
        node.disk.set_sync_delay(delay);
    }
}

fn speed_up(cluster: &TestCluster) {
    for node in &cluster.nodes {
        node.disk.set_sync_delay(Duration::ZERO);
    }
}

/// The node with the shortest log grants the pre-votes of both others, and a new leader needs
/// several round trips before that node has its first entry. So each of the two can depose the
/// other.
#[simulated]
fn two_candidates_on_slow_disks_do_not_depose_each_other_for_ever() {
    let mut cluster = TestCluster::start(3);
    let lagging = (cluster.leader_index() + 1) % 3;
    cluster.nodes[lagging].kill();
    for number in 0..20 {
        cluster.write(&format!("key {number}"), b"value");
    }
    restart_on_slow_disks(&mut cluster, Duration::from_millis(150));
    cluster.write("after", b"value");
    speed_up(&cluster);
    cluster.close();
}

/// Each sync takes four fifths of the minimum election timeout.
#[simulated]
#[ignore = "long"]
fn a_vote_counts_for_the_whole_election_timeout() {
    let mut cluster = TestCluster::start(3);
    restart_on_slow_disks(&mut cluster, Duration::from_millis(400));
    cluster.leader_index();
    speed_up(&cluster);
    cluster.close();
}

#[simulated]
fn a_node_whose_votes_take_too_long_says_so_until_they_do_not() {
    let millis = Duration::from_millis;
    let config = NodeConfig {
        election_timeout: millis(200)..millis(400),
        heartbeat_interval: millis(40),
        ..NodeConfig::default()
    };
    let mut cluster = TestCluster::start_with(3, &config);
    restart_on_slow_disks(&mut cluster, millis(210));
    let states = || cluster.nodes.iter().map(|node| node.node().status().state);
    let state = retry("a node explains the loop", || {
        states().find(|state| state.starts_with("elections keep failing"))
    });
    assert!(
        state.contains("this node's disk takes") && state.contains("--election-timeout-ms"),
        "{state}"
    );
    speed_up(&cluster);
    cluster.write("after", b"value");
    retry("every node is ready", || {
        states().all(|state| state == "ready").then_some(())
    });
    cluster.close();
}
