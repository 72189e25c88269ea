//! During a temporary shortage of resources, the engine waits, loses nothing, and then resumes
//! writing.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use calamus_disk::ids::{DatabaseId, RaftId, Term};
use calamus_disk::{CrashChoice, Disk, Fault, RealDisk, SimDisk, Trouble};

use super::rig_test::{catch_up, check, commit, contents, frame_of, identity, options};
use super::{Engine, EngineOptions, Vote};
use crate::journal::{JournalMode, JournalOptions};
use crate::space::retry::Shortage;
use crate::space::{SpaceLevel, SpaceOptions};

const HOME: &str = "/db";
const VALUE_BYTES: usize = 20_000;
/// Far longer than any of these tests needs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A threaded journal with small segments.
fn threaded() -> EngineOptions {
    let journal = JournalOptions {
        segment_bytes: 128 << 10,
        mode: JournalMode::Threaded,
        ..options().journal
    };
    EngineOptions {
        journal,
        ..options()
    }
}

fn create(disk: &SimDisk, options: EngineOptions) -> Engine {
    let engine = Engine::create(
        Arc::new(disk.clone()),
        Path::new(HOME),
        &identity(1),
        DatabaseId(9),
        options,
    );
    let engine = engine.expect("a new directory");
    commit(&engine, |batch| assert!(batch.create_tree("t").unwrap()));
    engine
}

/// Queues a frame and a vote for each key. The returned channel receives the result of each.
fn append(engine: &Engine, keys: std::ops::Range<u8>) -> mpsc::Receiver<(u8, bool)> {
    let (done, results) = mpsc::channel();
    for key in keys {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.put("t", &[key], &[key; VALUE_BYTES]).expect("fits");
        batch.commit_txn();
        let frame = frame_of(engine, &batch.seal(1).expect("fits").expect("changed"));
        let of_frame = done.clone();
        let of_vote = done.clone();
        engine
            .append(
                vec![frame],
                Box::new(move |outcome| of_frame.send((key, outcome.is_ok())).unwrap_or(())),
            )
            .expect("queued");
        let vote = Vote {
            term: Term(u64::from(key)),
            node: Some(RaftId(1)),
            committed: false,
        };
        engine
            .save_vote(
                vote,
                Box::new(move |outcome| of_vote.send((key, outcome.is_ok())).unwrap_or(())),
            )
            .expect("queued");
    }
    results
}

/// Checks that a power cut now would keep all acknowledged writes and leave a valid state.
fn check_crashes(disk: &SimDisk, acknowledged_frames: u8, acknowledged_vote: u64) {
    let choices = [CrashChoice::LoseAll, CrashChoice::KeepAll]
        .into_iter()
        .chain((0..2).map(CrashChoice::Seeded));
    for choice in choices {
        let left: Arc<dyn Disk> = Arc::new(disk.crash(choice));
        let (engine, _) =
            Engine::open(left, Path::new(HOME), options()).expect("a power cut is no damage");
        assert!(
            engine.vote().map_or(0, |vote| vote.term.0) >= acknowledged_vote,
            "{choice:?}: a vote is lost"
        );
        catch_up(&engine);
        let found = contents(&engine, "t");
        assert!(
            found.len() >= usize::from(acknowledged_frames),
            "{choice:?}: {} of {acknowledged_frames} are left",
            found.len()
        );
        check(&engine);
    }
}

/// On a copy-on-write file system, even an overwrite can run out of space.
#[test]
fn overwrites_wait_for_space_and_a_crash_meanwhile_loses_nothing() {
    let mut waited = 0;
    for part in [
        "00000000000000000001.seg",
        "00000000000000000002.seg",
        "vote",
    ] {
        for after in 0..4 {
            let disk = SimDisk::new(after);
            let engine = create(&disk, threaded());
            disk.plan(
                Trouble::new(Fault::NoSpace)
                    .of(part)
                    .after(after)
                    .times(u64::MAX),
            );
            let results = append(&engine, 0..12);
            let started = Instant::now();
            while engine.status().waits_for.is_none() && engine.status().queued_jobs > 0 {
                assert!(
                    started.elapsed() < TIMEOUT,
                    "{part} {after}: the journal neither waits nor finishes"
                );
                std::thread::yield_now();
            }
            if let Some(waits_for) = engine.status().waits_for {
                waited += 1;
                assert_eq!(
                    (waits_for, engine.space().level),
                    (Shortage::Space, SpaceLevel::Full),
                    "{part} {after}"
                );
                assert!(engine.status().starved && !engine.has_space_for(1));
                let acknowledged: Vec<(u8, bool)> = results.try_iter().collect();
                assert!(acknowledged.iter().all(|(_, ok)| *ok));
                // For each key, the frame is acknowledged before the vote.
                let frames = acknowledged.len().div_ceil(2) as u8;
                let vote = (acknowledged.len() / 2).saturating_sub(1) as u64;
                check_crashes(&disk, frames, vote);
                disk.forget_troubles();
                let rest: Vec<_> = (acknowledged.len()..24)
                    .map(|_| results.recv_timeout(TIMEOUT).expect("acknowledged"))
                    .collect();
                assert!(rest.iter().all(|(_, ok)| *ok), "{part} {after}: {rest:?}");
            }
            assert_eq!(
                (engine.status().failed, engine.status().waits_for),
                (None, None)
            );
            check_crashes(&disk, 12, 11);
            catch_up(&engine);
            check(&engine);
        }
    }
    assert!(waited > 8, "{waited} of 12 lives waited for space");
}

