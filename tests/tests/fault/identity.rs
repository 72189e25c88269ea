//! A wiped node must rejoin with a new raft id. It has lost the entries it acknowledged, so it must
//! not vote or count towards a quorum under the old id. A control test shows that keeping the id
//! loses data.

use calamus_tests::acknowledged::{DOCUMENTS, Ledger};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::fail_points::differs;
use super::setup;

const WRITES: usize = 50;

/// The leader and one follower acknowledge writes while the other follower is down. Then the
/// first follower is wiped and the leader is killed. Only the old leader has the writes, so no
/// other node may win an election. Returns whether writes were lost.
async fn loses_what_a_wiped_node_acknowledged(keeps_its_raft_id: bool) -> bool {
    let kept = if keeps_its_raft_id { "kept" } else { "no" };
    let mut cluster = Cluster::start(setup().environment("CALAMUS_PLANTED_RAFT_ID", kept)).await;
    let leader = cluster.leader().await;
    let wiped = cluster.others(leader)[0];
    let lagging = cluster.others(leader)[1];
    let old = cluster.status_now(wiped).await.raft_id;
    // A frozen node would later read the writes from its socket.
    cluster.kill(lagging);
    let mut ledger = Ledger::default();
    for number in 0..WRITES {
        let key = format!("key {number}");
        let value = format!("value {number}");
        // Retry, because the quorum is lost while one of its two nodes is delayed.
        let written = || cluster.put_to(leader, DOCUMENTS, &key, value.clone().into());
        let txn_id = until("a write succeeds", LIMIT, async || written().await.ok()).await;
        ledger.note(key, value.as_bytes(), txn_id);
    }
    cluster.wipe(wiped);
    cluster.kill(leader);
    cluster.restart(lagging);
    cluster.rejoin(wiped, lagging);
    let back = until("the wiped node answers", LIMIT, async || {
        cluster.status(wiped).await
    })
    .await;
    assert_eq!(back.raft_id == old, keeps_its_raft_id);
    if keeps_its_raft_id {
        // The empty node votes for the lagging node.
        cluster.leader_other_than(leader).await;
    }
    cluster.restart(leader);
    let lost = differs(&cluster, &ledger).await;
    if lost {
        cluster.abandon();
    } else {
        cluster.ready(wiped).await;
        cluster.voters().await;
        cluster.close(&ledger).await;
    }
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn wiping_a_node_loses_no_acknowledged_write() {
    assert!(
        !loses_what_a_wiped_node_acknowledged(false).await,
        "acknowledged writes are lost"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn reusing_a_raft_id_after_a_wipe_loses_writes() {
    assert!(
        loses_what_a_wiped_node_acknowledged(true).await,
        "nothing is lost: the test above proves nothing"
    );
}
