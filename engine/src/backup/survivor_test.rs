//! Recovery from a survivor either creates a new cluster with the whole journal, or leaves the
//! directory unchanged.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::LogId;
use calamus_disk::{CrashChoice, Disk, DiskFile, DiskInFront, OpenMode, SimDisk};

use super::crash_test::{as_disk, at_every_moment};
use super::rig_test::{
    BackupWorkload, TestClock, engine_options, ignore_progress, new_engine, node, trees_of,
};
use super::{RestoreError, examine, recover};
use crate::engine::rig_test::{append, check, commit};
use crate::engine::{Engine, OpenError, Paths, StoredVote, VOTE_SLOT_BYTES, Vote};
use crate::journal::{Frame, FrameKind, Payload};
use crate::offline::check_directory;
use crate::store::slots::SlotFile;

const DIRECTORY: &str = "/db";

/// Crashes a node before it learns that its last transaction has committed. Returns its disk and
/// the expected trees, which include that transaction.
fn crashed_node(time: &TestClock) -> (SimDisk, super::rig_test::Trees) {
    let disk = SimDisk::new(1);
    let mut workload = BackupWorkload::new(new_engine(&as_disk(&disk), 9), 11);
    workload.change(40, time);
    loop {
        workload.change(1, time);
        let left = disk.crash(CrashChoice::KeepAll);
        let found = examine(&as_disk(&left), Path::new(DIRECTORY)).expect("readable");
        if found.undecided_txns.is_some() {
            assert!(
                found.last.map(|last| last.index) > found.committed,
                "{found:?}"
            );
            let now = workload.now();
            assert_eq!(
                (found.last_txn, found.wall_time_micros),
                (now.txn_id, now.wall_micros)
            );
            return (left, now.trees.clone());
        }
    }
}

#[test]
fn an_interrupted_recovery_leaves_the_old_node_or_the_new_one() {
    let time = TestClock::default();
    let path = Path::new(DIRECTORY);
    let (left, new) = crashed_node(&time);
    let found = examine(&as_disk(&left), path).expect("readable");
    let open = |disk: &Arc<dyn Disk>, what: &str| {
        let (engine, _) = Engine::open(disk.clone(), path, engine_options())
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        check(&engine);
        engine
    };
    let old = trees_of(&open(
        &as_disk(&left.crash(CrashChoice::KeepAll)),
        "the old one",
    ));
    assert!(old != new, "nothing was undecided");
    let act = |disk: SimDisk| {
        let disk = as_disk(&disk);
        recover(
            &disk,
            path,
            &found,
            node().membership,
            &engine_options(),
            &time,
            &mut ignore_progress,
        )
        .is_ok()
    };
    let mut before = 0;
    let mut after = 0;
    let images = at_every_moment(&left, act, |image, what| {
        let disk = as_disk(&image);
        let report = check_directory(&disk, path, &mut |_| {}).expect("readable");
        assert!(report.is_clean(), "{what}: {:?}", report.findings);
        let engine = open(&disk, what);
        let identity = engine.identity();
        let is_new = identity.raft_id != found.identity.raft_id;
        assert_eq!(
            is_new,
            identity.cluster_id != found.identity.cluster_id,
            "{what}"
        );
        assert_eq!(is_new, engine.timeline().0 != 1, "{what}");
        assert_eq!(identity.name, found.identity.name, "{what}");
        assert!(
            trees_of(&engine) == *if is_new { &new } else { &old },
            "{what}: wrong trees (new: {is_new})"
        );
        if is_new { after += 1 } else { before += 1 }
    });
    assert!(
        before > 0 && after > 0,
        "{before} images with the old, {after} with the new"
    );
    println!("recover: {images} images are sound");
}

#[test]
fn an_interrupted_recovery_leaves_the_old_node_its_ceiling() {
    let time = TestClock::default();
    let path = Path::new(DIRECTORY);
    let (left, _) = crashed_node(&time);
    let found = examine(&as_disk(&left), path).expect("readable");
    let term = found.last.expect("it has a log").term;
    let ceiling = Some(LogId::new(term.0, u64::MAX));
    let vote = Some(Vote {
        term,
        node: None,
        committed: false,
    });
    let stored = StoredVote { vote, ceiling }.encode();
    SlotFile::replace(&left, &Paths::vote(path), VOTE_SLOT_BYTES, &stored).expect("written");

    let act = |disk: SimDisk| {
        let recovered = recover(
            &as_disk(&disk),
            path,
            &found,
            node().membership,
            &engine_options(),
            &time,
            &mut ignore_progress,
        );
        recovered.is_ok()
    };
    let mut without_ceiling = 0;
    at_every_moment(&left, act, |image, what| {
        let (engine, _) = Engine::open(as_disk(&image), path, engine_options()).expect(what);
        if engine.identity().raft_id == found.identity.raft_id {
            assert_eq!(engine.log_ceiling(), ceiling, "{what}");
        } else if engine.log_ceiling().is_none() {
            without_ceiling += 1;
        }
    });
    // A crash just after the switch leaves the ceiling to a lone voter, whose start removes it.
    assert!(without_ceiling > 0);
}

