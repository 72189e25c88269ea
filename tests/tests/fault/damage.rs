//! Disk corruption on running and stopped nodes is detected, never served, and repaired from peers.

use calamus_tests::acknowledged::{Ledger, Load, cities};
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::compare;
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;

use super::{CLIENTS, LOAD_LIMIT};

/// Three nodes on real disks that scrub all data every second.
fn setup() -> Setup {
    let setup = Setup::new(env!("CARGO_BIN_EXE_calamus-fault")).flag("--checkpoint-mib", 1);
    setup.flag("--scrub-pass-s", 1).flag("--scrub-mib-s", 1000)
}

/// Waits until a node has completed `count` repairs since its start and no damage remains. Asserts
/// that it serves only correct data meanwhile.
async fn repaired(cluster: &mut Cluster, node: usize, count: u64, ledger: &Ledger) {
    let what = format!("{} has repaired what is damaged", cluster.name(node));
    until(&what, LIMIT, async || {
        cluster.assert_running();
        for tree in ledger.trees() {
            if let Ok(found) = cluster.scan_from(node, tree).await {
                ledger.compare(cluster.name(node), tree, &found);
            }
        }
        let status = cluster.status(node).await?;
        (status.damage_repaired >= count && status.damaged == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn corrupt_pages_and_frames_are_repaired_from_peers() {
    let mut cluster = Cluster::start(setup()).await;
    let load = Load::begin(&cluster.addresses(), CLIENTS, cities(500)).await;
    let ledger = load.finish(LOAD_LIMIT).await;
    cluster.equal_states().await;

    // Corrupt a page while the node is stopped, so that it has no copy in memory.
    let node = cluster.follower().await;
    cluster.terminate(node, Signal::TERM).await;
    let page = compare::damage_a_page(cluster.directory(node));
    assert!(
        !compare::report(cluster.directory(node)).is_clean(),
        "the damage to page {page} was not detected"
    );
    cluster.restart(node);
    cluster.ready(node).await;
    repaired(&mut cluster, node, 1, &ledger).await;

    // Corrupt frames on a running follower and on the leader.
    let leader = cluster.leader().await;
    // The node that has repaired its page may have won an election since.
    let repairs = if leader == node {
        [(cluster.others(leader)[0], 1), (leader, 2)]
    } else {
        [(node, 2), (leader, 1)]
    };
    for (node, count) in repairs {
        let frame = compare::damage_a_frame(cluster.directory(node));
        eprintln!("frame {frame} of {} is damaged", cluster.name(node));
        repaired(&mut cluster, node, count, &ledger).await;
    }
    cluster.close(&ledger).await;
}
