//! Continuous backups: deadlines, takeover by another writer, and shutdown.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_disk::{Disk, SimDisk};

use super::rig_test::{
    BackupWorkload, MapStore, TestClock, engine_options, ignore_progress, new_engine, node,
    restore_options, small, trees_of,
};
use super::store::{ObjectInfo, ObjectWriter, StoreError};
use super::{BackupError, BackupOptions, BackupStore, Backups, Followed, WhyFull};
use crate::engine::Engine;

const EVERY: Duration = Duration::from_secs(5);
const NO_WAIT: Duration = Duration::ZERO;

struct FollowRig {
    disk: Arc<dyn Disk>,
    time: TestClock,
    workload: BackupWorkload,
    store: Arc<MapStore>,
    backups: Backups,
}

fn rig() -> FollowRig {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&disk, 9), 5);
    let store = Arc::new(MapStore::default());
    let backups = Backups::with(
        store.clone(),
        Arc::new(time.clone()),
        BackupOptions {
            compress: false,
            ..small()
        },
    );
    workload.change(100, &time);
    backups
        .full(&workload.engine, &mut ignore_progress)
        .unwrap();
    FollowRig {
        disk,
        time,
        workload,
        store,
        backups,
    }
}

/// Restores the newest state. Returns its trees and the number of backups read.
fn restored(rig: &FollowRig, name: &str) -> (super::rig_test::Trees, usize) {
    let path = Path::new(name);
    let report = rig
        .backups
        .restore(
            &rig.disk,
            path,
            node(),
            &restore_options(),
            &mut ignore_progress,
        )
        .expect("restored");
    let (engine, _) = Engine::open(rig.disk.clone(), path, engine_options()).expect("opens");
    (trees_of(&engine), report.backups.len())
}

