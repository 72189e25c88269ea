//! A damaged node does not hold up the others.

use std::time::Instant;

use calamus_kernel::simulated;

use super::cluster::{TIMEOUT, TestCluster, retry};
use crate::raft::log_store::REPAIR_TIMEOUT;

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
