//! Which writes a full disk rejects, and how the engine resumes when space returns.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use calamus_disk::{CrashChoice, Disk, Fault, SimDisk, Trouble};

use super::rig_test::{catch_up, check, commit, contents, frame_of, options};
use super::{Engine, EngineOptions};
use crate::journal::{JournalMode, JournalOptions};
use crate::space::{SpaceLevel, SpaceOptions};
use crate::{BatchError, Database, WriteError};

const HOME: &str = "/db";
const SEGMENT_BYTES: u64 = 256 << 10;
const VALUE_BYTES: usize = 20_000;
/// Far longer than any of these tests needs.
const TIMEOUT: Duration = Duration::from_secs(60);

fn small() -> EngineOptions {
    EngineOptions {
        journal: JournalOptions {
            segment_bytes: SEGMENT_BYTES,
            ..options().journal
        },
        space: SpaceOptions {
            reserve_bytes: 4 << 20,
            low_bytes: 1 << 20,
            high_bytes: 2 << 20,
        },
        retention_bytes: 0,
        ..options()
    }
}

fn open(disk: &SimDisk, options: EngineOptions) -> Database {
    Database::open_with(Arc::new(disk.clone()), Path::new(HOME), options).expect("opens")
}

fn used(disk: &SimDisk) -> u64 {
    disk.set_space_limit(Some(1 << 50));
    (1 << 50) - disk.free_bytes(Path::new(HOME)).expect("known")
}

/// Does the work of the background thread.
fn free_space(engine: &Engine) {
    engine.manage_space().expect("segments can be released");
    if engine.space().level != SpaceLevel::Normal {
        match engine.checkpoint() {
            Ok(_) => {}
            Err(error) => assert!(error.is_no_space(), "{error}"),
        }
        engine.manage_space().expect("segments can be released");
    }
    assert_eq!(engine.status().failed, None);
}

