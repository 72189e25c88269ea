//! The main job of Calamus, at the smallest sizes that show it. These tests belong to the quick tier
//! although they take some seconds. Their siblings try the same with more data and more faults.

use calamus_tests::acknowledged::{Ledger, Load, cities, values};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::{CLIENTS, LOAD_LIMIT, setup};

async fn load_cities(cluster: &Cluster, count: usize) -> Ledger {
    let load = Load::begin(&cluster.addresses(), CLIENTS, cities(count)).await;
    let ledger = load.finish(LOAD_LIMIT).await;
    assert!(ledger.acknowledged() > count / 2, "most writes commit");
    ledger
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_commit_and_one_does_not() {
    let mut cluster = Cluster::start(setup()).await;
    let survivor = cluster.leader().await;
    let followers = cluster.others(survivor);

    cluster.kill(followers[0]);
    let ledger = load_cities(&cluster, 20).await;
    cluster.kill(followers[1]);
    let alone = cluster.put_to(survivor, "other", "k", "v".into()).await;
    assert!(alone.is_err(), "a minority has committed: {alone:?}");

    for follower in followers {
        cluster.restart(follower);
    }
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_loses_no_write_and_all_files_end_equal() {
    let mut cluster = Cluster::start(setup()).await;
    let mut load = Load::begin(&cluster.addresses(), CLIENTS, values("value", 100)).await;
    load.reach(50, LOAD_LIMIT).await;

    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.leader_other_than(leader).await;
    load.progress(50, LOAD_LIMIT).await;

    cluster.restart(leader);
    let ledger = load.stop(LOAD_LIMIT).await;
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_is_seeded() {
    let mut cluster = Cluster::start(setup().flag("--retention-mib", 0)).await;
    let wiped = cluster.follower().await;
    cluster.wipe(wiped);

    // Once the journal's beginning is gone, only a seeding can fill a new node.
    let load = Load::begin(&cluster.addresses(), 1, values("value", 100_000)).await;
    let host = until("the journal's beginning is purged", LIMIT, async || {
        let leader = cluster.leader_now().await?;
        cluster.status(leader).await?.purged.map(|_| leader)
    })
    .await;
    let ledger = load.stop(LOAD_LIMIT).await;

    cluster.rejoin(wiped, host);
    cluster.voters().await;
    let generation = cluster.status_now(wiped).await.generation;
    assert!(generation > 1, "the node was not seeded");
    cluster.close(&ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_has_lost_all_its_disks_is_restored_from_a_backup() {
    let backups = tempfile::tempdir().unwrap();
    let place = backups.path().join("cold").display().to_string();
    let config = backups.path().join("node.toml");
    let target = format!("[backup.targets.cold]\nurl = 'file://{place}'");
    std::fs::write(&config, target).unwrap();
    let mut cluster = Cluster::start(setup().flag("--config", config.display())).await;
    let ledger = load_cities(&cluster, 50).await;
    let leader = cluster.address(cluster.leader().await).to_owned();
    let backup = format!("backup full --target cold --node {leader}");
    cluster.json(&backup).await;

    for node in 0..cluster.len() {
        cluster.wipe(node);
    }
    let directory = cluster.directory(0).display();
    let address = cluster.address(0);
    let restore = format!("restore --from {place} --to {directory} --name n1 --listen {address}");
    cluster.json(&restore).await;

    // The restored cluster has another id, so it may not write to the old backups.
    std::fs::write(&config, "").unwrap();
    cluster.restart(0);
    cluster.ready(0).await;
    for node in cluster.others(0) {
        cluster.rejoin(node, 0);
    }
    cluster.voters().await;
    cluster.close(&ledger).await;
}
