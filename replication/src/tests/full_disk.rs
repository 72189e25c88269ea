//! Full disks: which requests succeed, which are rejected, and recovery without a restart.

use std::time::Duration;

use calamus_disk::LosingDisk;
use calamus_engine::replica::SpaceLevel;
use calamus_kernel::simulated;
use calamus_proto::v1::{Consistency, TxnResponse};

use super::cluster::{TREE, TestCluster, TestNode, retry};
use crate::consensus::{CATALOG_TREE, Consensus, Leadership};
use crate::error::{Outcome, TxnError, reason};
use crate::leader::execute::FREES_SPACE_KEY;
use crate::test_requests::{delete, put, txn};

static VALUE: [u8; 60_000] = [b'v'; 60_000];

fn level(node: &TestNode) -> SpaceLevel {
    node.engine().space().level
}

fn last_index(node: &TestNode) -> u64 {
    node.engine()
        .log_state()
        .last
        .map_or(0, |last| last.index.0)
}

fn assert_takes_part(node: &TestNode) {
    let shown = node.node().leadership().borrow().clone();
    assert!(
        !matches!(shown, Leadership::Stopped { .. }),
        "{} stopped: {shown:?}",
        node.identity.name
    );
    assert_eq!(node.engine().status().failed, None);
}

fn delete_key(cluster: &TestCluster, key: &str) -> Result<TxnResponse, TxnError> {
    let leader = cluster.leader();
    leader.on(leader.node().txn(txn(vec![delete(TREE, key)])))
}

/// Waits until the leader rejects growth, and checks the error.
fn wait_for_refusal(cluster: &TestCluster) -> TxnError {
    let mut attempts = 0;
    let error = retry("growth is refused for lack of space", || {
        attempts += 1;
        // Writes succeed until the leader learns of the shortage.
        match cluster.leader().put(&format!("attempt{attempts}"), &VALUE) {
            Err(error) if error.reason == reason::DISK_FULL => Some(error),
            _ => None,
        }
    });
    assert_eq!(
        (error.outcome, error.retryable),
        (Outcome::NotCommitted, false)
    );
    error
}

#[simulated]
#[ignore = "long"]
fn a_full_follower_rejects_frames_blocks_nothing_and_catches_up_later() {
    let cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    let full = (cluster.leader_index() + 1) % 3;
    let node = &cluster.nodes[full];
    node.disk.set_space_limit(Some(0));
    retry("it is short of space", || {
        (level(node) == SpaceLevel::DeletesOnly).then_some(())
    });
    let mut written = 0;
    retry("it lags and has no space left", || {
        cluster.write(&format!("k{written}"), &VALUE);
        written += 1;
        let leader = cluster.leader();
        let refused = !leader
            .node()
            .core()
            .peers
            .spaces
            .pause(node.identity.raft_id.0)
            .is_zero();
        (refused && last_index(node) + 20 < last_index(leader)).then_some(())
    });
    assert_takes_part(node);
    assert_ne!(cluster.leader_index(), full);
    retry("it has stored the frames that it accepted", || {
        let log = node.engine().log_state();
        (log.durable == log.last).then_some(())
    });
    node.disk.set_space_limit(None);
    cluster.assert_equal();
    assert_takes_part(node);
    retry("its reserve is whole again", || {
        let space = node.engine().space();
        (space.reserve_bytes == space.reserve_wanted_bytes && space.level == SpaceLevel::Normal)
            .then_some(())
    });
    cluster.close();
}

#[simulated]
fn a_leader_that_is_short_of_space_hands_over_to_one_that_is_not() {
    let cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    let full = cluster.leader_index();
    cluster.nodes[full].disk.set_space_limit(Some(0));
    cluster.led_by(|leader| leader != full);
    cluster.write("after", &VALUE);
    assert_takes_part(&cluster.nodes[full]);
    cluster.nodes[full].disk.set_space_limit(None);
    cluster.assert_equal();
    cluster.close();
}

#[simulated]
fn a_full_quorum_rejects_growth_accepts_deletes_and_recovers() {
    let mut cluster = TestCluster::start(3);
    for key in 0..8 {
        cluster.write(&format!("k{key}"), &VALUE);
    }
    for key in ["first", "second"] {
        cluster.leader().put(key, &VALUE).expect("there is space");
    }
    // The leader has space, so it learns of the shortage from its followers.
    let leader = cluster.leader_index();
    let full = [(leader + 1) % 3, (leader + 2) % 3];
    for node in full {
        cluster.nodes[node].disk.set_space_limit(Some(0));
    }
    // Writes before that would use up the space for deletes.
    retry("the leader knows of the shortage", || {
        let space = cluster.nodes[leader].node().core().quorum_space();
        (space.level == SpaceLevel::DeletesOnly).then_some(())
    });
    let error = wait_for_refusal(&cluster);
    assert!(
        error.message.contains("deletes only") && error.message.contains("Free space"),
        "{error}"
    );
    assert!(
        full.iter()
            .any(|node| error.message.contains(&cluster.nodes[*node].identity.name)),
        "{error}"
    );
    // All kinds of reads still work.
    let node = cluster.leader();
    assert!(node.on(node.node().read(Consistency::Linearizable)).is_ok());
    retry("a delete is accepted", || {
        delete_key(&cluster, "first").ok()
    });
    // Killed and started again on disks that are still full.
    for node in full {
        cluster.nodes[node].kill();
        let disk = LosingDisk::new();
        disk.set_space_limit(Some(0));
        cluster.nodes[node].restart_on(disk);
    }
    retry("a delete is accepted", || {
        delete_key(&cluster, "second").ok()
    });
    wait_for_refusal(&cluster);
    for node in full {
        assert_takes_part(&cluster.nodes[node]);
        cluster.nodes[node].disk.set_space_limit(None);
    }
    cluster.write("after", &VALUE);
    cluster.assert_equal();
    cluster.close();
}

