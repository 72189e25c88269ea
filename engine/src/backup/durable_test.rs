//! What a store, a restore and a recovery have reported as done survives a power cut, and so does
//! each of their last steps.

use std::path::Path;

use calamus_disk::ids::Term;
use calamus_disk::{CrashChoice, Disk, OpenMode, SimDisk};

use super::crash_test::{as_disk, choices};
use super::rig_test::{
    TestClock, engine_options, ignore_progress, new_engine, node, restore_options, trees_of,
};
use super::sketch_test::{WatchedStore, commit_txn};
use super::{BackupStore, DirectoryStore, RestoreError, RestoreOptions, examine, recover};
use crate::engine::rig_test::check;
use crate::engine::{Engine, Paths, StoredVote, VOTE_SLOT_BYTES, Vote};
use crate::store::slots::SlotFile;

/// Cuts the power after each of the last `steps` operations of `act`, and after its return.
/// `is_new` checks an image, and says whether it has the result. Returns the disk with the result.
fn cut_power_at_the_end(
    before: &SimDisk,
    steps: u64,
    act: impl Fn(&SimDisk) -> bool,
    is_new: impl Fn(&SimDisk) -> bool,
) -> SimDisk {
    let done = before.crash(CrashChoice::KeepAll);
    let begin = done.operation_count();
    assert!(act(&done));
    let count = done.operation_count() - begin;
    for choice in choices(count) {
        assert!(is_new(&done.crash(choice)), "after the return, {choice:?}");
    }

    let mut has_seen_old = false;
    for moment in count.saturating_sub(steps)..count {
        let disk = before.crash(CrashChoice::KeepAll);
        disk.crash_after(moment);
        let has_succeeded = act(&disk);
        for choice in choices(moment) {
            let is_old = !is_new(&disk.crash(choice));
            assert!(!(is_old && has_succeeded), "moment {moment}, {choice:?}");
            has_seen_old |= is_old;
        }
    }
    assert!(has_seen_old, "the steps must include the commit point");
    done
}

#[test]
fn each_change_of_an_object_is_atomic_and_durable() {
    let store = |disk: &SimDisk| DirectoryStore::new(as_disk(disk), Path::new("/share/backups"));
    let read = |disk: &SimDisk, name| store(disk).read(name, 0, 1 << 16).ok();
    let mut disk = SimDisk::new(1);
    // The sizes need a partial block, whole blocks, and several pieces.
    let changes = [
        ("a/one", Some(10)),
        ("a/two", Some(4096)),
        ("a/one", Some(16_384)),
        ("a/one", Some(21_000)),
        ("a/one", None),
        ("a/two", None),
    ];
    for (name, size) in changes {
        let old = read(&disk, name);
        let new: Option<Vec<u8>> = size.map(|size| (0..size).map(|at| (at % 251) as u8).collect());
        let act = |disk: &SimDisk| match &new {
            Some(bytes) => store(disk).put(name, bytes).is_ok(),
            None => store(disk).delete(name).is_ok(),
        };
        let is_new = |image: &SimDisk| {
            let found = read(image, name);
            assert!(found == old || found == new, "{name} is torn");
            found == new
        };
        disk = cut_power_at_the_end(&disk, u64::MAX, act, is_new);
    }
}

#[test]
#[ignore = "long"]
fn the_switch_of_a_restore_or_a_recovery_is_atomic_and_durable_and_lowers_no_term() {
    const LAST_STEPS: u64 = 30;
    let time = TestClock::default();
    let path = Path::new("/db");
    let source = SimDisk::new(1);
    let engine = new_engine(&as_disk(&source), 9);
    commit_txn(&engine, &time, 10_000);
    engine.checkpoint().unwrap();
    let backups = WatchedStore::with(&[]).open(&time);
    backups.full(&engine, &mut ignore_progress).unwrap();
    let trees = trees_of(&engine);

    let old_term = Term(7);
    let voter = source.crash(CrashChoice::KeepAll);
    let vote = Some(Vote {
        term: old_term,
        node: None,
        committed: false,
    });
    let stored = StoredVote {
        vote,
        ceiling: None,
    };
    SlotFile::replace(
        &voter,
        &Paths::vote(path),
        VOTE_SLOT_BYTES,
        &stored.encode(),
    )
    .unwrap();

    let is_new = |image: &SimDisk, lowest_term: Term| {
        if !Engine::exists(image, path).unwrap() {
            assert!(lowest_term < old_term, "the old database is gone");
            return false;
        }
        let (found, _) = Engine::open(as_disk(image), path, engine_options()).unwrap();
        check(&found);
        assert!(trees_of(&found) == trees);
        let term = found.vote().unwrap().term;
        assert!(term >= lowest_term);
        let is_new = found.timeline() != engine.timeline();
        if is_new {
            assert_eq!(found.log_state().last.unwrap().term, term);
        }
        is_new
    };
    let options = RestoreOptions {
        replace: true,
        ..restore_options()
    };
    let restore = |disk: &SimDisk| {
        let disk = as_disk(disk);
        backups
            .restore(&disk, path, node(), &options, &mut ignore_progress)
            .is_ok()
    };
    cut_power_at_the_end(&SimDisk::new(2), LAST_STEPS, restore, |image| {
        is_new(image, Term(1))
    });
    cut_power_at_the_end(&voter, LAST_STEPS, restore, |image| is_new(image, old_term));

    // A recovery has the same switch, but builds its data file in another way.
    let disk = as_disk(&voter);
    let found = examine(&disk, path).unwrap();
    let membership = node().membership;
    recover(
        &disk,
        path,
        &found,
        membership,
        &options.engine,
        &time,
        &mut ignore_progress,
    )
    .unwrap();
    assert!(is_new(&voter.crash(CrashChoice::LoseAll), old_term));
}

#[test]
fn the_marker_of_an_interrupted_restore_does_not_give_up_a_database() {
    let time = TestClock::default();
    let source = SimDisk::new(1);
    let engine = new_engine(&as_disk(&source), 9);
    commit_txn(&engine, &time, 1);
    engine.checkpoint().unwrap();
    let backups = WatchedStore::with(&[]).open(&time);
    backups.full(&engine, &mut ignore_progress).unwrap();

    let path = Path::new("/db");
    let left = source.crash(CrashChoice::KeepAll);
    Disk::open(&left, &path.join("restoring"), OpenMode::CreateNew).unwrap();
    let disk = as_disk(&left);
    let mut options = restore_options();
    let refused = backups.restore(&disk, path, node(), &options, &mut ignore_progress);
    assert!(matches!(refused, Err(RestoreError::NotEmpty { .. })));

    options.replace = true;
    let mut stop = |_| std::ops::ControlFlow::Break(());
    let stopped = backups.restore(&disk, path, node(), &options, &mut stop);
    assert!(matches!(stopped, Err(RestoreError::Stopped)));
    let (kept, _) = Engine::open(disk, path, engine_options()).unwrap();
    assert_eq!(kept.applied(), engine.applied());
}
