//! Readers and expiries that meet in one directory, and what killed writers leave there.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, LockMode, RealDisk, SimDisk};

use super::rig_test::{
    BackupWorkload, TestClock, ignore_progress, new_engine, node, open_backups, restore_options,
};
use super::{BackupId, Backups, ExpireReport, Keep, RestorePoint};

const KEEP_ONE: Keep = Keep {
    budget: None,
    chains: Some(1),
    age: None,
};

/// Three chains in a real directory.
struct ThreeChains {
    folder: tempfile::TempDir,
    time: TestClock,
    workload: BackupWorkload,
    backups: Backups,
    fulls: Vec<BackupId>,
}

fn memory() -> Arc<dyn Disk> {
    Arc::new(SimDisk::new(1))
}

impl ThreeChains {
    fn new() -> ThreeChains {
        let folder = tempfile::tempdir().unwrap();
        let time = TestClock::default();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let backups = open_backups(&disk, folder.path().to_str().unwrap(), &time);
        let workload = BackupWorkload::new(new_engine(&memory(), 9), 5);
        let mut rig = ThreeChains {
            folder,
            time,
            workload,
            backups,
            fulls: Vec::new(),
        };
        for _ in 0..3 {
            rig.add_chain();
        }
        rig
    }

    fn add_chain(&mut self) {
        self.workload.change(3, &self.time);
        let report = self
            .backups
            .full(&self.workload.engine, &mut ignore_progress)
            .unwrap();
        self.fulls.push(report.backup.unwrap().backup_id());
    }

    fn expire(&self) -> ExpireReport {
        self.backups.expire(KEEP_ONE, false).unwrap()
    }
}

#[test]
fn a_restore_keeps_its_chain_and_lets_older_ones_go() {
    let rig = ThreeChains::new();
    let mut options = restore_options();
    options.upto = Some(rig.fulls[1].clone());
    let mut reports = Vec::new();
    let mut expire = |_| {
        reports.push(rig.expire());
        ControlFlow::Continue(())
    };
    rig.backups
        .restore(&memory(), Path::new("/new"), node(), &options, &mut expire)
        .unwrap();
    assert!(reports[0].removed.contains(&rig.fulls[0]));
    for report in reports {
        assert_eq!(report.being_read.as_ref(), Some(&rig.fulls[1]));
        assert_eq!(report.kept, rig.fulls[1..]);
    }
    assert_eq!(
        rig.expire().kept,
        rig.fulls[2..],
        "the lock ends with the restore"
    );
}

#[test]
fn a_verification_and_a_restore_by_time_keep_all_chains() {
    let rig = ThreeChains::new();
    let mut expiries = 0;
    let mut expire = |_| {
        assert_eq!(rig.expire().kept, rig.fulls);
        expiries += 1;
        ControlFlow::Continue(())
    };
    assert!(rig.backups.verify(&mut expire).unwrap().is_sound());
    let deep = rig.backups.verify_deep(
        &memory(),
        Path::new("/scratch"),
        &restore_options(),
        &mut expire,
    );
    assert!(deep.unwrap().is_sound());
    let mut options = restore_options();
    options.point = RestorePoint::Time(rig.workload.now().wall_micros);
    rig.backups
        .restore(&memory(), Path::new("/new"), node(), &options, &mut expire)
        .unwrap();
    assert!(expiries >= 3);
}

#[test]
fn a_seeding_keeps_its_chain_when_a_newer_one_appears() {
    let mut rig = ThreeChains::new();
    let backups = rig.backups.clone();
    let database = rig.workload.engine.database_id();
    let cluster = rig.workload.engine.identity().cluster_id;
    let mut on_piece = |_| {
        if rig.fulls.len() == 3 {
            rig.add_chain();
        }
        assert_eq!(rig.expire().kept, rig.fulls[2..]);
        ControlFlow::Continue(())
    };
    backups
        .seed(database, cluster, None, &mut on_piece)
        .unwrap();
    assert_eq!(rig.expire().kept, rig.fulls[3..]);
}

#[test]
fn a_reader_leaves_out_the_chain_that_a_stalled_expiry_holds() {
    let rig = ThreeChains::new();
    let all = rig.backups.verify(&mut ignore_progress).unwrap().backups;
    let oldest = rig.backups.list().unwrap().chains[0].backups.len() as u64;
    let lock = rig
        .backups
        .store
        .lock(&rig.fulls[0].manifest_name(), LockMode::Exclusive)
        .unwrap();
    assert!(lock.is_some());
    let report = rig.backups.verify(&mut ignore_progress).unwrap();
    assert!(report.is_sound());
    assert_eq!(report.backups, all - oldest);
}

#[test]
fn a_listing_that_meets_an_expiry_finds_no_damage() {
    let rig = ThreeChains::new();
    let catalog = rig.backups.list_reporting(&|| drop(rig.expire())).unwrap();
    assert_eq!(catalog.problems, []);
    assert_eq!(catalog.chains.len(), 1);
}

#[test]
fn a_location_without_backups_is_not_sound() {
    let backups = open_backups(&memory(), "/nothing", &TestClock::default());
    assert!(!backups.verify(&mut ignore_progress).unwrap().is_sound());
}

#[test]
fn the_next_backup_discards_unfinished_writes_and_nothing_else() {
    let mut rig = ThreeChains::new();
    let root = rig.folder.path().to_owned();
    let never_begun = root.join("20200101t000000.000000z-00000000");
    let abandoned = [
        root.join(rig.fulls[2].as_str()).join("part-000099.partial"),
        never_begun.join("progress.partial"),
    ];
    let foreign = root.join("notes/draft.partial");
    for path in abandoned.iter().chain([&foreign]) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }
    rig.add_chain();
    assert!(!abandoned[0].exists() && !never_begun.exists());
    assert!(foreign.exists());
    assert!(rig.backups.verify(&mut ignore_progress).unwrap().is_sound());
}

#[test]
fn a_chain_that_is_gone_is_not_being_read() {
    let rig = ThreeChains::new();
    rig.expire();
    assert!(!rig.backups.is_being_read(&rig.fulls[0]).unwrap());
}
