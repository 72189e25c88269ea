//! A restore, a recovery and a promotion give out no txn id again, and say what they have kept.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{LogId, Term, TxnId};
use calamus_disk::{CrashChoice, Disk, SimDisk};

use super::crash_test::as_disk;
use super::rig_test::{
    TestClock, engine_options, ignore_progress, new_engine, node, restore_options, trees_of,
};
use super::sketch_test::{WatchedStore, append_txn, commit_txn};
use super::{Backups, Clock, Promotion, RestoreOptions, RestorePoint, examine, recover};
use crate::engine::Engine;
use crate::engine::rig_test::append;
use crate::journal::{Frame, FrameKind, Payload};

const DIRECTORY: &str = "/db";
const HOUR: Duration = Duration::from_secs(3600);

/// A way to start a new timeline.
#[derive(Clone, Copy, Debug)]
enum Way {
    Restore(RestorePoint),
    Recovery,
    Promotion,
}

/// What is left of a cluster: its backups, and the disk of one node.
struct Remains {
    time: TestClock,
    backups: Backups,
    disk: SimDisk,
    ways: [Way; 5],
    last_txn: TxnId,
}

impl Remains {
    fn new(has_forked_before: bool) -> Remains {
        let time = TestClock::default();
        let disk = SimDisk::new(1);
        let engine = new_engine(&as_disk(&disk), 9);
        commit_txn(&engine, &time, 1);
        if has_forked_before {
            promote(&engine, &time);
        }
        let backups = WatchedStore::with(&[]).open(&time);
        backups.full(&engine, &mut ignore_progress).unwrap();
        let (micros, txn_id) = commit_txn(&engine, &time, 1);
        let (_, last_txn) = commit_txn(&engine, &time, 1);
        backups.full(&engine, &mut ignore_progress).unwrap();
        engine.checkpoint().unwrap();
        let ways = [
            Way::Restore(RestorePoint::End),
            Way::Restore(RestorePoint::Txn(txn_id)),
            Way::Restore(RestorePoint::Time(micros)),
            Way::Recovery,
            Way::Promotion,
        ];
        Remains {
            disk: disk.crash(CrashChoice::KeepAll),
            time,
            backups,
            ways,
            last_txn,
        }
    }

    /// Starts a new cluster. Returns its engine after a restart.
    fn fork(&self, way: Way) -> Engine {
        let disk = as_disk(&self.disk.crash(CrashChoice::KeepAll));
        let path = Path::new(DIRECTORY);
        let open = || {
            Engine::open(disk.clone(), path, engine_options())
                .unwrap()
                .0
        };
        match way {
            Way::Restore(point) => {
                let options = RestoreOptions {
                    point,
                    replace: true,
                    ..restore_options()
                };
                self.backups
                    .restore(&disk, path, node(), &options, &mut ignore_progress)
                    .unwrap();
            }
            Way::Recovery => recover_on(&disk, &self.time),
            Way::Promotion => {
                let engine = open();
                promote(&engine, &self.time);
                engine.checkpoint().unwrap();
                engine.close();
            }
        }
        open()
    }

    fn first_txn_after(&self, way: Way) -> u64 {
        self.fork(way).begin_batch().unwrap().begin_txn().0
    }
}

fn recover_on(disk: &Arc<dyn Disk>, time: &TestClock) {
    let path = Path::new(DIRECTORY);
    let found = examine(disk, path).unwrap();
    let membership = node().membership;
    let options = engine_options();
    recover(
        disk,
        path,
        &found,
        membership,
        &options,
        time,
        &mut ignore_progress,
    )
    .unwrap();
}

fn promote(engine: &Engine, time: &TestClock) {
    let promotion = Promotion::of(engine, Term(1), time.wall_micros());
    promote_with(engine, time, promotion);
}

fn promote_with(engine: &Engine, time: &TestClock, promotion: Promotion) {
    let random = time.draw() as u64;
    let payload = engine.promotion_record(promotion, random, time.wall_micros(), |_| Ok(()));
    let last = engine.log_state().last.unwrap();
    let next = LogId::new(last.term.0, last.index.0 + 1);
    let chain = engine.last_chain();
    let frame = Frame::encode(
        FrameKind::Record,
        next,
        Some(last.index),
        chain,
        payload.unwrap(),
    );
    append(engine, vec![frame.clone()]);
    engine.apply(&frame).unwrap();
}