#[test]
fn a_locked_changed_or_damaged_directory_is_not_touched() {
    let time = TestClock::default();
    let path = Path::new(DIRECTORY);
    let (left, _) = crashed_node(&time);
    let found = examine(&as_disk(&left), path).expect("readable");
    let attempt = |disk: &Arc<dyn Disk>| {
        recover(
            disk,
            path,
            &found,
            node().membership,
            &engine_options(),
            &time,
            &mut ignore_progress,
        )
        .map(|report| report.identity)
    };
    let disk = as_disk(&left.crash(CrashChoice::KeepAll));
    let (engine, _) = Engine::open(disk.clone(), path, engine_options()).expect("opens");
    assert!(matches!(attempt(&disk), Err(RestoreError::Locked(_))));
    assert!(matches!(examine(&disk, path), Err(RestoreError::Locked(_))));
    let last = engine.log_state().last.expect("it has a log");
    let next = LogId {
        index: last.index.next(),
        ..last
    };
    append(
        &engine,
        vec![Frame::encode(
            FrameKind::Blank,
            next,
            None,
            engine.last_chain(),
            Payload::new(Bytes::new()),
        )],
    );
    engine.close();
    drop(engine);
    assert!(
        matches!(attempt(&disk), Err(RestoreError::Differs(_))),
        "the journal has grown since it was examined"
    );

    let disk = as_disk(&left.crash(CrashChoice::KeepAll));
    let meta = disk.open(&path.join("node.meta"), OpenMode::Write).unwrap();
    meta.write_at(
        &[std::io::IoSlice::new(&vec![
            7;
            usize::try_from(
                meta.len().unwrap()
            )
            .unwrap()
        ])],
        0,
    )
    .expect("written");
    assert!(
        matches!(attempt(&disk), Err(RestoreError::Open(_))),
        "its node.meta is damaged"
    );

    let nothing: Arc<dyn Disk> = Arc::new(SimDisk::new(3));
    match examine(&nothing, Path::new("/nowhere")) {
        Err(RestoreError::Open(error)) => {
            assert!(matches!(*error, OpenError::Missing(_)), "{error}")
        }
        other => panic!("{other:?}"),
    }
    assert!(
        !nothing.exists(Path::new("/nowhere")).unwrap(),
        "examine created the directory"
    );
}

/// Serves the old generation from an earlier image, once the new generation has its data file.
struct StaleAfterCopy {
    current: SimDisk,
    earlier: SimDisk,
}

impl DiskInFront for StaleAfterCopy {
    fn behind(&self) -> &dyn Disk {
        &self.current
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        if path.starts_with("/db/g1") && self.current.exists(Path::new("/db/g2/data"))? {
            return self.earlier.open(path, mode);
        }
        self.current.open(path, mode)
    }
}

#[test]
fn a_journal_that_is_shorter_at_its_second_reading_is_not_recovered() {
    let path = Path::new(DIRECTORY);
    let disk = SimDisk::new(1);
    let engine = new_engine(&as_disk(&disk), 9);
    let [earlier, current] = ["a", "b"].map(|tree| {
        commit(&engine, |batch| drop(batch.create_tree(tree)));
        disk.crash(CrashChoice::KeepAll)
    });
    let sound = as_disk(&current);
    let found = examine(&sound, path).unwrap();
    let attempt = |disk: &Arc<dyn Disk>| {
        let time = TestClock::default();
        recover(
            disk,
            path,
            &found,
            None,
            &engine_options(),
            &time,
            &mut ignore_progress,
        )
    };

    let stale: Arc<dyn Disk> = Arc::new(StaleAfterCopy { current, earlier });
    let error = attempt(&stale).unwrap_err();
    assert!(
        matches!(&error, RestoreError::Differs(what) if what.contains("but the journal ends at")),
        "{error}"
    );
    assert_eq!(attempt(&sound).unwrap().before, found);
}
