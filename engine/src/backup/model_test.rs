//! Restores random chains of backups of random workloads, and compares the result with the model.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{DatabaseId, LogId, TxnId};
use calamus_disk::{Disk, SimDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::rig_test::{
    BackupWorkload, Moment, TestClock, engine_options, from_environment, ignore_progress,
    new_engine, node, open_backups, restore_options, trees_of,
};
use super::{
    BackupKind, BackupReport, Backups, RestoreOptions, RestorePoint, RestoreReport, WhyFull,
};
use crate::engine::rig_test::{append, check, frame_of};
use crate::engine::{Engine, Vote};
use crate::journal::Frame;

/// Restores into `directory` and compares the result with `expected`.
fn restore_to(
    backups: &Backups,
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: &RestoreOptions,
    expected: &Moment,
) -> RestoreReport {
    let report = backups
        .restore(disk, directory, node(), options, &mut ignore_progress)
        .expect("restored");
    assert_eq!(report.restored.txn_id, expected.txn_id.0);
    assert_eq!(report.restored.digest, expected.digest.0);
    let (engine, _) = Engine::open(disk.clone(), directory, engine_options()).expect("opens");
    assert_eq!(engine.applied(), report.applied);
    assert!(
        trees_of(&engine) == expected.trees,
        "the trees differ at txn {}",
        expected.txn_id
    );
    check(&engine);
    assert_eq!(engine.identity(), report.identity);
    assert_eq!(
        (engine.timeline(), engine.database_id()),
        (report.timeline, DatabaseId(9))
    );
    assert_ne!(report.timeline, report.forked_from);
    // The consensus layer finds a log with a purged prefix, and this node as the only member.
    let log = engine.log_state();
    let last = report.applied.log_id.expect("the first record");
    assert_eq!(
        log.last_purged.map(|log_id| log_id.index.next()),
        Some(last.index)
    );
    assert_eq!(log.last, Some(last));
    assert_eq!(
        report.applied.membership.as_ref().unwrap().1,
        format!("only {}", report.identity.raft_id)
    );
    let vote = Vote {
        term: last.term,
        node: Some(report.identity.raft_id),
        committed: false,
    };
    assert_eq!(engine.vote(), Some(vote));
    // The restored database accepts writes.
    let staged = {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.create_tree("later").unwrap();
        batch.commit_txn();
        batch.seal(1).unwrap().expect("changed")
    };
    let frame = frame_of(&engine, &staged);
    let next = LogId {
        term: last.term,
        index: last.index.next(),
    };
    let payload = frame.payload().clone();
    let frame = Frame::encode(
        frame.kind(),
        next,
        frame.commit(),
        engine.last_chain(),
        payload,
    );
    append(&engine, vec![frame.clone()]);
    engine.apply(&frame).expect("applies");
    engine.checkpoint().unwrap();
    check(&engine);
    drop(engine);
    let found = crate::offline::check_directory(disk, directory, &mut |_| {}).expect("readable");
    assert!(found.is_clean(), "{:?}", found.findings);
    report
}

#[test]
fn a_full_backup_restores_the_state_applied_at_its_end() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&disk, 9), 3);
    let backups = open_backups(&disk, "/backups", &time);
    for _ in 0..60 {
        workload.step(&time);
    }
    let report = backups
        .full(&workload.engine, &mut ignore_progress)
        .unwrap()
        .backup
        .unwrap();
    assert!(report.parts.len() > 1, "{report:?}");
    restore_to(
        &backups,
        &disk,
        Path::new("/new"),
        &restore_options(),
        workload.now(),
    );
}

#[test]
fn an_empty_database_is_restored_too() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let time = TestClock::default();
    let workload = BackupWorkload::new(new_engine(&disk, 9), 3);
    let backups = open_backups(&disk, "/backups", &time);
    backups
        .full(&workload.engine, &mut ignore_progress)
        .unwrap();
    let report = restore_to(
        &backups,
        &disk,
        Path::new("/new"),
        &restore_options(),
        workload.now(),
    );
    assert_eq!(report.restored.log_id(), None);
}

