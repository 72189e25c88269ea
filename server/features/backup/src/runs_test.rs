//! Runs that meet a fault, or are cut short.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_disk::SimDisk;
use calamus_disk::sim::{Fault, Trouble};
use calamus_engine::backup::{BackupOptions, DirectoryStore};
use calamus_host::backups::findings::Standing;
use calamus_kernel::simulated;
use calamus_replication::disk_reads::blocking;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::*;
use crate::rig_test::{CLIENT, Rig, TARGET, assert_says, logged, until};

/// Executes one run on a blocking thread.
async fn execute(
    rig: &Rig,
    backups: &Backups,
    kind: RunKind,
    is_cancelled: bool,
) -> Result<(), RunError> {
    let mut run = rig.runs.begin(TARGET, kind, move || is_cancelled)?;
    let engine = rig.engine().clone();
    let backups = backups.clone();
    blocking(move || work(&mut run, &engine, &backups, kind, RETRY, &mut |_| {})).await
}

/// A continuous backup that has taken its full backup.
struct Following {
    is_cancelled: Arc<AtomicBool>,
    task: JoinHandle<Result<(), RunError>>,
}

impl Following {
    async fn start(rig: &Rig) -> Following {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let flag = is_cancelled.clone();
        let job = rig.job(RunKind::Follow, CLIENT);
        let run = job.begin(&rig.runs, move || flag.load(Ordering::Relaxed));
        let run = run.await.unwrap();
        let task = tokio::spawn(job.serve(run, |_| {}));
        until("there is a backup", || rig.saved_txn().is_some()).await;
        Following { is_cancelled, task }
    }
}

#[simulated]
async fn a_run_without_a_kind_is_invalid() {
    let rig = Rig::start().await;
    let result = execute(&rig, &rig.backups(), RunKind::Unspecified, false).await;
    let Err(RunError::Invalid(why)) = result else {
        panic!("{result:?}");
    };
    assert_says(why, "full, incremental or follow");
    assert_eq!(rig.saved_txn(), None);
}

#[simulated]
async fn a_backup_succeeds_although_it_cannot_remove_an_interrupted_one() {
    let rig = Rig::start().await;
    let disk = SimDisk::new(0);
    let store = DirectoryStore::new(Arc::new(disk.clone()), Path::new("/share"));
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    let back_up = |is_cancelled| execute(&rig, &backups, RunKind::Incremental, is_cancelled);
    back_up(false).await.unwrap();
    let txn_id = rig.put(1).await;
    back_up(true).await.unwrap_err();

    let leftover = backups.list().unwrap().leftovers.remove(0).id;
    disk.plan(Trouble::new(Fault::FailSync).of(leftover.as_str()));
    back_up(false).await.unwrap();
    let catalog = backups.list().unwrap();
    assert_eq!(catalog.newest().unwrap().end.txn_id, txn_id);
    assert_eq!(catalog.leftovers.len(), 1);
    assert_eq!(logged("cannot remove an interrupted backup").len(), 1);

    back_up(false).await.unwrap();
    assert!(backups.list().unwrap().leftovers.is_empty());
}

#[simulated]
async fn a_continuous_backup_waits_while_its_location_is_unusable() {
    let rig = Rig::start().await;
    let following = Following::start(&rig).await;
    let trouble = || rig.runs.now().unwrap().trouble;
    let unusable = Standing::Unusable("mount the share".to_owned());

    rig.set_standing(unusable.clone());
    until("it reports why", || trouble() == "mount the share").await;
    let txn_id = rig.put(1).await;
    sleep(3 * RETRY).await;
    assert!(rig.saved_txn() < Some(txn_id));

    rig.set_standing(Standing::Owner);
    until("it resumes", || trouble().is_empty()).await;
    assert_eq!(rig.saved_txn(), Some(txn_id));

    // It cannot archive the last commits, so it does not end with a success.
    rig.set_standing(unusable);
    until("it reports why again", || !trouble().is_empty()).await;
    following.is_cancelled.store(true, Ordering::Relaxed);
    let error = following.task.await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "mount the share");
}

#[simulated]
async fn a_continuous_backup_archives_all_commits_of_an_engine_that_closes() {
    let rig = Rig::start().await;
    let following = Following::start(&rig).await;
    let txn_id = rig.put(1).await;
    rig.node.shutdown(false).await.unwrap();
    let result = following.task.await.unwrap();
    assert!(matches!(result, Err(RunError::Ending)), "{result:?}");
    let catalog = rig.catalog();
    let newest = catalog.newest().unwrap();
    assert_eq!((newest.end.txn_id, newest.sealed), (txn_id, true));
}

#[simulated]
async fn a_cancelled_continuous_backup_begins_no_full_one_and_warns_of_the_commits_that_it_lacks() {
    let rig = Rig::start().await;
    let result = execute(&rig, &rig.backups(), RunKind::Follow, true).await;
    result.unwrap();
    assert!(rig.catalog().leftovers.is_empty());
    assert_eq!(rig.saved_txn(), None);
    assert_eq!(logged(NOT_DRAINED).len(), 1);

    // This commit makes the chain long, so the one after it needs a full backup.
    let mut large_txn = None;
    let runtime = tokio::runtime::Handle::current();
    let mut run = rig.runs.begin(TARGET, RunKind::Follow, || false).unwrap();
    let full = rig.back_up_unchecked();
    let inner = rig.clone();
    let follow = move || {
        let mut notify = |event| {
            if let Event::Saved(saved) = event {
                large_txn = Some(saved.txn_id);
                runtime.block_on(inner.put(1));
                inner.runs.end(Duration::ZERO);
            }
        };
        let (engine, backups) = (inner.engine(), inner.backups());
        work(
            &mut run,
            engine,
            &backups,
            RunKind::Follow,
            RETRY,
            &mut notify,
        )
        .unwrap();
        large_txn
    };
    let following = tokio::task::spawn_blocking(follow);
    sleep(RETRY).await;
    rig.put(full.stored_bytes as usize).await;
    let large_txn = following.await.unwrap();
    assert_eq!(rig.saved_txn(), large_txn);
    assert_eq!(rig.catalog().chains.len(), 1);
    assert_eq!(logged(NOT_DRAINED).len(), 2);
}
