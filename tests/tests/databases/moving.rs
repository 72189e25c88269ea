//! Copies and leaders move while a client writes: for balance, by command, and off a leaving node.

use std::collections::BTreeSet;

use calamus_proto::v1::DatabaseInfo;
use calamus_tests::wait::{LIMIT, until};

use crate::rig::{Rig, get, put};

const NAMES: [&str; 4] = ["a", "b", "c", "busy"];

/// Waits until no database moves, and each node has so many copies.
async fn spread_as(rig: &Rig, expected: [usize; 4]) -> Vec<DatabaseInfo> {
    until(&format!("the copies are {expected:?}"), LIMIT, async || {
        let all = rig.admin.databases().await.ok()?;
        let mut copies = [0; 4];
        for node in all.iter().flat_map(|database| rig.holders(database)) {
            copies[node] += 1;
        }
        (copies == expected && all.iter().all(|one| !one.is_moving)).then_some(all)
    })
    .await
}

fn non_holder(rig: &Rig, database: &DatabaseInfo) -> usize {
    let holders = rig.holders(database);
    (0..rig.len()).find(|node| !holders.contains(node)).unwrap()
}

/// Gives all databases to one leader, and waits until every node leads again.
async fn assert_leaders_spread(rig: &Rig) {
    for name in NAMES {
        let cluster = rig.client_of(name).await.cluster();
        until("n1 leads", LIMIT, async || {
            cluster.transfer("n1").await.ok()
        })
        .await;
    }
    until("each node leads a database", LIMIT, async || {
        let all = rig.admin.databases().await.ok()?;
        let leaders: BTreeSet<_> = all.iter().map(|one| one.leader.as_str()).collect();
        (leaders == BTreeSet::from(["n1", "n2", "n3"])).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_takes_load_and_a_leaving_one_gives_it_up_without_a_lost_write() {
    let mut rig = Rig::start(&[]).await;
    for name in NAMES {
        rig.create(name).await;
        put(&rig.client_of(name).await, name).await;
    }
    assert_leaders_spread(&rig).await;

    let mut load = rig.load("busy").await;
    let fourth = rig.grow(0).unwrap();
    rig.joined(fourth).await.unwrap();
    for database in spread_as(&rig, [3; 4]).await {
        let address = rig.address(non_holder(&rig, &database)).to_owned();
        let client = rig.client_at(vec![address], &database.name).await;
        assert_eq!(get(&client).await, database.name);
    }

    // No copy stays where it was, so the load's client has to follow.
    let busy = rig.settled("busy").await;
    let target = non_holder(&rig, &busy);
    let name = rig.name(target).to_owned();
    load.progress(10, LIMIT).await;
    rig.json(&format!("database move busy --to {name}")).await;
    assert_eq!(rig.holders(&rig.settled("busy").await), [target]);
    load.progress(10, LIMIT).await;
    until("the former copies are deleted", LIMIT, async || {
        let mut former = rig.holders(&busy).into_iter();
        former
            .all(|node| !rig.folder(node, &busy).exists())
            .then_some(())
    })
    .await;

    // The only copy would be lost if the node left before it has moved.
    rig.json(&format!("cluster remove {name}")).await;
    rig.forget(target).unwrap();
    for database in rig.admin.databases().await.unwrap() {
        assert!(!rig.holders(&database).contains(&target), "{database:?}");
    }
    load.progress(10, LIMIT).await;
    rig.assert_holds("busy", &load.stop(LIMIT).await).await;
    for name in NAMES {
        assert_eq!(get(&rig.client_of(name).await).await, name);
    }
    rig.close().await;
}