/// A cluster commits less than one transaction a microsecond, so the clock bounds all earlier ids:
/// those after the last backup, and those of each earlier fork.
#[test]
fn each_new_timeline_continues_at_the_present_time() {
    for has_forked_before in [false, true] {
        let remains = Remains::new(has_forked_before);
        for way in remains.ways {
            remains.time.pass(HOUR);
            let now_micros = remains.time.wall_micros();
            assert_eq!(remains.first_txn_after(way), now_micros + 1, "{way:?}");
        }
    }
}

#[test]
fn a_clock_that_is_behind_takes_no_txn_id_back() {
    let remains = Remains::new(true);
    remains.time.set_wrong_by(-86_400);
    for way in remains.ways {
        assert!(remains.first_txn_after(way) > remains.last_txn.0, "{way:?}");
    }

    let restore = Way::Restore(RestorePoint::End);
    let first = remains.first_txn_after(restore);
    assert!(first > remains.last_txn.0 + 1_000_000_000);
    remains.time.pass(Duration::from_secs(1));
    assert_eq!(remains.first_txn_after(restore), first + 1_000_000);
}

#[test]
fn a_reader_continues_only_through_promotions_that_have_all_kept_its_last_txn() {
    let remains = Remains::new(false);
    let time = &remains.time;
    let engine = remains.fork(Way::Recovery);
    let recovery = engine.forks().unwrap()[0];
    assert_eq!(recovery.txn_id, remains.last_txn);
    assert!(!engine.has_kept(recovery.forked_from, TxnId(1)));

    let recovered = engine.timeline();
    let shared = engine.applied().txn_id;
    assert!(!engine.has_kept(recovered, shared), "it is no ancestor");
    promote(&engine, time);
    assert!(engine.has_kept(recovered, shared));
    assert!(!engine.has_kept(recovered, shared.next()));
    assert!(!engine.has_kept(recovery.forked_from, TxnId(1)));

    // The second promotion knows less to be committed than the first one did.
    let promotion = Promotion {
        shared_txn: shared.0 - 1,
        ..Promotion::of(&engine, Term(1), 0)
    };
    promote_with(&engine, time, promotion);
    assert!(engine.has_kept(recovered, TxnId(shared.0 - 1)));
    assert!(!engine.has_kept(recovered, shared));
}

#[test]
fn a_promotion_shares_the_applied_entries_and_keeps_the_whole_log() {
    let time = TestClock::default();
    let engine = new_engine(&as_disk(&SimDisk::new(1)), 9);
    let counts = || {
        let found = Promotion::of(&engine, Term(5), 0);
        (
            found.shared_entries,
            found.shared_txn,
            found.kept_entries,
            found.kept_term,
        )
    };
    assert_eq!(counts(), (0, 0, 0, 0));
    commit_txn(&engine, &time, 1);
    assert_eq!(counts(), (1, 1, 1, 1));

    let payload = Payload::new(bytes::Bytes::new());
    let chain = engine.last_chain();
    let blank = Frame::encode(FrameKind::Blank, LogId::new(3, 1), None, chain, payload);
    append(&engine, vec![blank]);
    assert_eq!(counts(), (1, 1, 2, 3));
}

#[test]
fn a_recovery_keeps_a_data_file_of_several_pieces_and_names_exactly_the_undecided_txns() {
    let time = TestClock::default();
    let disk = SimDisk::new(1);
    let engine = new_engine(&as_disk(&disk), 9);
    for _ in 0..11 {
        commit_txn(&engine, &time, 200_000);
    }
    engine.checkpoint().unwrap();
    let path = Path::new(DIRECTORY);
    let survivor = || as_disk(&disk.crash(CrashChoice::KeepAll));
    let examined = || examine(&survivor(), path).unwrap();
    let decided = examined();
    assert_eq!(decided.undecided_txns, None);

    commit_txn(&engine, &time, 1);
    let last = append_txn(&engine, &time, 1);
    assert_eq!(examined().undecided_txns, Some((TxnId(13), TxnId(13))));
    assert_eq!(examined().rank(), Some(last.log_id()));

    let left = survivor();
    recover_on(&left, &time);
    engine.apply(&last).unwrap();
    let (recovered, _) = Engine::open(left, path, engine_options()).unwrap();
    assert!(trees_of(&recovered) == trees_of(&engine));
}
