//! A failure of the store is an error. A missing or damaged object is not.

use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_disk::{Disk, LockMode, SimDisk, Trouble};
use parking_lot::Mutex;

use super::rig_test::{
    BackupWorkload, MapStore, TestClock, ignore_progress, new_engine, open_backups, small,
};
use super::{
    BackupError, BackupId, BackupReport, BackupStore, Backups, ChainError, Keep, ObjectInfo,
    ObjectLock, ObjectWriter, RestoreError, StoreError,
};

const KEY: &str = "key-1";
const KEEP_ONE: Keep = Keep {
    budget: None,
    chains: Some(1),
    age: None,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Call {
    Read,
    Lock,
    KeyOf,
}

/// A store with one key, in which one kind of call fails for the objects whose names have a suffix.
#[derive(Default)]
struct FaultyStore {
    objects: MapStore,
    fault: Mutex<Option<(Call, &'static str, StoreError)>>,
}

impl FaultyStore {
    fn check(&self, call: Call, name: &str) -> Result<(), StoreError> {
        match &*self.fault.lock() {
            Some((failing, suffix, error)) if *failing == call && name.ends_with(*suffix) => {
                Err(error.clone())
            }
            _ => Ok(()),
        }
    }
}

impl BackupStore for FaultyStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        self.objects.create(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.objects.put(name, bytes)
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        self.check(Call::Read, name)?;
        self.objects.read(name, offset, length)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.objects.list(prefix)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.objects.delete(name)
    }

    fn lock(&self, name: &str, mode: LockMode) -> Result<Option<ObjectLock>, StoreError> {
        self.check(Call::Lock, name)?;
        self.objects.lock(name, mode)
    }

    fn key_ids(&self) -> Vec<String> {
        vec![KEY.to_owned()]
    }

    fn key_of(&self, name: &str) -> Result<Option<String>, StoreError> {
        self.check(Call::KeyOf, name)?;
        Ok(Some(KEY.to_owned()))
    }
}

fn outage() -> StoreError {
    StoreError::Other {
        operation: "a request",
        name: String::new(),
        message: "timed out".into(),
    }
}

fn is_outage(error: &ChainError) -> bool {
    matches!(error, ChainError::Store(StoreError::Other { .. }))
}

fn not_found() -> StoreError {
    StoreError::NotFound {
        name: String::new(),
    }
}

fn damaged() -> StoreError {
    StoreError::Damaged {
        name: String::new(),
        what: "it does not decrypt".into(),
    }
}

struct Rig {
    store: Arc<FaultyStore>,
    backups: Backups,
    time: TestClock,
    workload: BackupWorkload,
}

impl Rig {
    fn new() -> Self {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let store = Arc::new(FaultyStore::default());
        let time = TestClock::default();
        let backups = Backups::with(store.clone(), Arc::new(time.clone()), small());
        let workload = BackupWorkload::new(new_engine(&disk, 9), 5);
        Self {
            store,
            backups,
            time,
            workload,
        }
    }

    fn with_interrupted_backup() -> Self {
        let rig = Self::new();
        let stopped = rig
            .backups
            .full(&rig.workload.engine, &mut |_| ControlFlow::Break(()));
        assert!(matches!(stopped, Err(BackupError::Stopped)));
        rig
    }

    fn full(&self) -> Result<BackupReport, BackupError> {
        self.backups
            .full(&self.workload.engine, &mut ignore_progress)
    }

    fn add_chain(&mut self) -> BackupId {
        self.workload.change(1, &self.time);
        self.full().unwrap().backup.unwrap().backup_id()
    }

    fn fail(&self, call: Call, suffix: &'static str, error: StoreError) {
        *self.store.fault.lock() = Some((call, suffix, error));
    }

    fn heal(&self) {
        *self.store.fault.lock() = None;
    }
}

#[test]
fn a_backup_whose_progress_is_lost_or_damaged_starts_again() {
    for call in [Call::KeyOf, Call::Read] {
        for error in [not_found(), damaged()] {
            let rig = Rig::with_interrupted_backup();
            rig.fail(call, "progress", error);
            assert!(!rig.full().unwrap().resumed, "{call:?}");
            assert!(rig.backups.verify(&mut ignore_progress).unwrap().is_sound());
        }
    }
}

#[test]
fn a_backup_whose_progress_cannot_be_fetched_fails_and_resumes_later() {
    for call in [Call::KeyOf, Call::Read] {
        let rig = Rig::with_interrupted_backup();
        rig.fail(call, "progress", outage());
        let error = rig.full().unwrap_err();
        assert!(
            matches!(&error, BackupError::Chain(error) if is_outage(error)),
            "{error}"
        );
        rig.heal();
        assert!(rig.full().unwrap().resumed, "{call:?}");
    }
}

/// An operator retires a key if no backup needs it.
#[test]
fn an_outage_does_not_hide_the_key_of_a_backup() {
    let mut rig = Rig::new();
    let id = rig.add_chain();
    rig.fail(Call::KeyOf, "", outage());
    assert!(is_outage(&rig.backups.keys_of(&id).unwrap_err()));
    rig.heal();
    assert_eq!(rig.backups.keys_of(&id).unwrap(), [KEY]);
}

#[test]
fn an_outage_is_not_reported_as_a_damaged_backup() {
    let mut rig = Rig::new();
    rig.add_chain();
    rig.fail(Call::Read, "part-000001", outage());
    let error = rig.backups.verify(&mut ignore_progress).unwrap_err();
    assert!(
        matches!(&error, RestoreError::Chain(error) if is_outage(error)),
        "{error}"
    );
}

#[test]
fn without_locks_a_reader_continues_and_an_expiry_removes_nothing() {
    let mut rig = Rig::new();
    let oldest = rig.add_chain();
    rig.add_chain();
    let sound = rig.backups.verify(&mut ignore_progress).unwrap();
    let before = rig.store.list("").unwrap();

    rig.fail(Call::Lock, "", outage());
    assert_eq!(rig.backups.verify(&mut ignore_progress).unwrap(), sound);
    assert!(is_outage(&rig.backups.expire(KEEP_ONE, false).unwrap_err()));
    assert_eq!(rig.store.list("").unwrap(), before);

    rig.heal();
    let report = rig.backups.expire(KEEP_ONE, false).unwrap();
    assert!(report.removed.contains(&oldest));
}

#[test]
fn an_expiry_skips_a_chain_that_another_expiry_has_removed() {
    let mut rig = Rig::new();
    rig.add_chain();
    let newest = rig.add_chain();
    rig.fail(Call::Lock, "", not_found());
    let report = rig.backups.expire(KEEP_ONE, false).unwrap();
    assert_eq!(
        (report.removed, report.kept, report.being_read),
        (vec![], vec![newest], None)
    );
}

#[test]
fn the_listing_of_a_directory_fails_rather_than_omits_a_file_that_it_cannot_open() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let store = open_backups(&disk, "/backups", &TestClock::default()).store;
    store.put("folder/object", b"bytes").unwrap();
    sim.plan(Trouble::too_many_open_files().of("object"));
    let error = store.list("").unwrap_err();
    assert!(matches!(error, StoreError::Storage(_)), "{error}");
    assert_eq!(store.list("").unwrap().len(), 1);
}