/// All nodes share one disk, as in a local trial, so a leadership transfer would not help.
#[simulated]
fn a_full_cluster_keeps_its_leader_and_recovers() {
    let cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    let leader = cluster.leader();
    let term = leader.leading();
    let core = leader.node().core();
    // The followers go first: the leader would hand over to one that has not reported its shortage
    // yet.
    for node in cluster
        .nodes
        .iter()
        .filter(|node| node.identity.raft_id != leader.identity.raft_id)
    {
        node.disk.set_space_limit(Some(0));
        let reported = || {
            core.peers
                .spaces
                .level(node.identity.raft_id.0, Duration::MAX)
        };
        retry("the leader knows of its shortage", || {
            reported().filter(|level| *level != SpaceLevel::Normal)
        });
    }
    leader.disk.set_space_limit(Some(0));
    retry("the watchdog has noticed", || {
        (core.peers.spaces.own().level != SpaceLevel::Normal).then_some(())
    });
    assert_eq!(core.successor_with_space(), None);
    wait_for_refusal(&cluster);
    assert_eq!(
        cluster.leader().leading(),
        term,
        "leadership does not move to another full node"
    );
    for node in &cluster.nodes {
        node.disk.set_space_limit(None);
    }
    cluster.write("after", &VALUE);
    cluster.assert_equal();
    cluster.close();
}

/// The leader cannot tell voters that are down from voters that only it does not hear.
#[simulated]
#[ignore = "long"]
fn a_leader_whose_quorum_needs_a_full_disk_for_silent_voters_hands_over() {
    let mut cluster = TestCluster::start(5);
    cluster.write("before", b"x");
    let leader = cluster.leader_index();
    let term = cluster.nodes[leader].node().core().term();
    let full = (leader + 1) % 5;
    let silent = [2, 3].map(|step| (leader + step) % 5);
    for index in silent {
        cluster.nodes[index].kill();
    }
    cluster.nodes[full].disk.set_space_limit(Some(0));
    retry("the other voter with space has had its turn", || {
        (cluster.nodes[leader].node().core().term() > term).then_some(())
    });

    cluster.nodes[full].disk.set_space_limit(None);
    for index in silent {
        cluster.nodes[index].restart();
    }
    cluster.close();
}

/// Changes of the catalog fill the journals of the followers, which have no other space.
#[simulated]
#[ignore = "long"]
fn a_full_quorum_changes_the_catalog_until_its_journals_are_full() {
    let cluster = TestCluster::start(3);
    cluster.write("before", b"x");
    let leader = cluster.leader();
    let full = [1, 2].map(|step| &cluster.nodes[(cluster.leader_index() + step) % 3]);
    let take_all_space = || {
        for node in full {
            node.disk.set_space_limit(Some(0));
            node.engine().keep_free(u64::MAX);
            node.disk.set_space_limit(Some(0));
        }
    };
    retry("the leader knows that they are full", || {
        take_all_space();
        (leader.node().core().quorum_space().level == SpaceLevel::Full).then_some(())
    });
    let change = |number: usize, value_bytes: usize| {
        let entry = put(CATALOG_TREE, &number.to_string(), &"v".repeat(value_bytes));
        let mark = delete(CATALOG_TREE, FREES_SPACE_KEY);
        leader.on(leader.node().system_txn(txn(vec![entry, mark])))
    };
    let unmarked = delete_key(&cluster, "before").unwrap_err();
    assert_eq!(unmarked.reason, reason::DISK_FULL);
    let too_large = change(0, 200_000).unwrap_err();
    assert_eq!(too_large.reason, reason::DISK_FULL);

    let mut changes = 0;
    let refusal = loop {
        take_all_space();
        match change(changes, 60_000) {
            Ok(_) => changes += 1,
            Err(error) => break error,
        }
    };
    assert!(changes > 0, "{refusal}");
    assert_eq!(refusal.reason, reason::DISK_FULL, "{refusal}");
    for node in full {
        assert_takes_part(node);
        node.disk.set_space_limit(None);
    }
    cluster.write("after", &VALUE);
    cluster.assert_equal();
    cluster.close();
}