/// Takes random backups of a random workload with concurrent checkpoints, then restores to random
/// points.
fn case(seed: u64) -> Tally {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(seed));
    let time = TestClock::default();
    let mut workload = BackupWorkload::new(new_engine(&disk, 9), seed);
    let mut tally = Tally::default();
    let rounds = workload.random.random_range(1..7);
    // The earliest txn id that the newest chain can restore.
    let mut first = None;
    let mut backups = open_backups(&disk, "/backups", &time);
    for _ in 0..rounds {
        backups.options.compress = workload.random.random();
        for _ in 0..workload.random.random_range(0..40) {
            workload.step(&time);
        }
        let full = workload.random.random_ratio(1, 4);
        let engine = workload.engine.clone();
        let mut chunks = 0;
        let mut keep_writing = |_| {
            // Write and checkpoint between chunks, a limited number of times so that the backup
            // ends.
            if chunks < 25 && workload.random.random() {
                workload.step(&time);
            }
            chunks += 1;
            std::ops::ControlFlow::Continue(())
        };
        let backup = if full {
            backups.full(&engine, &mut keep_writing)
        } else {
            backups.incremental(&engine, &mut keep_writing)
        };
        let report = backup.unwrap_or_else(|error| panic!("the backup failed: {error}"));
        tally.note(&report);
        if let Some(manifest) = report
            .backup
            .filter(|manifest| manifest.kind == BackupKind::Full)
        {
            first = Some(manifest.end.txn_id);
        }
    }
    let catalog = backups.list().expect("readable");
    assert!(
        catalog.problems.is_empty() && catalog.leftovers.is_empty(),
        "{catalog:?}"
    );
    let chain = catalog.chains.last().expect("the first backup is full");
    assert_eq!(first, Some(chain.full().end.txn_id));
    let last = chain.newest().manifest.end;
    // The model has one state for each batch, not for each transaction.
    let at = |txn_id: u64| {
        let reached = workload
            .moments
            .iter()
            .rev()
            .find(|moment| moment.txn_id.0 <= txn_id);
        reached.expect("the initial state is the earliest").clone()
    };
    let mut restore = |point: RestorePoint, expected: &Moment, name: &str| {
        let options = RestoreOptions {
            point,
            ..restore_options()
        };
        restore_to(&backups, &disk, Path::new(name), &options, expected);
        tally.restores += 1;
    };
    restore(RestorePoint::End, &at(last.txn_id), "/end");
    let mut random = StdRng::seed_from_u64(!seed);
    let txn_id = random.random_range(first.unwrap()..=last.txn_id);
    restore(RestorePoint::Txn(TxnId(txn_id)), &at(txn_id), "/txn");
    let begin = at(first.unwrap()).wall_micros;
    let micros = random.random_range(begin..=chain.newest().manifest.as_of_micros.max(begin));
    let reached = |moment: &&Moment| moment.wall_micros <= micros && moment.txn_id.0 <= last.txn_id;
    let expected = workload
        .moments
        .iter()
        .rev()
        .find(reached)
        .expect("the initial state is the earliest")
        .clone();
    restore(RestorePoint::Time(micros), &expected, "/time");
    tally.moments = workload.moments.len();
    tally
}

/// Counts the cases covered.
#[derive(Default, Debug)]
struct Tally {
    moments: usize,
    full: usize,
    increments: usize,
    nothing_new: usize,
    purged: usize,
    long: usize,
    restores: usize,
}

impl Tally {
    fn note(&mut self, report: &BackupReport) {
        match (&report.backup, &report.full_because) {
            (None, _) => self.nothing_new += 1,
            (Some(_), None) => self.increments += 1,
            (Some(_), Some(why)) => {
                self.full += 1;
                self.purged += usize::from(matches!(why, WhyFull::JournalPurged { .. }));
                self.long += usize::from(matches!(why, WhyFull::ChainIsLong { .. }));
            }
        }
    }

    fn add(&mut self, other: &Self) {
        self.moments += other.moments;
        self.full += other.full;
        self.increments += other.increments;
        self.nothing_new += other.nothing_new;
        self.purged += other.purged;
        self.long += other.long;
        self.restores += other.restores;
    }
}

#[test]
#[ignore = "long"]
fn restored_states_match_the_model() {
    let cases = from_environment("CALAMUS_CASES", 12);
    let first = from_environment("CALAMUS_SEED", 1);
    let mut tally = Tally::default();
    for seed in first..first + cases {
        let ended = std::panic::catch_unwind(|| case(seed));
        match ended {
            Ok(covered) => tally.add(&covered),
            Err(what) => {
                println!(
                    "seed {seed}: CALAMUS_SEED={seed} CALAMUS_CASES=1 tests/run --all engine \
                     restored_states_match_the_model"
                );
                std::panic::resume_unwind(what);
            }
        }
    }
    println!("backup: {cases} cases from seed {first} agree: {tally:?}");
    assert!(
        cases < 12 || (tally.increments > 0 && tally.full > 0 && tally.restores > 0),
        "{tally:?}"
    );
}