#[test]
fn commits_are_archived_within_the_interval() {
    let mut rig = rig();
    let backups = rig.backups.clone();
    let mut follower = backups
        .follow(&rig.workload.engine, EVERY)
        .unwrap()
        .expect("an increment can follow");
    assert_eq!(follower.step(NO_WAIT).unwrap(), Followed::Nothing);
    let mut saved_at = rig.time.0.lock().0;
    let mut saves = 0;
    for round in 0..40 {
        rig.workload.step(&rig.time);
        loop {
            match follower.step(NO_WAIT).unwrap() {
                Followed::Nothing if follower.next_index() == rig.workload.engine.stable_end() => {
                    break;
                }
                Followed::Nothing => {}
                Followed::Saved(end) => {
                    saves += 1;
                    let at = rig.time.0.lock().0;
                    assert!(
                        at - saved_at < EVERY + Duration::from_secs(4),
                        "round {round}: {at:?} {saved_at:?}"
                    );
                    saved_at = at;
                    if end.index
                        == rig
                            .workload
                            .engine
                            .applied()
                            .log_id
                            .map(|last| last.index.0)
                    {
                        let (found, used) = restored(&rig, &format!("/at{round}"));
                        assert!(
                            found == rig.workload.now().trees && used == 2,
                            "a full backup and one growing increment"
                        );
                    }
                }
                Followed::FullDue(WhyFull::ChainIsLong {
                    increment_bytes,
                    full_bytes,
                }) => {
                    assert!(increment_bytes > full_bytes / 2);
                    assert!(
                        rig.backups
                            .verify(&mut ignore_progress)
                            .expect("readable")
                            .is_sound()
                    );
                    assert!(saves > 2, "{saves} saves");
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
        if follower.is_idle() {
            saved_at = rig.time.0.lock().0;
        }
    }
    panic!("the chain never got long");
}

#[test]
fn the_next_backup_seals_a_growing_increment_and_its_follower_stops() {
    let mut rig = rig();
    let backups = rig.backups.clone();
    let mut follower = backups
        .follow(&rig.workload.engine, EVERY)
        .unwrap()
        .expect("an increment can follow");
    rig.workload.change(1, &rig.time);
    let mut step = || follower.step(NO_WAIT).unwrap();
    while step() == Followed::Nothing {
        rig.time.pass(EVERY);
    }
    // Simulate a crash between writing a part and writing its manifest.
    let catalog = rig.backups.list().expect("readable");
    let grows = &catalog.chains[0].newest().manifest;
    assert!(!grows.sealed);
    let id = grows.backup_id();
    let next = grows.parts.len() + 1;
    let name = id.part_name(next);
    rig.store
        .put(&name, &super::chunk::part_header(&id, next))
        .unwrap();
    assert!(
        rig.backups
            .verify(&mut ignore_progress)
            .expect("readable")
            .is_sound()
    );
    let before = rig.workload.now().clone();
    assert!(restored(&rig, "/crashed").0 == before.trees);

    rig.workload.change(2, &rig.time);
    let next = rig
        .backups
        .incremental(&rig.workload.engine, &mut ignore_progress)
        .unwrap()
        .backup
        .unwrap();
    assert_eq!(next.parent.expect("an increment").id, id.as_str());
    assert!(
        rig.store.read(&name, 0, 1).is_err(),
        "the unlisted part was deleted"
    );
    assert!(
        rig.backups
            .verify(&mut ignore_progress)
            .expect("readable")
            .is_sound()
    );
    assert!(restored(&rig, "/next") == (rig.workload.now().trees.clone(), 3));
    rig.time.pass(EVERY);
    let taken = std::iter::repeat_with(|| follower.step(NO_WAIT))
        .find(Result::is_err)
        .unwrap();
    assert!(matches!(taken, Err(BackupError::Taken(of)) if of == id.as_str()));
}

#[test]
fn closing_the_engine_archives_all_commits_and_seals_the_backup() {
    let mut rig = rig();
    let backups = rig.backups.clone();
    let mut follower = backups
        .follow(&rig.workload.engine, EVERY)
        .unwrap()
        .expect("an increment can follow");
    rig.workload.change(1, &rig.time);
    rig.workload.engine.close();
    let mut steps = std::iter::repeat_with(|| follower.step(NO_WAIT).unwrap());
    let ended = steps.find(|followed| !matches!(followed, Followed::Nothing | Followed::Saved(_)));
    assert_eq!(ended, Some(Followed::Closed));
    let catalog = rig.backups.list().expect("readable");
    assert!(catalog.chains[0].newest().manifest.sealed);
    assert!(restored(&rig, "/end").0 == rig.workload.now().trees);
}

/// Fails to create an object once, when it is told to.
struct FailingStore {
    behind: Arc<MapStore>,
    fails_next: AtomicBool,
}

impl BackupStore for FailingStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        if self.fails_next.swap(false, Ordering::Relaxed) {
            return Err(StoreError::Other {
                operation: "create",
                name: name.to_owned(),
                message: "the bucket is down".to_owned(),
            });
        }
        self.behind.create(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.behind.put(name, bytes)
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        self.behind.read(name, offset, length)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.behind.list(prefix)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.behind.delete(name)
    }
}

#[test]
fn a_follower_repeats_its_first_error_and_the_next_backup_has_its_frames() {
    let mut rig = rig();
    let store = Arc::new(FailingStore {
        behind: rig.store.clone(),
        fails_next: AtomicBool::new(false),
    });
    let backups = Backups::with(store.clone(), Arc::new(rig.time.clone()), small());
    let follower = backups.follow(&rig.workload.engine, EVERY).unwrap();
    let mut follower = follower.expect("an increment can follow");
    rig.workload.change(1, &rig.time);

    store.fails_next.store(true, Ordering::Relaxed);
    let first = follower.step(NO_WAIT).and_then(|_| follower.end());
    let first = first.unwrap_err().to_string();
    assert!(first.contains("the bucket is down"), "{first}");
    assert_eq!(follower.end().unwrap_err().to_string(), first);
    assert_eq!(follower.step(NO_WAIT).unwrap_err().to_string(), first);

    drop(follower);
    let engine = &rig.workload.engine;
    backups.incremental(engine, &mut ignore_progress).unwrap();
    assert!(restored(&rig, "/next").0 == rig.workload.now().trees);
}

#[test]
fn a_follower_starts_no_increment_after_another_writer_has_continued_its_parent() {
    let mut rig = rig();
    let engine = rig.workload.engine.clone();
    let mut follower = rig.backups.follow(&engine, NO_WAIT).unwrap().unwrap();
    rig.workload.change(1, &rig.time);
    rig.backups
        .incremental(&engine, &mut ignore_progress)
        .unwrap();

    let before = rig.store.list("").unwrap();
    let error = follower.step(NO_WAIT).unwrap_err();
    assert!(matches!(error, BackupError::Taken(_)), "{error}");
    assert_eq!(rig.store.list("").unwrap(), before);
}

#[test]
fn a_follower_does_not_bring_back_an_increment_that_was_removed() {
    let mut rig = rig();
    let engine = rig.workload.engine.clone();
    let mut follower = rig.backups.follow(&engine, NO_WAIT).unwrap().unwrap();
    let before = rig.store.0.lock().clone();
    rig.workload.change(1, &rig.time);
    assert!(matches!(follower.step(NO_WAIT), Ok(Followed::Saved(_))));

    *rig.store.0.lock() = before.clone();
    let error = follower.end().unwrap_err();
    assert!(matches!(error, BackupError::Taken(_)), "{error}");
    assert!(*rig.store.0.lock() == before);
}
