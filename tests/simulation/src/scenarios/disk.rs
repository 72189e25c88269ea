//! Queued writes that end late or short, and renames that are not durable. `cluster/renames.rs` checks
//! each of those renames.

use std::io::IoSlice;
use std::time::Duration;

use calamus_disk::sim::Call;
use calamus_disk::{Disk, OpenMode};
use calamus_kernel::simulated;
use calamus_proto::v1::CreateDatabaseRequest;
use tokio::time::sleep;

use super::{
    assert_everywhere, close, kill, leader, peers_of, put, restart, start, start_with, until,
};
use crate::cluster::named::{FOLDER, catalog, folder_of};
use crate::cluster::{cluster, directory};
use crate::load::connect;
use crate::plan::Plan;

#[simulated]
async fn a_start_waits_for_the_write_of_the_killed_process() {
    const WRITE_TIME: Duration = Duration::from_secs(4);
    start("").await;
    let client = connect().await;
    let follower = peers_of(leader().await)[0];
    follower.state().disk_faults.kills_in_write = Some(WRITE_TIME);
    until("the follower is killed", async || {
        put(&client, "before").await;
        follower
            .state()
            .disk_faults
            .kills_in_write
            .is_none()
            .then_some(())
    })
    .await;

    sleep(WRITE_TIME / 2).await;
    assert!(follower.state().process.is_some());
    assert!(!follower.state().has_reported, "it has opened its journal");
    put(&client, "after").await;
    assert_everywhere("key", "after").await;
    close().await;
}

/// The damaged file is not among those that move, so the next start has a reason to begin a second refill.
#[simulated]
async fn an_interrupted_refill_keeps_the_damaged_files_in_one_folder() {
    start("").await;
    let client = connect().await;
    put(&client, "before").await;
    assert_everywhere("key", "before").await;
    let follower = peers_of(leader().await)[0];
    // By then it has recorded its peers.
    sleep(Duration::from_secs(2)).await;
    kill(follower);
    let disk = follower.state().disk.clone();
    let home = disk
        .open(&directory().join("home"), OpenMode::Write)
        .unwrap();
    home.write_at(&[IoSlice::new(&[0; 40])], 0).unwrap();
    follower.state().had_rot = true;

    let sync = disk.stall(Call::SyncDirectory, "damaged-1");
    follower.state().down_until = Duration::ZERO;
    let first = directory().join("damaged-1");
    let is_moved = async || disk.exists(&first.join("vote")).unwrap().then_some(());
    until("the files are renamed", is_moved).await;
    kill(follower);
    drop(sync);

    restart(follower).await;
    assert_everywhere("key", "before").await;
    let disk = follower.state().disk.clone();
    assert_eq!(disk.list_dir(&first).unwrap(), ["g1", "node.meta", "vote"]);
    assert!(!disk.exists(&directory().join("damaged-2")).unwrap());
}

#[simulated]
async fn short_writes_are_durable_when_they_are_acknowledged() {
    let plan = Plan {
        short_writes: 0.5,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let client = connect().await;
    for value in 0..=9 {
        put(&client, &value.to_string()).await;
    }
    for member in cluster().members() {
        member.cut_power(Duration::ZERO);
    }
    assert_everywhere("key", "9").await;
    close().await;
}

#[simulated]
async fn no_power_cut_loses_the_files_that_a_refill_sets_aside() {
    start("").await;
    put(&connect().await, "value").await;
    let follower = peers_of(leader().await)[0];
    kill(follower);
    follower.state().had_rot = true;
    let disk = follower.state().disk.clone();
    let vote = disk
        .open(&directory().join("vote"), OpenMode::Write)
        .unwrap();
    vote.write_zeros(0, vote.len().unwrap()).unwrap();

    restart(follower).await;
    assert_everywhere("key", "value").await;
    let kept = directory().join("damaged-1/node.meta");
    assert!(follower.state().disk.exists(&kept).unwrap());
    close().await;
}

#[simulated]
async fn no_power_cut_brings_back_half_of_a_copy_whose_deletion_was_interrupted() {
    let plan = Plan {
        has_databases: true,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let admin = connect().await;
    let mut request = CreateDatabaseRequest::default();
    request.name = "shop".to_owned();
    let id = admin.create_database(request).await.unwrap().id;
    admin.drop_database(&id, None).await.unwrap();
    until("all holders have confirmed the drop", async || {
        let entry = catalog().get(&id).cloned()?;
        let mut holders = entry.holders.iter();
        holders
            .all(|holder| holder.confirmed_drops == 1)
            .then_some(())
    })
    .await;

    let follower = peers_of(leader().await)[0];
    let disk = follower.state().disk.clone();
    let _stall = disk.stall(Call::SyncDirectory, FOLDER);
    admin
        .drop_database(&id, Some(Duration::ZERO))
        .await
        .unwrap();
    until("the folder is renamed", async || {
        disk.list_dir(&folder_of(&id)).err()
    })
    .await;
    follower.kill();
    until("the entry is gone", async || {
        catalog().get(&id).is_none().then_some(())
    })
    .await;
    close().await;
}
