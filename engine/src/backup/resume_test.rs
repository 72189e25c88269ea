//! Resuming an interrupted full backup.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, SimDisk};

use super::rig_test::{
    BackupWorkload, MapStore, TestClock, engine_options, ignore_progress, new_engine, node,
    restore_options, small, trees_of,
};
use super::{BackupError, BackupOptions, Backups, Keep};
use crate::engine::Engine;

/// Cancels a full backup under write load after `chunks` chunks. Returns `false` if it finished
/// first.
fn stopped_after(
    backups: &Backups,
    workload: &mut BackupWorkload,
    time: &TestClock,
    chunks: usize,
) -> bool {
    let engine = workload.engine.clone();
    let mut count = 0;
    let mut on_progress = |_| {
        workload.step(time);
        count += 1;
        if count > chunks {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    match backups.full(&engine, &mut on_progress) {
        Err(BackupError::Stopped) => true,
        Ok(_) => false,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn an_interrupted_backup_resumes_and_restores_the_same_state() {
    let mut resumed = 0;
    for chunks in 0..7 {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let time = TestClock::default();
        let mut workload = BackupWorkload::new(new_engine(&disk, 9), 7);
        let options = BackupOptions {
            part_bytes: 4 << 10,
            compress: false,
            ..small()
        };
        let backups = Backups::with(
            Arc::new(MapStore::default()),
            Arc::new(time.clone()),
            options,
        );
        for _ in 0..60 {
            workload.step(&time);
        }
        // A cancelled backup releases its pin. This pin plays the role of the node's retention.
        let keep = workload
            .engine
            .pin(
                "test",
                workload.engine.log_state().last.expect("not empty").index,
                u64::MAX,
            )
            .unwrap();
        workload.engine.checkpoint().unwrap();
        for again in 0..2 {
            if !stopped_after(&backups, &mut workload, &time, chunks + again) {
                break;
            }
            let catalog = backups.list().expect("readable");
            assert!(
                catalog.chains.is_empty() && catalog.problems.is_empty(),
                "{catalog:?}"
            );
            assert_eq!(
                (catalog.leftovers.len(), catalog.leftovers[0].expired),
                (1, false)
            );
        }
        drop(keep);
        let report = backups
            .full(&workload.engine, &mut ignore_progress)
            .unwrap();
        resumed += usize::from(report.resumed);
        assert!(
            backups
                .verify(&mut ignore_progress)
                .expect("readable")
                .is_sound()
        );
        assert!(
            backups.list().expect("readable").leftovers.is_empty(),
            "the backup resumed"
        );
        backups
            .restore(
                &disk,
                Path::new("/new"),
                node(),
                &restore_options(),
                &mut ignore_progress,
            )
            .expect("restored");
        let (engine, _) =
            Engine::open(disk.clone(), Path::new("/new"), engine_options()).expect("opens");
        assert!(trees_of(&engine) == workload.now().trees, "{chunks} chunks");
    }
    assert!(resumed >= 5, "{resumed} were resumed");
}

#[test]
fn a_backup_that_cannot_resume_restarts_and_reports_why() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&disk, 9), 7);
    let backups = Backups::with(
        Arc::new(MapStore::default()),
        Arc::new(time.clone()),
        small(),
    );
    for _ in 0..60 {
        workload.step(&time);
    }
    workload.engine.checkpoint().unwrap();
    assert!(stopped_after(&backups, &mut workload, &time, 3));
    let id = backups.list().expect("readable").leftovers[0].id.clone();
    // Write until the frames after the backup's checkpoint are purged.
    for _ in 0..400 {
        workload.step(&time);
    }
    workload.engine.checkpoint().unwrap();
    let report = backups
        .full(&workload.engine, &mut ignore_progress)
        .unwrap();
    assert!(!report.resumed);
    let why = report.begun_anew_because.unwrap();
    assert!(
        why.contains(id.as_str()) && why.contains("the journal begins with frame"),
        "{why}"
    );
    let catalog = backups.list().expect("readable");
    assert_eq!((catalog.chains.len(), &catalog.leftovers[0].id), (1, &id));
    // The leftover is older than the newest backup, so it can never resume.
    assert_eq!(
        backups.expire(Keep::default(), true).unwrap().removed,
        std::slice::from_ref(&id)
    );
    backups.remove_leftover(&id).unwrap();
    assert!(backups.list().expect("readable").leftovers.is_empty());
    assert!(
        backups
            .remove_leftover(&catalog.chains[0].full().backup_id())
            .is_err(),
        "no leftover"
    );
}

#[test]
fn a_backup_whose_parts_another_writer_has_removed_fails_and_leaves_nothing() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&disk, 9), 7);
    let store = Arc::new(MapStore::default());
    let options = BackupOptions {
        part_bytes: 4 << 10,
        compress: false,
        ..small()
    };
    let backups = Backups::with(store.clone(), Arc::new(time.clone()), options);
    for _ in 0..60 {
        workload.step(&time);
    }
    workload.engine.checkpoint().unwrap();
    let mut remove_all = |_| {
        store.0.lock().clear();
        ControlFlow::Continue(())
    };
    let result = backups.full(&workload.engine, &mut remove_all);
    assert!(matches!(result, Err(BackupError::Taken(_))), "{result:?}");
    assert!(store.0.lock().is_empty());
}
