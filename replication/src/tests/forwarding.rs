//! Writes through the followers of a real cluster. `node/forward` tests the stream alone.

use std::sync::Arc;
use std::time::Duration;

use calamus_kernel::simulated;
use parking_lot::Mutex;

use super::cluster::{TREE, TestCluster, TestNode, retry};
use crate::election::transfer;
use crate::error::{Outcome, reason};
use crate::test_requests::{add, get, put, txn, value_at};

/// Writes through a follower until it uses its stream.
fn open_stream(follower: &TestNode) {
    let on_streams = || follower.node().forwarding_stats().on_streams;
    let before = on_streams();
    retry("a write takes the stream", || {
        follower.put("first", b"x").ok()?;
        (on_streams() > before).then_some(())
    });
}

#[simulated]
fn the_stream_keeps_the_rules_of_a_single_call() {
    let cluster = TestCluster::start(2);
    let follower = &cluster.nodes[1];
    open_stream(follower);
    let calls = follower.node().forwarding_stats().single_calls;

    let of_system_tree = || txn(vec![put("$other", "k", "v")]);
    let refused = follower.on(follower.node().txn(of_system_tree()));
    assert_eq!(refused.unwrap_err().outcome, Outcome::NotCommitted);
    let allowed = follower.on(follower.node().system_txn(of_system_tree()));
    assert_ne!(allowed.unwrap().txn_id, 0);

    let large = "v".repeat(200_000);
    cluster.write("large", large.as_bytes());
    let read = follower.on(follower.node().txn(txn(vec![get(TREE, "large")])));
    assert_eq!(value_at(&read.unwrap(), 0), Some(large));

    let leader = cluster.leader();
    leader.on(leader.node().freeze(true));
    assert_eq!(follower.put("k", b"x").unwrap_err().reason, reason::FROZEN);
    leader.on(leader.node().freeze(false));

    assert_eq!(follower.node().forwarding_stats().single_calls, calls);
    cluster.close();
}

/// Each write adds 1 to a key of its own, so a second run would show.
#[simulated]
fn every_outcome_is_true_while_the_leader_hands_over_or_dies() {
    const WRITERS: usize = 8;
    const WRITES: usize = 40;
    let mut cluster = TestCluster::start(3);
    open_stream(&cluster.nodes[2]);
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    for writer in 0..WRITERS {
        let node = cluster.nodes[2].node().clone();
        let outcomes = Arc::clone(&outcomes);
        drop(cluster.nodes[2].spawn(async move {
            for write in 0..WRITES {
                let key = format!("{writer}-{write}");
                let answer = node.txn(txn(vec![add(TREE, &key, 1)])).await;
                let outcome = answer.map(drop).map_err(|error| error.outcome);
                outcomes.lock().push((key, outcome));
                tokio::time::sleep(Duration::from_millis(1 + writer as u64 % 3)).await;
            }
        }));
    }
    let after = |count: usize| {
        let has_ended = || (outcomes.lock().len() >= count).then_some(());
        retry("the writes end", has_ended);
    };

    after(WRITERS * WRITES / 4);
    let first = &cluster.nodes[0];
    first
        .on(transfer::to_named(first.node().core(), "n2"))
        .unwrap();
    after(WRITERS * WRITES / 2);
    // The next writes stay in flight until the kill.
    cluster.nodes[0].disk.hang_syncs(true);
    cluster.nodes[1].disk.hang_syncs(true);
    let waits = || cluster.nodes[1].node().merger_stats().in_flight > 0;
    retry("a batch is in flight", || waits().then_some(()));
    cluster.nodes[1].kill();
    cluster.nodes[0].disk.hang_syncs(false);
    after(WRITERS * WRITES);

    cluster.write("after", b"x");
    let outcomes = std::mem::take(&mut *outcomes.lock());
    for (key, outcome) in &outcomes {
        let stored = cluster.leader().get(key);
        let count = stored.map_or(0, |bytes| i64::from_le_bytes(bytes.try_into().unwrap()));
        let possible = match outcome {
            Ok(()) => 1..=1,
            Err(Outcome::NotCommitted) => 0..=0,
            Err(Outcome::Unknown) => 0..=1,
        };
        assert!(possible.contains(&count), "{key}: {outcome:?}, {count}");
    }
    assert!(
        outcomes
            .iter()
            .any(|(_, outcome)| *outcome == Err(Outcome::Unknown))
    );
    let stats = cluster.nodes[2].node().forwarding_stats();
    assert!(
        stats.on_streams as usize > WRITERS * WRITES / 4,
        "{stats:?}"
    );
    cluster.close();
}