#[test]
fn the_reserve_provides_space_for_overwrites() {
    let space = SpaceOptions {
        reserve_bytes: 8 << 20,
        ..SpaceOptions::default()
    };
    for part in [
        "00000000000000000001.seg",
        "00000000000000000002.seg",
        "vote",
        "node.meta",
        "data",
    ] {
        for after in 0..3 {
            let disk = SimDisk::new(after);
            let engine = create(&disk, EngineOptions { space, ..options() });
            engine.manage_space().expect("nothing to release");
            disk.plan(Trouble::new(Fault::NoSpace).of(part).after(after).times(2));
            let results = append(&engine, 0..12);
            assert!(
                results.try_iter().filter(|(_, ok)| *ok).count() == 24,
                "{part} {after}"
            );
            catch_up(&engine);
            engine.checkpoint().expect("the reserve has space");
            engine
                .set_addresses("127.0.0.1:1", "127.0.0.1:2")
                .expect("the reserve has space");
            assert_eq!(engine.status().failed, None);
            check(&engine);
            check_crashes(&disk, 12, 11);
        }
    }
}

/// Each write of `node.meta` in turn runs out of space, and there is no reserve.
#[test]
fn a_checkpoint_without_space_for_its_slots_can_be_retried() {
    for after in 0..8 {
        let disk = SimDisk::new(after);
        let engine = create(&disk, options());
        assert_eq!(append(&engine, 0..4).try_iter().count(), 8);
        catch_up(&engine);
        disk.plan(Trouble::new(Fault::NoSpace).of("node.meta").after(after));
        if let Err(error) = engine.checkpoint() {
            assert!(error.is_no_space(), "{error}");
            assert_eq!(
                (engine.status().failed, engine.space().level),
                (None, SpaceLevel::DeletesOnly)
            );
            check_crashes(&disk, 4, 3);
            disk.plan(
                Trouble::new(Fault::NoSpace)
                    .of("node.meta")
                    .after(after / 2),
            );
            commit(&engine, |batch| {
                assert_eq!(batch.put("t", b"more", b"x").expect("fits"), None)
            });
            // The retry may run out of space too.
            let again = engine.checkpoint();
            assert!(again.is_ok() || again.is_err_and(|error| error.is_no_space()));
            check_crashes(&disk, 5, 3);
        }
        disk.forget_troubles();
        engine.checkpoint().expect("there is space again");
        assert_eq!(
            (engine.checkpointed(), engine.space().level),
            (engine.applied(), SpaceLevel::Normal)
        );
        check_crashes(&disk, 4, 3);
    }
}

/// Any open for a new segment may hit the limit on file descriptors.
#[test]
fn the_journal_waits_for_file_descriptors() {
    let mut injected = 0;
    for after in 0..10 {
        let disk = SimDisk::new(after);
        let engine = create(&disk, threaded());
        disk.plan(
            Trouble::too_many_open_files()
                .of("journal")
                .after(after)
                .times(3),
        );
        let results = append(&engine, 0..20);
        for _ in 0..40 {
            let (key, ok) = results.recv_timeout(TIMEOUT).expect("acknowledged");
            assert!(ok, "{after}: {key} was rejected");
        }
        injected += disk.faults_happened();
        assert_eq!(
            (engine.status().failed, engine.status().waits_for),
            (None, None)
        );
        catch_up(&engine);
        check(&engine);
        check_crashes(&disk, 20, 19);
    }
    assert!(injected > 20, "{injected} files could not be opened");
}

#[test]
fn pages_beyond_the_map_are_readable() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let options = EngineOptions {
        map_bytes: 64 << 10,
        ..options()
    };
    let engine = Engine::create(
        disk.clone(),
        home.path(),
        &identity(1),
        DatabaseId(9),
        options,
    )
    .unwrap();
    for key in 0..20_u8 {
        commit(&engine, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", &[key], &[key; VALUE_BYTES]).expect("fits");
        });
        engine.checkpoint().unwrap();
    }
    let expected = contents(&engine, "t");
    assert_eq!(expected.len(), 20);
    check(&engine);
    drop(engine);
    let (engine, _) = Engine::open(disk, home.path(), options).expect("opens");
    assert_eq!(contents(&engine, "t"), expected);
    commit(&engine, |batch| {
        assert!(batch.delete("t", &[7]).unwrap().is_some())
    });
    engine.checkpoint().unwrap();
    check(&engine);
}
