//! Copies and leaders move while a client writes: for balance, by command, and off a leaving node.

use std::collections::BTreeSet;

use calamus_proto::v1::DatabaseInfo;
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::{get, put, start};

const NAMES: [&str; 4] = ["a", "b", "c", "busy"];

/// Waits until no database moves, and each node has so many copies.
async fn spread_as(cluster: &Cluster, expected: [usize; 4]) -> Vec<DatabaseInfo> {
    until(&format!("the copies are {expected:?}"), LIMIT, async || {
        let all = cluster.client().await.databases().await.ok()?;
        let mut copies = [0; 4];
        for node in all.iter().flat_map(|database| cluster.holders(database)) {
            copies[node] += 1;
        }
        (copies == expected && all.iter().all(|one| !one.is_moving)).then_some(all)
    })
    .await
}

fn non_holder(cluster: &Cluster, database: &DatabaseInfo) -> usize {
    let holders = cluster.holders(database);
    (0..cluster.len())
        .find(|node| !holders.contains(node))
        .unwrap()
}

/// Gives all databases to one leader, and waits until every node leads again.
async fn assert_leaders_spread(cluster: &Cluster) {
    for name in NAMES {
        let admin = cluster.client_of(name).await.cluster();
        until("n1 leads", LIMIT, async || admin.transfer("n1").await.ok()).await;
    }
    until("each node leads a database", LIMIT, async || {
        let all = cluster.client().await.databases().await.ok()?;
        let leaders: BTreeSet<_> = all.iter().map(|one| one.leader.as_str()).collect();
        (leaders == BTreeSet::from(["n1", "n2", "n3"])).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_new_node_takes_load_and_a_leaving_one_gives_it_up_without_a_lost_write() {
    let mut cluster = start(&[]).await;
    for name in NAMES {
        cluster.create(name).await;
        put(&cluster.client_of(name).await, name).await;
    }
    assert_leaders_spread(&cluster).await;

    let mut load = cluster.load("busy").await;
    let fourth = cluster.grow(0).unwrap();
    cluster.joined(fourth).await.unwrap();
    for database in spread_as(&cluster, [3; 4]).await {
        let address = cluster.address(non_holder(&cluster, &database)).to_owned();
        let client = cluster.client_at(vec![address], &database.name).await;
        assert_eq!(get(&client).await, database.name);
    }

    // No copy stays where it was, so the load's client has to follow.
    let busy = cluster.settled("busy").await;
    let target = non_holder(&cluster, &busy);
    let name = cluster.name(target).to_owned();
    load.progress(10, LIMIT).await;
    cluster
        .json(&format!("database move busy --to {name}"))
        .await;
    assert_eq!(cluster.holders(&cluster.settled("busy").await), [target]);
    load.progress(10, LIMIT).await;
    until("the former copies are deleted", LIMIT, async || {
        let mut former = cluster.holders(&busy).into_iter();
        former
            .all(|node| !cluster.folder(node, &busy).exists())
            .then_some(())
    })
    .await;

    // The only copy would be lost if the node left before it has moved.
    cluster.json(&format!("cluster remove {name}")).await;
    cluster.forget(target).unwrap();
    for database in cluster.client().await.databases().await.unwrap() {
        assert!(
            !cluster.holders(&database).contains(&target),
            "{database:?}"
        );
    }
    load.progress(10, LIMIT).await;
    cluster.assert_holds("busy", &load.stop(LIMIT).await).await;
    for name in NAMES {
        assert_eq!(get(&cluster.client_of(name).await).await, name);
    }
    cluster.close_with_databases().await;
}
