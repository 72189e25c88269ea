use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::SimDisk;
use calamus_engine::backup::{BackupOptions, ChainError, DirectoryStore, StoreError};
use calamus_kernel::simulated;
use calamus_proto::v1::RunKind;
use calamus_replication::disk_reads::blocking;

use super::*;
use crate::rig_test::{CLIENT, Rig, TARGET, assert_says, logged};

const PEER_FAILED: &str = "a node cannot continue the chain";

#[simulated]
async fn an_unreachable_peer_is_asked_again_before_a_full_backup_reports_the_gap() {
    let rig = Rig::start().await;
    rig.purge(rig.back_up_unchecked().end.next_index()).await;
    rig.add_absent_member().await;

    rig.request(CLIENT).await.unwrap();
    let failures = logged(PEER_FAILED);
    assert_eq!(failures.len(), ROUNDS);
    assert_says(&failures[0], "no connection to");
    assert_eq!(rig.catalog().chains.len(), 2);
    let (_, gap) = rig.site.found(TARGET).gap.unwrap();
    assert_says(gap, "cannot be restored");
}

/// A full backup would give up the frames, which the peer may still have.
#[simulated]
async fn a_full_location_is_an_error_and_no_fault_of_the_peer() {
    let rig = Rig::start().await;
    let disk = SimDisk::new(0);
    let store = DirectoryStore::new(Arc::new(disk.clone()), Path::new("/share"));
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    let mut proceed = |_| ControlFlow::Continue(());
    let full = backups.full(rig.engine(), &mut proceed).unwrap();
    rig.purge(full.backup.unwrap().end.next_index()).await;
    rig.add_absent_member().await;

    disk.set_space_limit(Some(0));
    let job = rig.job(RunKind::Incremental, CLIENT);
    let result = blocking(move || job.checks().prepare(&backups, &mut proceed)).await;
    let Err(RunError::Backup(BackupError::Chain(ChainError::Store(error)))) = result else {
        panic!("{result:?}");
    };
    assert!(matches!(error, StoreError::Storage(error) if error.is_no_space()));
    assert!(logged(PEER_FAILED).is_empty());
}