/// A database and its expected contents.
struct TrackedDatabase {
    database: Database,
    held: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl TrackedDatabase {
    fn begin(disk: &SimDisk, options: EngineOptions) -> Self {
        let database = open(disk, options);
        database
            .write(|txn| txn.create_tree("t").map(drop))
            .expect("there is space");
        Self {
            database,
            held: BTreeMap::new(),
        }
    }

    fn engine(&self) -> &Engine {
        self.database.engine()
    }

    /// Puts or deletes a key. Returns whether the write was accepted.
    fn change(&mut self, key: u16, fill: Option<u8>) -> bool {
        let name = key.to_be_bytes();
        let value = fill.map(|fill| vec![fill; VALUE_BYTES]);
        let done = self.database.write(|txn| match &value {
            Some(value) => txn.put("t", &name, value).map(drop),
            None => txn.delete("t", &name).map(drop),
        });
        match (done, value) {
            (Ok(_), Some(value)) => drop(self.held.insert(name.to_vec(), value)),
            (Ok(_), None) => drop(self.held.remove(&name[..])),
            (Err(WriteError::Batch(BatchError::DiskFull(full))), _) => {
                assert!(
                    full.to_string().contains(HOME) && full.to_string().contains("Free space"),
                    "{full}"
                );
                return false;
            }
            (Err(other), _) => panic!("{other}"),
        }
        true
    }

    fn change_or_free_space(&mut self, key: u16, fill: Option<u8>) -> bool {
        self.change(key, fill) || {
            free_space(self.engine());
            self.change(key, fill)
        }
    }

    fn verify(&self) {
        assert_eq!(contents(self.engine(), "t"), self.held);
        check(self.engine());
    }

    /// Checks that the contents survive a kill and a power cut.
    fn verify_after_crash(&self, disk: &SimDisk, options: EngineOptions) {
        for left in [
            disk.kill(),
            disk.crash(CrashChoice::LoseAll),
            disk.crash(CrashChoice::Seeded(7)),
        ] {
            let database = open(&left, options);
            assert_eq!(contents(database.engine(), "t"), self.held);
            check(database.engine());
        }
    }
}

#[test]
fn the_space_level_decides_on_writes_and_deletes_free_space() {
    let disk = SimDisk::new(1);
    let mut tracked = TrackedDatabase::begin(&disk, small());
    assert_eq!(
        tracked.engine().space().reserve_bytes,
        4 << 20,
        "the reserve is filled first"
    );
    disk.set_space_limit(Some(used(&disk) + (6 << 20)));
    let mut key = 0;
    while tracked.change_or_free_space(key, Some(1)) {
        key += 1;
    }
    assert!(key > 50, "{key} entries fit 6 MiB without the marks");
    assert_eq!(tracked.engine().space().level, SpaceLevel::NoGrowth);
    assert!(
        tracked.change_or_free_space(0, Some(2)),
        "an overwrite is accepted"
    );
    tracked.verify();
    tracked.verify_after_crash(&disk, small());

    // Another program fills the disk, so only the reserve remains.
    disk.set_space_limit(Some(used(&disk)));
    assert_eq!(tracked.engine().space().free_bytes, Some(0));
    free_space(tracked.engine());
    assert_eq!(tracked.engine().space().level, SpaceLevel::DeletesOnly);
    assert!(
        !tracked.change_or_free_space(0, Some(3)),
        "even an overwrite is rejected"
    );
    assert!(
        tracked
            .database
            .write(|txn| txn.get("t", b"x").map(drop))
            .is_ok(),
        "a read-only transaction needs no space"
    );
    for key in (10..key).rev() {
        assert!(
            tracked.change_or_free_space(key, None),
            "{:?}",
            tracked.engine().space()
        );
    }
    tracked.verify();
    tracked.verify_after_crash(&disk, small());

    // The deletes alone have freed enough space.
    free_space(tracked.engine());
    free_space(tracked.engine());
    assert_eq!(
        tracked.engine().space().level,
        SpaceLevel::Normal,
        "{:?}",
        tracked.engine().space()
    );
    assert_eq!(
        tracked.engine().space().reserve_bytes,
        4 << 20,
        "the reserve is full"
    );
    assert!(tracked.change(0, Some(4)));
    tracked.verify();
}

#[test]
fn an_empty_reserve_rejects_all_writes_until_space_returns() {
    let disk = SimDisk::new(2);
    let mut tracked = TrackedDatabase::begin(&disk, small());
    assert!(tracked.change(0, Some(1)));
    tracked.engine().core.reserve.give(u64::MAX);
    disk.set_space_limit(Some(used(&disk)));
    assert_eq!(tracked.engine().space().level, SpaceLevel::Full);
    assert!(!tracked.change(0, None));
    assert!(!tracked.engine().has_space_for(1));
    tracked.verify();
    tracked.verify_after_crash(&disk, small());
    disk.set_space_limit(None);
    assert!(
        tracked.change(1, Some(1)),
        "each write measures the space again"
    );
    free_space(tracked.engine());
    assert_eq!(
        tracked.engine().space().reserve_bytes,
        4 << 20,
        "the reserve is full again"
    );
    tracked.verify();
}

/// The disk fills up after a varying number of bytes, so that different calls are the first to
/// fail.
#[test]
#[ignore = "long"]
fn a_full_disk_at_any_point_leaves_no_partial_write() {
    for turn in 0..16_u64 {
        let disk = SimDisk::new(turn);
        let mut tracked = TrackedDatabase::begin(&disk, small());
        disk.set_space_limit(Some(used(&disk) + turn * 251_003));
        let mut accepted = 0;
        for step in 0..60_u16 {
            let fill = (step % 5 != 4).then_some(step as u8);
            accepted += u32::from(tracked.change(step % 40, fill));
            if step % 7 == 3 {
                free_space(tracked.engine());
            }
            if step % 20 == 13 {
                tracked.verify_after_crash(&disk, small());
            }
        }
        tracked.verify();
        disk.set_space_limit(None);
        for key in 0..40 {
            assert!(
                tracked.change_or_free_space(key, Some(9)),
                "limit {turn}: there is space again"
            );
        }
        tracked.engine().checkpoint().expect("there is space again");
        tracked.verify();
        let held = std::mem::take(&mut tracked.held);
        drop(tracked);
        assert_eq!(
            contents(open(&disk, small()).engine(), "t"),
            held,
            "limit {turn}, {accepted} accepted"
        );
    }
}

/// The space disappears between admission and the write, so the reserve must provide it.
#[test]
#[ignore = "long"]
fn a_segment_or_a_checkpoint_that_finds_no_space_takes_it_from_the_reserve() {
    let space = SpaceOptions {
        reserve_bytes: 32 * SEGMENT_BYTES,
        ..SpaceOptions::default()
    };
    let options = EngineOptions { space, ..small() };
    let mut injected = 0;
    for (turn, part) in ["spare-1", "spare-2", "spare-3", "data"]
        .into_iter()
        .enumerate()
    {
        for after in 0..3 {
            let disk = SimDisk::new(turn as u64);
            let mut tracked = TrackedDatabase::begin(&disk, options);
            disk.plan(Trouble::new(Fault::NoSpace).of(part).after(after));
            for step in 0..30 {
                assert!(tracked.change(step, Some(1)));
                if step % 8 == 7 {
                    tracked
                        .engine()
                        .checkpoint()
                        .expect("the reserve has space");
                }
            }
            injected += disk.faults_happened();
            tracked.verify();
            tracked.verify_after_crash(&disk, options);
        }
    }
    assert!(injected > 3, "{injected} calls found no space");
}

/// These appends skip admission, and there is no reserve. Their callbacks wait until space returns.
#[test]
fn a_journal_that_finds_no_space_waits_for_it() {
    let disk = SimDisk::new(3);
    let journal = JournalOptions {
        mode: JournalMode::Threaded,
        ..small().journal
    };
    let options = EngineOptions {
        journal,
        space: SpaceOptions::default(),
        ..small()
    };
    let tracked = TrackedDatabase::begin(&disk, options);
    let engine = tracked.engine();
    disk.set_space_limit(Some(used(&disk) - SEGMENT_BYTES));
    let (done, results) = mpsc::channel();
    for key in 0..40_u8 {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.put("t", &[key], &[key; VALUE_BYTES]).expect("fits");
        batch.commit_txn();
        let frame = frame_of(engine, &batch.seal(1).expect("fits").expect("changed"));
        let done = done.clone();
        engine
            .append(
                vec![frame],
                Box::new(move |outcome| done.send((key, outcome)).expect("the test waits")),
            )
            .expect("accepted");
    }
    let started = Instant::now();
    while !engine.status().starved {
        assert!(
            started.elapsed() < TIMEOUT,
            "it never waits for space: {:?}",
            engine.space()
        );
        std::thread::yield_now();
    }
    let before = results.try_iter().count();
    assert!(before < 40 && engine.status().failed.is_none());
    assert!(!engine.has_space_for(1));
    disk.set_space_limit(None);
    for key in before..40 {
        let (acknowledged, outcome) = results.recv_timeout(TIMEOUT).expect("there is space again");
        assert_eq!(usize::from(acknowledged), key);
        outcome.expect("written");
    }
    assert!(!engine.status().starved);
    catch_up(engine);
    commit(engine, |batch| {
        assert_eq!(batch.put("t", b"x", b"y").expect("fits"), None)
    })
    .expect("a change");
    check(engine);
}

#[test]
fn a_closed_engine_waits_for_no_space() {
    let disk = SimDisk::new(4);
    let journal = JournalOptions {
        mode: JournalMode::Threaded,
        ..small().journal
    };
    let tracked = TrackedDatabase::begin(
        &disk,
        EngineOptions {
            journal,
            space: SpaceOptions::default(),
            ..small()
        },
    );
    let engine = tracked.engine().clone();
    disk.set_space_limit(Some(1));
    let (done, results) = mpsc::channel();
    for _ in 0..40 {
        let frame = {
            let mut batch = engine.begin_batch().unwrap();
            batch.begin_txn();
            batch.put("t", b"k", &[1; VALUE_BYTES]).expect("fits");
            batch.commit_txn();
            frame_of(&engine, &batch.seal(1).expect("fits").expect("changed"))
        };
        let done = done.clone();
        engine
            .append(
                vec![frame],
                Box::new(move |outcome| done.send(outcome).expect("the test waits")),
            )
            .expect("accepted");
    }
    engine.close();
    drop(done);
    let outcomes: Vec<_> = results.iter().collect();
    assert_eq!(outcomes.len(), 40, "every callback runs");
    let rejected = outcomes.iter().skip_while(|outcome| outcome.is_ok());
    assert!(rejected.clone().count() > 0 && rejected.clone().all(Result::is_err));
}
