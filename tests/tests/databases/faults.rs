//! Killed nodes, lost copies, a catalog without a quorum, and exceeded quotas.

use std::fs;
use std::time::{Duration, Instant};

use calamus_client::IndexDefinition;
use calamus_harness::node_status;
use calamus_proto::v1::ListReplicasRequest;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_tests::acknowledged::value;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};

use super::{BINARY, get, put, start};

async fn leader_of(cluster: &Cluster, database: &str) -> usize {
    until("a leader", LIMIT, async || {
        let leader = cluster.settled(database).await.leader;
        (!leader.is_empty()).then(|| cluster.number_of(&leader))
    })
    .await
}

async fn raft_id(cluster: &Cluster, node: usize, database: &str) -> u64 {
    until("the node's own copy answers", LIMIT, async || {
        let status = node_status(cluster.channel_to(node, database), LIMIT).await?;
        (status.name == cluster.name(node)).then_some(status.raft_id)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn kills_lose_no_write_and_lost_copies_are_filled_again() {
    let mut cluster = Cluster::start(Setup::new(BINARY).losing()).await;
    let deleted = cluster.create("deleted").await;
    let damaged = cluster.create("damaged").await;
    cluster.create("busy").await;
    let mut load = cluster.load("busy").await;
    load.progress(10, LIMIT).await;
    let victim = leader_of(&cluster, "busy").await;
    let mut lost = Vec::new();
    for name in ["deleted", "damaged"] {
        put(&cluster.client_of(name).await, name).await;
        lost.push((name, raft_id(&cluster, victim, name).await));
    }

    cluster.kill(victim);
    load.progress(10, LIMIT).await;
    cluster.leader_other_than(victim).await;
    let survivor = cluster.name(cluster.others(victim)[0]);
    let refused = cluster
        .client()
        .await
        .cluster()
        .remove(survivor, "")
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("no quorum"), "{refused}");

    fs::remove_dir_all(cluster.folder(victim, &deleted)).unwrap();
    let meta = cluster.folder(victim, &damaged).join("node.meta");
    let flipped: Vec<u8> = fs::read(&meta).unwrap().iter().map(|byte| !byte).collect();
    fs::write(&meta, flipped).unwrap();
    cluster.restart(victim);
    for (name, former_id) in lost {
        assert_eq!(get(&cluster.client_of(name).await).await, name);
        assert_ne!(raft_id(&cluster, victim, name).await, former_id);
        let holders = cluster.holders(&cluster.settled(name).await);
        assert_eq!(holders, [0, 1, 2], "the refused removal has moved nothing");
        load.progress(10, LIMIT).await;
    }

    cluster.kill_all().await;
    cluster.restart_all();
    load.progress(10, LIMIT).await;
    cluster.assert_holds("busy", &load.stop(LIMIT).await).await;
    cluster.close_with_databases().await;
}

#[tokio::test]
#[ignore = "long"]
async fn quotas_hold_and_a_database_opens_while_the_catalog_has_no_quorum() {
    let mut cluster = start(&[("--database-idle-s", "1")]).await;
    cluster
        .json("database create small --nodes n1 --max-mib 1")
        .await;
    let tree = cluster.client_of("small").await.tree("values");
    let large = value(1, 256 << 10);
    let mut stored = 0;
    let refused = loop {
        match tree.put([stored], &large).await {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
        assert!(stored < 8, "the database has twice its quota");
    };
    assert_eq!(refused.failure().reason, "quota_exceeded");
    assert!(tree.get([stored]).await.unwrap().is_none());
    put(&cluster.client().await, "another database has no quota").await;
    tree.delete([0]).await.unwrap();

    cluster
        .json("database set small --max-mib 0 --max-writes 5")
        .await;
    let larger = value(2, 1 << 20);
    until("the quota is lifted", LIMIT, async || {
        tree.put("larger", &larger).await.ok()
    })
    .await;
    // The first second's writes may come at once.
    let began = Instant::now();
    for number in 0..10 {
        tree.put([number], "small").await.unwrap();
    }
    assert!(began.elapsed() > Duration::from_millis(700));
    drop(tree);

    cluster.all_closed().await;
    cluster.kill(1);
    cluster.kill(2);
    let client = cluster.client_of("small").await;
    put(&client, "without a catalog").await;
    assert_eq!(get(&client).await, "without a catalog");
    cluster.restart(1);
    cluster.restart(2);
    cluster.close_with_databases().await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_copy_that_cannot_run_keeps_no_other_open_and_runs_once_it_is_mended() {
    let cluster = start(&[("--database-idle-s", "1")]).await;
    let shared = cluster.create("shared").await;
    cluster.json("database create alone --nodes n1").await;
    let alone = cluster.settled("alone").await;
    put(&cluster.client_of("alone").await, "kept").await;
    cluster.all_closed().await;

    // The third node's catalog now looks older than its files.
    let drop_record = cluster.folder(2, &shared).join("dropped-1");
    fs::write(&drop_record, "").unwrap();
    let meta = cluster.folder(0, &alone).join("node.meta");
    let sound = fs::read(&meta).unwrap();
    fs::write(&meta, vec![0xA5; sound.len()]).unwrap();
    assert!(
        node_status(cluster.channel_to(0, "alone"), LIMIT)
            .await
            .is_none()
    );
    fs::write(&meta, sound).unwrap();

    let through_sick_node = cluster
        .client_at(vec![cluster.address(2).to_owned()], "shared")
        .await;
    put(&through_sick_node, "on two copies").await;
    drop(through_sick_node);
    assert_eq!(get(&cluster.client_of("alone").await).await, "kept");
    cluster.all_closed().await;
    until("the list says why", LIMIT, async || {
        let mut copies = cluster.settled("shared").await.copies.into_iter();
        copies.find(|copy| copy.problem.contains("it was dropped"))
    })
    .await;

    fs::remove_file(drop_record).unwrap();
    cluster.close_with_databases().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_closed_database_seeds_a_copy_that_has_missed_too_much() {
    let mut cluster = start(&[
        ("--database-idle-s", "1"),
        ("--checkpoint-mib", "1"),
        ("--retention-mib", "1"),
    ])
    .await;
    let shop = cluster.create("shop").await;
    cluster.kill(2);
    let client = cluster.client_of("shop").await;
    for number in 0..32 {
        client
            .put("t", "large", value(number, 1 << 20))
            .await
            .unwrap();
    }
    drop(client);
    until("the running copies are closed", LIMIT, async || {
        let copies = cluster
            .client()
            .await
            .database_info("shop")
            .await
            .ok()?
            .copies;
        // A copy whose node answers too late is not listed as open either.
        let closed = copies
            .iter()
            .filter(|copy| copy.is_reachable && !copy.is_open);
        (closed.count() == 2).then_some(())
    })
    .await;

    let folder = cluster.folder(2, &shop);
    assert!(folder.join("g1").exists());
    cluster.restart(2);
    until(
        "a new generation has replaced the first, without a call",
        LIMIT,
        async || (!folder.join("g1").exists()).then_some(()),
    )
    .await;
    cluster.close_with_databases().await;
}

/// Accepts every connection, even while `node` is down.
async fn proxy(listener: std::net::TcpListener, node: String) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    while let Ok((mut caller, _)) = listener.accept().await {
        if let Ok(mut node) = tokio::net::TcpStream::connect(&node).await {
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await },
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_leader_that_dies_behind_a_proxy_is_replaced_before_its_lease_ends() {
    // A group's lease is six times the flag.
    const LEASE: Duration = Duration::from_secs(60);
    let setup = Setup::new(BINARY).flag("--election-timeout-ms", 10_000);
    let add_proxies = |cluster: &mut Cluster| {
        for node in 0..cluster.len() {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let flag = format!("--advertise={}", listener.local_addr().unwrap());
            cluster.node_mut(node).flags.push(flag);
            tokio::spawn(proxy(listener, cluster.address(node).to_owned()));
        }
    };
    let mut cluster = Cluster::start_with(setup, add_proxies).await;
    cluster.create("shop").await;
    let victim = leader_of(&cluster, "shop").await;

    cluster.kill(victim);
    let survivor = cluster.channel_to(cluster.others(victim)[0], "shop");
    until("another node leads", LEASE, async || {
        let leader = node_status(survivor.clone(), LEASE).await?.leader;
        (!leader.is_empty() && leader != cluster.name(victim)).then_some(())
    })
    .await;
    cluster.restart(victim);
    cluster.close_with_databases().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_database_learns_the_new_address_of_a_node() {
    let mut cluster = start(&[("--database-idle-s", "1")]).await;
    cluster.create("shop").await;
    cluster.all_closed().await;

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let moved = listener.local_addr().unwrap().to_string();
    tokio::spawn(proxy(listener, cluster.address(2).to_owned()));
    cluster.kill(2);
    cluster
        .node_mut(2)
        .flags
        .push(format!("--advertise={moved}"));
    cluster.restart(2);

    let client = cluster.client_of("shop").await;
    until("the group has the new address", LIMIT, async || {
        let mut first = ReplicasClient::new(cluster.channel_to(0, "shop"));
        let listed = first.list(ListReplicasRequest::default()).await.ok()?;
        let members = listed.into_inner().members;
        members.into_iter().find(|member| member.address == moved)
    })
    .await;
    put(&client, "after the move").await;
    cluster.close_with_databases().await;
}

#[tokio::test]
#[ignore = "long"]
async fn the_build_of_an_index_stops_at_the_quota_and_writes_continue() {
    let cluster = start(&[]).await;
    cluster
        .json("database create small --nodes n1 --max-mib 2")
        .await;
    let tree = cluster.client_of("small").await.tree("items");
    // Each document has 200 entries of 900 bytes.
    let tags = Vec::from_iter(0..200);
    let document = format!(r#"{{"tags": {tags:?}, "text": "{}"}}"#, "x".repeat(900));
    for key in 0..20 {
        tree.put([key], &document).await.unwrap();
    }
    let index = tree.index("by_tag");
    let fields = IndexDefinition::new().field("tags").field("text");
    index.create(fields).await.unwrap();
    let failure = index.wait_until_ready(LIMIT).await.unwrap_err();
    assert!(failure.to_string().contains("--max-mib"), "{failure}");
    until("the pages of the index are free", LIMIT, async || {
        tree.put("later", &document).await.ok()
    })
    .await;
    cluster.close_with_databases().await;
}
