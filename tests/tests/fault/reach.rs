//! Tests use `--reach` to put proxies between nodes, so all peer traffic must honour it.

use std::net::TcpListener;
use std::time::Duration;

use calamus_harness::Node;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{StatusRequest, TransferRequest};
use calamus_tests::acknowledged::{DOCUMENTS, Ledger};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::setup;

const VALUE_BYTES: usize = 30_000;
/// Without failover probes, no election starts before twice this time has passed, and the test
/// does not wait that long.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(40);
const _: () = assert!(2 * ELECTION_TIMEOUT.as_secs() > LIMIT.as_secs());

async fn put(cluster: &Cluster, node: usize, ledger: &mut Ledger, key: String) {
    let value = vec![b'v'; VALUE_BYTES];
    let txn_id = until("a write succeeds", LIMIT, async || {
        cluster
            .put_to(node, DOCUMENTS, &key, value.clone().into())
            .await
            .ok()
    })
    .await;
    ledger.note(key, &value, txn_id);
}

/// No node is reachable at its advertised address. Joins, appends, forwarded writes and membership
/// changes, read points, status requests, seeding and failure detection must therefore all use
/// `--reach`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn all_peer_traffic_uses_the_reach_addresses() {
    // The nodes advertise these ports, where every call hangs because no connection is ever
    // accepted.
    let dead_ends = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let setup = setup()
        .flag("--retention-mib", 0)
        .flag("--election-timeout-ms", ELECTION_TIMEOUT.as_millis());
    let mut fourth = None;
    let hide = |cluster: &mut Cluster| {
        let fourth = fourth.insert(Node::new(cluster.home(), "n4").expect("a free port"));
        let reach = |node: &Node| format!("--reach={}={}", node.name(), node.address());
        let routes: Vec<String> = cluster
            .nodes()
            .iter()
            .chain([&*fourth])
            .map(reach)
            .collect();
        for (number, dead_end) in dead_ends.iter().enumerate() {
            let node = if number < 3 {
                cluster.node_mut(number)
            } else {
                &mut *fourth
            };
            node.flags.clone_from(&routes);
            node.flags[number] = format!(
                "--advertise={}",
                dead_end.local_addr().expect("it is bound")
            );
        }
    };
    let mut cluster = Cluster::start_with(setup, hide).await;
    let mut ledger = Ledger::default();
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;

    put(&cluster, follower, &mut ledger, "forwarded".to_owned()).await;
    let read = cluster
        .get_from(follower, DOCUMENTS, b"forwarded")
        .await
        .expect("the leader is asked for a read point");
    assert!(read.entry.is_some());
    let mut asked = ClusterClient::connect(format!("http://{}", cluster.address(follower)))
        .await
        .expect("the node listens");
    // Retry, because a member that answers late counts as unreachable.
    until("the follower reaches all three nodes", LIMIT, async || {
        let all = asked
            .status(StatusRequest { all_nodes: true })
            .await
            .expect("the node responds")
            .into_inner()
            .members;
        (all.len() == 3 && all.iter().all(|node| !node.unreachable)).then_some(())
    })
    .await;
    let to = cluster.name(follower).to_owned();
    until(
        "the leader accepts a forwarded transfer",
        LIMIT,
        async || {
            let answer = asked
                .transfer(TransferRequest { to: to.clone() })
                .await
                .ok()?;
            (answer.into_inner().leader == to).then_some(())
        },
    )
    .await;
    let leader = cluster.leader_other_than(leader).await;

    let mut writes = 0;
    while cluster.status_now(leader).await.purged.is_none() {
        put(&cluster, leader, &mut ledger, format!("key {writes}")).await;
        writes += 1;
    }
    let joins = cluster
        .adopt(fourth.expect("created above"))
        .expect("the node is added");
    cluster.rejoin(joins, leader);
    cluster.voters().await;
    let seeded = cluster.status_now(joins).await;
    assert!(seeded.generation > 1, "the node was not seeded");

    cluster.kill(leader);
    cluster.leader_other_than(leader).await;
    cluster.restart(leader);
    cluster.voters().await;
    cluster.close(&ledger).await;
}
