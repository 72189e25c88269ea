use calamus_kernel::simulated;

use super::*;
use crate::rig_test::{CLIENT, Rig, assert_says};

#[simulated]
async fn without_a_quorum_a_client_gets_a_backup_and_a_node_that_needs_every_commit_does_not() {
    let rig = Rig::start().await;
    let txn_id = rig.put(1).await;
    rig.node.halt();

    let result = rig.request(Purpose::CatchUp).await;
    let Err(RunError::Backup(BackupError::Peer(why))) = result else {
        panic!("{result:?}");
    };
    assert_says(why, "no quorum confirms");
    assert_eq!(rig.saved_txn(), None);

    rig.request(CLIENT).await.unwrap();
    assert_eq!(rig.saved_txn(), Some(txn_id));
}

#[simulated]
async fn a_backup_that_is_ahead_of_the_node_is_never_continued() {
    let rig = Rig::start().await;
    let clone = rig.clone_cluster().await;
    clone.put(1).await;
    let ahead = clone.back_up_unchecked();
    let by_log_alone = rig.backups().list_for(rig.engine());
    assert!(by_log_alone.is_ok(), "the node may just lag");

    let result = rig.request(CLIENT).await;
    let Err(RunError::Backup(BackupError::OtherHistory(id))) = result else {
        panic!("{result:?}");
    };
    assert_eq!(id, ahead.id);

    // Without a quorum, the node cannot tell another history from its own lag.
    rig.node.halt();
    let result = rig.request(CLIENT).await;
    let Err(RunError::Backup(BackupError::Refused(why))) = result else {
        panic!("{result:?}");
    };
    assert_says(why, "cannot catch up now; use another node");

    let catalog = rig.catalog();
    assert_eq!(catalog.newest(), Some(&ahead));
    assert!(catalog.leftovers.is_empty());
}
