use std::fs;

use calamus_engine::backup::BackupError;
use calamus_kernel::simulated;

use super::*;
use crate::rig_test::{CLIENT, Rig, assert_says, logged, until};

const UNSAVED: &str = "a copy leaves without a backup of its journal";

/// Asserts that a backup is refused for this reason, and writes nothing.
async fn assert_refused(rig: &Rig, part: &str) {
    let result = rig.request(CLIENT).await;
    let Err(RunError::Backup(BackupError::Refused(why))) = result else {
        panic!("{result:?}");
    };
    assert_says(&why, part);
    assert_eq!(rig.runs.last().unwrap().error, why);
    assert_eq!(rig.saved_txn(), None);
}

#[simulated]
async fn a_scheduled_target_takes_no_backup_without_the_marker_of_the_cluster() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    let path = rig.path_of(MARKER);
    let marker = fs::read(&path).unwrap();

    fs::remove_file(&path).unwrap();
    assert_refused(&rig, "lacks the cluster's `calamus-location`; try again").await;
    rig.set_standing(Standing::Unusable("mount the share".to_owned()));
    assert_refused(&rig, "mount the share").await;

    fs::create_dir(&path).unwrap();
    assert_refused(&rig, "cannot read the backup location").await;

    fs::remove_dir(&path).unwrap();
    fs::write(&path, marker).unwrap();
    rig.set_standing(Standing::Owner);
    rig.request(CLIENT).await.unwrap();
    assert!(rig.saved_txn().is_some());
}

#[simulated]
async fn an_empty_location_on_another_mount_takes_no_backup_until_the_operator_confirms_it() {
    let rig = Rig::start().await;
    rig.remember_other_mount().await;
    assert_refused(&rig, "seems not to be mounted: it was on nfs4 at /share").await;

    fs::write(rig.path_of(MARKER), "").unwrap();
    rig.request(CLIENT).await.unwrap();
    assert!(rig.saved_txn().is_some());
}

#[simulated]
async fn a_copy_leaves_with_a_warning_if_the_backup_of_its_journal_fails_or_is_late() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.request(CLIENT).await.unwrap();
    let txn_id = rig.put(1).await;
    save_journal(&rig.site, &rig.runs, true).await;
    let saved_txn = rig.saved_txn();
    assert!(saved_txn >= Some(txn_id));
    assert!(logged(UNSAVED).is_empty());

    rig.claim_for_other_node().await;
    let began = Instant::now();
    save_journal(&rig.site, &rig.runs, true).await;
    assert_eq!(began.elapsed().as_secs(), LEAVING_LIMIT.as_secs());
    assert_says(&logged(UNSAVED)[0], "it has not ended in time");
    until("the run is cancelled", || rig.runs.now().is_none()).await;
    let stopped = BackupError::Stopped.to_string();
    assert_eq!(rig.runs.last().unwrap().error, stopped);

    rig.node.halt();
    save_journal(&rig.site, &rig.runs, true).await;
    assert_says(&logged(UNSAVED)[1], "no quorum confirms");
    assert_eq!(rig.saved_txn(), saved_txn);
}

#[simulated]
async fn a_requested_backup_of_a_clone_waits_for_the_renewal_of_its_original_and_is_refused() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.set_standing(Standing::Starting);
    let original = async {
        sleep(START_LIMIT - 2 * START_POLL).await;
        let stored = marker::read_marker(&rig.location).unwrap();
        let mut renewed = stored.intact().unwrap();
        renewed.serial += 1;
        renewed.token = "of the original".to_owned();
        marker::write_marker(&rig.location, &renewed).unwrap();
    };
    let clone = assert_refused(&rig, "another history of this cluster");
    tokio::join!(original, clone);
}
