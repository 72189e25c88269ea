//! A damaged node does not hold up the others.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use calamus_kernel::simulated;
use tokio::runtime::Runtime;

use super::cluster::{TIMEOUT, TREE, TestCluster, TestNode, retry};
use super::restarts::{follow, without_timers};
use super::rounds::leader_of_scripted;
use crate::options::NodeConfig;
use crate::raft::log_store::REPAIR_TIMEOUT;
use crate::raft::view::RaftRole;
use crate::test_requests;
use crate::types::RaftVote;

const VALUE: &[u8] = b"a value that is easy to find";
const ROTTEN_VALUE: &[u8] = b"A value that is easy to find";

/// The node's log is whole, so it can be elected. No peer has the page that it needs, and one of
/// them is down, so it would wait for a minute.
#[simulated]
fn a_leader_that_waits_for_a_repair_hands_over() {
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

fn journal_of(node: &TestNode) -> PathBuf {
    let generation = node.engine().status().generation.0;
    node.directory.join(format!("g{generation}/journal"))
}

fn replace_in_journal(journal: &Path, old: &[u8], new: &[u8]) {
    for file in std::fs::read_dir(journal).expect("a journal") {
        let path = file.expect("listed").path();
        let mut bytes = std::fs::read(&path).unwrap_or_default();
        if let Some(place) = bytes.windows(old.len()).position(|part| part == old) {
            bytes[place..place + new.len()].copy_from_slice(new);
            std::fs::write(&path, bytes).expect("written");
        }
    }
}

/// A leader that has met a damaged frame, which a follower needs and no peer supplies.
fn leader_with_a_damaged_frame(root: &Path, runtime: &Runtime) -> TestNode {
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

    replace_in_journal(&journal_of(&node), VALUE, ROTTEN_VALUE);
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

#[simulated]
fn a_leader_with_the_only_copy_of_a_damaged_frame_makes_way_for_a_quorum() {
    let mut cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    cluster.assert_equal();
    let damaged = cluster.leader_index();
    let (second, third) = ((damaged + 1) % 3, (damaged + 2) % 3);
    cluster.nodes[second].kill();
    cluster.nodes[third].kill();

    let node = &mut cluster.nodes[damaged];
    let value = std::str::from_utf8(VALUE).expect("text");
    let request = test_requests::txn(vec![test_requests::put(TREE, "key", value)]);
    let writing = Box::pin(node.node().txn(request));
    let answer = node.on(async { tokio::time::timeout(Duration::from_secs(1), writing).await });
    assert!(!matches!(answer, Ok(Ok(_))));
    // The restart empties the journal's cache.
    node.kill();
    node.restart();
    let journal = journal_of(node);
    replace_in_journal(&journal, VALUE, ROTTEN_VALUE);

    // Only the longer log can win, and the third node may still have the frame.
    cluster.nodes[second].restart();
    retry("the leader meets the damage", || {
        (cluster.nodes[damaged].engine().damage_counts().open > 0).then_some(())
    });
    std::thread::sleep(Duration::from_secs(4));
    assert!(!has_stopped(&cluster.nodes[damaged]));

    cluster.nodes[third].restart();
    cluster.write("after", b"x");

    cluster.nodes[damaged].kill();
    replace_in_journal(&journal, ROTTEN_VALUE, VALUE);
    cluster.nodes[damaged].restart();
    cluster.close();
}
