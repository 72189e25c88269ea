//! A damaged node does not hold up the others.

use std::path::Path;
use std::time::{Duration, Instant};

use calamus_kernel::simulated;
use tokio::runtime::Runtime;

use super::cluster::{TIMEOUT, TestCluster, TestNode, retry};
use super::restarts::{follow, without_timers};
use super::rounds::leader_of_scripted;
use crate::options::NodeConfig;
use crate::raft::log_store::REPAIR_TIMEOUT;
use crate::raft::view::RaftRole;
use crate::types::RaftVote;

/// The node's log is whole, so it can be elected. No peer has the page that it needs, and one of
/// them is down, so it would wait for a minute.
#[simulated]
fn a_leader_that_waits_for_a_repair_hands_over() {
    const VALUE: &[u8] = b"a value that is easy to find";
    let mut cluster = TestCluster::start(3);
    let sound = cluster.leader_index();
    let (damaged, down) = ((sound + 1) % 3, (sound + 2) % 3);
    cluster.write("key", VALUE);
    cluster.assert_equal();
    let engine = cluster.nodes[damaged].engine();
    engine.checkpoint().expect("the disk works");
    let generation = engine.status().generation.0;
    cluster.nodes[damaged].kill();
    cluster.write("key", b"newer");
    retry("the old version of the page is gone", || {
        let engine = cluster.nodes[sound].engine();
        let applied = engine.applied().log_id;
        (engine.checkpoint().expect("the disk works").at >= applied).then_some(())
    });
    cluster.nodes[down].kill();

    let directory = &cluster.nodes[damaged].directory;
    let path = directory.join(format!("g{generation}/data"));
    let whole = std::fs::read(&path).expect("a data file");
    let place = whole.windows(VALUE.len()).position(|bytes| bytes == VALUE);
    let mut rotten = whole.clone();
    rotten[place.expect("the value is in the data file")] ^= 1;
    std::fs::write(&path, rotten).expect("written");
    cluster.nodes[damaged].restart();
    retry("the node meets the damage", || {
        (cluster.nodes[damaged].engine().damage_counts().open > 0).then_some(())
    });

    let successor = cluster.nodes[damaged].identity.raft_id.0;
    let leader = &cluster.nodes[sound];
    retry("the damaged node is elected", || {
        leader
            .on(leader.node().core().transfer(successor, TIMEOUT))
            .ok()
    });
    let elected_at = Instant::now();
    cluster.write("after", b"x");
    assert!(elected_at.elapsed() < REPAIR_TIMEOUT / 2);
    assert_eq!(cluster.leader_index(), sound);

    cluster.nodes[damaged].kill();
    std::fs::write(&path, whole).expect("written");
    cluster.nodes[damaged].restart();
    cluster.nodes[down].restart();
    cluster.close();
}

/// The node is alone, so no copy can come, and it writes too little for a checkpoint.
#[simulated]
fn an_idle_node_overwrites_a_damaged_page_that_it_has_reused() {
    const PAGE_BYTES: usize = 8192;
    let large = [7; 5 * PAGE_BYTES];
    let mut cluster = TestCluster::start(1);
    cluster.write("first", &large);
    cluster.write("last", &large);
    cluster.write("first", b"small");
    cluster.assert_equal();
    let node = &mut cluster.nodes[0];
    node.engine().checkpoint().expect("the disk works");
    let generation = node.engine().status().generation.0;
    node.kill();

    let path = node.directory.join(format!("g{generation}/data"));
    let mut bytes = std::fs::read(&path).expect("a data file");
    let mut pages = bytes.chunks_mut(PAGE_BYTES);
    let free = pages.find(|page| **page == [0; PAGE_BYTES]);
    free.expect("the first value has left free pages")[5000] ^= 1;
    std::fs::write(&path, bytes).expect("written");
    node.restart();
    let engine = node.engine().clone();
    engine.scrub_now().expect("the disk works");
    assert_eq!(engine.damage_counts().open, 1);

    cluster.write("first", &large);
    retry("the damage is gone", || {
        (engine.damage_counts().open == 0).then_some(())
    });
    drop(engine);
    cluster.close();
}

fn has_stopped(node: &TestNode) -> bool {
    matches!(node.node().core().role(), RaftRole::Stopped { .. })
}

/// A leader that has met a damaged frame, which a follower needs and no peer supplies.
fn leader_with_a_damaged_frame(root: &Path, runtime: &Runtime) -> TestNode {
    const VALUE: &[u8] = b"a value that is easy to find";
    let config = NodeConfig {
        heartbeat_interval: Duration::from_secs(5),
        ..without_timers()
    };
    let (mut node, [lagging, _]) = leader_of_scripted(root, config, runtime);
    node.put("key", VALUE).expect("it leads");
    for _ in 0..3 {
        node.put("later", b"x").expect("it leads");
    }
    // The restart empties the journal's cache.
    node.kill();
    node.restart();

    let generation = node.engine().status().generation.0;
    let journal = node.directory.join(format!("g{generation}/journal"));
    for file in std::fs::read_dir(journal).expect("a journal") {
        let path = file.expect("listed").path();
        let mut bytes = std::fs::read(&path).unwrap_or_default();
        if let Some(place) = bytes.windows(VALUE.len()).position(|part| part == VALUE) {
            bytes[place] ^= 1;
            std::fs::write(&path, bytes).expect("written");
        }
    }
    lagging.set_log(None, 1);
    let core = node.node().core();
    node.on(core.raft.trigger().elect(false)).expect("it runs");
    retry("the leader meets the damage", || {
        (node.engine().damage_counts().open > 0).then_some(())
    });
    node
}

#[simulated]
fn a_damaged_frame_does_not_stop_a_deposed_leader() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let node = leader_with_a_damaged_frame(root.path(), &runtime);
    follow(&node, RaftVote::new_committed(5, 103));
    std::thread::sleep(REPAIR_TIMEOUT * 5 / 4);
    assert!(!has_stopped(&node));
}

#[simulated]
fn a_damaged_frame_that_a_follower_needs_stops_the_leader_in_the_end() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let node = leader_with_a_damaged_frame(root.path(), &runtime);
    std::thread::sleep(REPAIR_TIMEOUT * 3 / 4);
    assert!(!has_stopped(&node));
    retry("it stops", || has_stopped(&node).then_some(()));
}
