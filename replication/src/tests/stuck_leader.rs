//! A leader that can accept no writes does not keep its place.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use calamus_kernel::simulated;
use tokio::runtime::Runtime;

use super::cluster::{TIMEOUT, TestCluster, retry};
use super::rounds::leader_with_own_timeouts;
use crate::election::transfer;
use crate::error::NodeError;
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

/// The scripted peers never campaign, like voters that lack entries.
#[simulated]
fn a_leader_campaigns_again_after_a_lost_transfer() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, _peers) = leader_with_own_timeouts(root.path(), &NodeConfig::default(), &runtime);
    let term = node.leading();
    node.on(node.node().core().clone().try_transfer(102));
    retry("it leads a later term", || {
        (node.leading() > term).then_some(())
    });
    node.put("after", b"x").expect("it leads");
}

/// The probe of each read renews a follower's lease.
#[simulated]
fn reads_do_not_prolong_a_lost_transfer() {
    const READS_PER_TIMEOUT: u32 = 20;
    let mut cluster = TestCluster::start_with(3, &long_timeouts());
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let core = cluster.nodes[0].node().core().clone();
    let term = core.term();
    let lost = cluster.nodes[0].on(core.transfer(102, ELECTION / 10));
    assert!(lost.is_err());
    cluster.nodes[2].restart();

    for _ in 0..READS_PER_TIMEOUT * 5 / 4 {
        let reader = core.clone();
        drop(cluster.nodes[0].spawn(async move { reader.leader_read_index(None).await }));
        std::thread::sleep(ELECTION / READS_PER_TIMEOUT);
    }
    assert!(core.term() > term, "the transfer still blocks all writes");
    drop(core);
    cluster.write("after", b"x");
    cluster.close();
}

#[simulated]
fn a_cluster_works_again_when_the_successor_of_a_lost_transfer_returns() {
    let mut cluster = TestCluster::start(2);
    cluster.write("before", b"x");
    cluster.nodes[1].kill();
    let leader = &cluster.nodes[0];
    leader.on(leader.node().core().clone().try_transfer(102));
    cluster.nodes[1].restart();
    cluster.write("after", b"x");
    cluster.close();
}

#[simulated]
fn a_transfer_does_not_trust_a_response_from_before_the_death_of_its_target() {
    let mut cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    cluster.nodes[1].kill();
    let leader = &cluster.nodes[0];
    let term = leader.leading();
    let result = leader.on(transfer::to_named(leader.node().core(), "n2"));
    assert!(matches!(result, Err(NodeError::Refused(_))), "{result:?}");
    assert_eq!(leader.leading(), term);
    cluster.close();
}

/// Equal logs are ordered by raft id, so the last node would be the first choice.
#[simulated]
fn a_stopping_leader_passes_over_a_voter_that_has_just_stopped() {
    let mut cluster = TestCluster::start(5);
    let core = cluster.nodes[0].node().core().clone();
    retry("the leader knows that all logs are equal", || {
        let is_equal = |id| core.progress(id).matched == core.last_log_index();
        (102..=105).all(is_equal).then_some(())
    });
    cluster.nodes[4].kill();
    assert_eq!(core.successor(), Some(105), "it still looks responsive");

    let began = Instant::now();
    cluster.nodes[0].on(transfer::hand_over(&core));
    assert!(
        began.elapsed() < core.config.election_timeout.start,
        "the transfer was lost"
    );
    cluster.led_by(|leader| leader != 0);
    drop(core);
    cluster.close();
}
#[simulated]
fn a_successor_that_has_just_restarted_takes_over() {
    // No timer sends a heartbeat or starts an election in time.
    let config = NodeConfig {
        heartbeat_interval: TIMEOUT,
        election_timeout: TIMEOUT * 2..TIMEOUT * 4,
        ..NodeConfig::default()
    };
    let mut cluster = TestCluster::start_with(3, &config);
    cluster.nodes[1].kill();
    cluster.nodes[1].restart();
    let leader = &cluster.nodes[0];
    assert_eq!(
        leader.on(leader.node().core().transfer(102, TIMEOUT / 4)),
        Ok(())
    );
    cluster.led_by(|leader| leader == 1);
    cluster.close();
}

/// With openraft's `quorum_loss_probe_interval`, the leader would be silent by then.
#[simulated]
fn a_leader_continues_at_once_if_its_quorum_returns_just_after_the_lease() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let (node, peers) = leader_with_own_timeouts(root.path(), &NodeConfig::default(), &runtime);
    let core = node.node().core();
    for peer in &peers {
        peer.refuse_heartbeats(true);
    }
    let pause = core.config.election_timeout.end * 3 / 2;
    retry("the lease has ended", || {
        node.node().parts().age().filter(|age| *age > pause)
    });
    for peer in &peers {
        peer.refuse_heartbeats(false);
    }
    assert!(node.on(core.accepts_proposals()));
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
