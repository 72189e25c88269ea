//! Restores that are stopped, or that meet a backup which is missing, damaged or inconsistent.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, SimDisk};

use super::rig_test::{
    BackupWorkload, MapStore, Moment, TestClock, ignore_progress, new_engine, node,
    restore_options, small,
};
use super::{
    BackupId, BackupProgress, BackupStore, Backups, ChainError, Manifest, OnProgress, RestoreError,
    RestoreOptions, RestorePoint, RestoreReport, Stage,
};
use crate::engine::Engine;

/// A full backup without frames, and an increment of several chunks.
struct OneChain {
    store: Arc<MapStore>,
    backups: Backups,
    full: Manifest,
    increment: Manifest,
    /// The states from the end of the full backup on.
    moments: Vec<Moment>,
}

impl OneChain {
    fn new() -> Self {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let time = TestClock::default();
        let store = Arc::new(MapStore::default());
        let mut options = small();
        // Each frame gets a chunk of its own.
        options.chunk_bytes = 1;
        let backups = Backups::with(store.clone(), Arc::new(time.clone()), options);
        let mut workload = BackupWorkload::new(new_engine(&disk, 9), 5);
        let engine = workload.engine.clone();
        workload.change(3, &time);
        engine.checkpoint().unwrap();
        let full = backups.full(&engine, &mut ignore_progress).unwrap();

        let first = workload.moments.len() - 1;
        workload.change(4, &time);
        let increment = backups
            .extend(&engine, &backups.list().unwrap(), &mut ignore_progress)
            .unwrap();
        assert_eq!(increment.full_because, None);
        Self {
            store,
            backups,
            full: full.backup.unwrap(),
            increment: increment.backup.unwrap(),
            moments: workload.moments.split_off(first),
        }
    }

    /// Restores onto a new disk. A failed restore must not leave a database.
    fn restore_with(
        &self,
        options: &RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, RestoreError> {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(2));
        let path = Path::new("/new");
        let restored = self
            .backups
            .restore(&disk, path, node(), options, on_progress);
        assert_eq!(restored.is_ok(), Engine::exists(&*disk, path).unwrap());
        restored
    }

    fn restore(
        &self,
        point: RestorePoint,
        upto: Option<BackupId>,
    ) -> Result<RestoreReport, RestoreError> {
        let options = RestoreOptions {
            point,
            upto,
            ..restore_options()
        };
        self.restore_with(&options, &mut ignore_progress)
    }

    fn last_part(&self) -> String {
        self.increment
            .backup_id()
            .part_name(self.increment.parts.len())
    }

    fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.store.read(name, 0, usize::MAX).unwrap();
        edit(&mut bytes);
        self.store.put(name, &bytes).unwrap();
    }

    fn replace_manifest(&self, manifest: &Manifest) {
        let name = manifest.backup_id().manifest_name();
        self.store.put(&name, &manifest.encode()).unwrap();
    }
}

#[track_caller]
fn assert_damaged(restored: Result<RestoreReport, RestoreError>, name: &str, reason: &str) {
    let Err(RestoreError::Chain(ChainError::Damaged { object, what })) = restored else {
        panic!("{restored:?}")
    };
    assert_eq!(object, name);
    assert!(what.contains(reason), "{what}");
}

#[test]
fn a_restore_can_be_stopped_while_it_verifies() {
    let mut stop = |progress: BackupProgress| match progress.stage {
        Stage::Verify => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    };
    let restored = OneChain::new().restore_with(&restore_options(), &mut stop);
    assert!(
        matches!(restored, Err(RestoreError::Stopped)),
        "{restored:?}"
    );
}

#[test]
fn a_named_backup_that_is_damaged_or_unknown_is_not_replaced_by_another() {
    let rig = OneChain::new();
    let part = rig.last_part();
    rig.store.delete(&part).unwrap();
    let restore_upto = |id| rig.restore(RestorePoint::End, Some(id));
    assert_damaged(
        restore_upto(rig.increment.backup_id()),
        &part,
        "it is missing",
    );

    let unknown = BackupId::parse("20200101t000000.000000z-00000000").unwrap();
    let error = restore_upto(unknown.clone()).unwrap_err();
    assert!(
        matches!(&error, RestoreError::Point(what) if what.contains(unknown.as_str())),
        "{error}"
    );
    assert_eq!(
        restore_upto(rig.full.backup_id()).unwrap().restored,
        rig.full.end
    );
}

#[test]
fn a_part_of_intact_chunks_must_also_have_the_hash_in_its_manifest() {
    let mut rig = OneChain::new();
    rig.increment.parts.last_mut().unwrap().hash ^= 1;
    rig.replace_manifest(&rig.increment);
    assert_damaged(
        rig.restore(RestorePoint::End, None),
        &rig.last_part(),
        "the hash in the manifest",
    );
}

#[test]
fn a_part_that_shrinks_after_the_listing_is_damaged() {
    let rig = OneChain::new();
    let part = rig.last_part();
    let mut shrink = |_| {
        rig.edit(&part, |bytes| bytes.truncate(50));
        ControlFlow::Continue(())
    };
    assert_damaged(
        rig.restore_with(&restore_options(), &mut shrink),
        &part,
        "it ends after 50 of",
    );
}

#[test]
fn pages_of_another_txn_than_their_manifest_names_are_not_restored() {
    let mut rig = OneChain::new();
    rig.full.start.txn_id += 1;
    rig.full.end.txn_id += 1;
    rig.replace_manifest(&rig.full);
    let error = rig
        .restore(RestorePoint::End, Some(rig.full.backup_id()))
        .unwrap_err();
    assert!(
        matches!(&error, RestoreError::Differs(what) if what.contains("page 0 is at txn")),
        "{error}"
    );
}

#[test]
fn damage_in_an_increment_takes_only_the_moments_that_need_it() {
    let rig = OneChain::new();
    let part = rig.last_part();
    rig.edit(&part, |bytes| *bytes.last_mut().unwrap() ^= 1);
    let restore_at = |moment: &Moment| rig.restore(RestorePoint::Time(moment.wall_micros), None);

    let early = &rig.moments[1];
    assert_eq!(restore_at(early).unwrap().restored.digest, early.digest.0);
    // Only the last record shows how long this state lasted.
    let late = &rig.moments[rig.moments.len() - 2];
    assert_damaged(restore_at(late), &part, "does not match its checksum");
}
