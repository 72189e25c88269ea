//! Heartbeats count on slow links and slow disks, and wake no more than they must.

use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_kernel::simulated;
use calamus_proto::raft::v1 as wire;
use calamus_proto::raft::v1::append_response;
use calamus_proto::raft::v1::raft_client::RaftClient;
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};

use super::cluster::{TIMEOUT, TestCluster, retry};
use super::rounds::leader_of_scripted;
use super::support::CLUSTER;
use crate::options::NodeConfig;
use crate::test_requests::{put, txn};
use crate::types;

#[simulated]
fn a_late_response_counts_from_the_time_of_its_heartbeat() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let runtime = Runtime::new().expect("threads");
    let config = NodeConfig::default();
    let delay = config.heartbeat_interval * 4;
    let (node, peers) = leader_of_scripted(root.path(), config, &runtime);
    for peer in &peers {
        peer.delay_heartbeats(delay);
    }
    // Every heartbeat from then on is delayed, and no append is in flight any more.
    let all_are_late = Instant::now() + delay * 3;
    retry("a late response counts", || {
        let answered = Instant::now() - node.node().parts().age()?;
        (answered > all_are_late).then_some(())
    });
    let age = node.node().parts().age().expect("a quorum has answered");
    assert!(age >= delay, "the leader claims an age of {age:?}");
}

#[simulated]
fn a_heartbeat_waits_only_for_the_sync_of_the_entry_that_it_names() {
    // No sync counts as hung, and the leader stays.
    let config = NodeConfig {
        election_timeout: TIMEOUT * 2..TIMEOUT * 4,
        ..NodeConfig::default()
    };
    let cluster = TestCluster::start_with(2, &config);
    let (leader, follower) = (&cluster.nodes[0], &cluster.nodes[1]);
    cluster.write("before", b"x");
    let durable = follower.engine().log_state().durable;
    follower.disk.hang_syncs(true);
    let writer = leader.node().clone();
    drop(leader.spawn(async move { writer.txn(txn(vec![put("t", "k", "v")])).await }));
    let unsynced = retry("the follower has accepted the entry", || {
        let last = follower.engine().log_state().last;
        (last > durable).then_some(last)
    });

    let heartbeat = |previous: Option<LogId>, limit| {
        let from = leader.identity.raft_id;
        let to = follower.identity.raft_id;
        let request = wire::AppendRequest {
            envelope: Some(types::envelope(CLUSTER, from, to)),
            vote: Some(types::vote_to_wire(&leader.node().core().metrics().vote)),
            previous: previous.map(types::plain_log_id_to_wire),
            ..Default::default()
        };
        leader.on(async {
            let address = format!("http://{}", follower.identity.advertise);
            let mut client = RaftClient::connect(address).await.expect("it listens");
            let response = timeout(limit, client.heartbeat(request)).await.ok()?;
            response.expect("it is valid").into_inner().result
        })
    };
    let for_durable = heartbeat(durable, TIMEOUT);
    let for_unsynced = heartbeat(unsynced, Duration::from_millis(300));
    follower.disk.hang_syncs(false);

    let log_id = durable.map(types::plain_log_id_to_wire);
    let matching = append_response::Result::Matching(wire::Matching { log_id });
    assert_eq!(for_durable, Some(matching));
    assert_eq!(for_unsynced, None, "a crash would lose this entry");
    // The held entry must not commit while the nodes stop.
    cluster.write("after", b"y");
    cluster.close();
}

#[simulated]
fn a_follower_whose_sync_hangs_is_no_successor() {
    let cluster = TestCluster::start(3);
    let core = cluster.nodes[0].node().core();
    cluster.nodes[1].disk.hang_syncs(true);
    cluster.write("unsynced", b"x");
    let successor = || core.successor_except(&[103].into());
    retry("it is no successor", || successor().is_none().then_some(()));
    cluster.nodes[1].disk.hang_syncs(false);
    retry("it answers again", successor);
    cluster.close();
}

#[simulated]
fn an_idle_follower_wakes_its_core_only_for_heartbeats_and_signals_no_change_of_role() {
    const HEARTBEATS: usize = 20;
    let cluster = TestCluster::start(2);
    let follower = &cluster.nodes[1];
    let core = follower.node().core();
    let mut role = core.watch();
    let mut metrics = core.raft.metrics();
    // The core publishes its metrics each time that it has woken up.
    let mut contacts = Vec::new();
    follower.on(async {
        core.changed(&mut role).await;
        while contacts.len() < HEARTBEATS {
            metrics.changed().await.expect("the core runs");
            contacts.push(metrics.borrow_watched().last_leader_contact);
        }
    });
    contacts.dedup();
    assert!(contacts.len() > HEARTBEATS * 3 / 4, "{contacts:?}");
    assert_eq!(core.changed(&mut role).now_or_never(), None);
    cluster.close();
}
