//! Checkpoints that fail permanently or run out of space.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use calamus_disk::ids::DatabaseId;
use calamus_disk::{Disk, LosingDisk, RealDisk, SimDisk};

use super::rig_test::{catch_up, check, commit, contents, identity, options};
use super::{Engine, EngineOptions};

/// Far longer than any of these tests needs.
const TIMEOUT: Duration = Duration::from_secs(60);

fn create(disk: Arc<dyn Disk>, directory: &Path, options: EngineOptions) -> Engine {
    Engine::create(disk, directory, &identity(1), DatabaseId(9), options).unwrap()
}

fn put(engine: &Engine, key: u8) {
    commit(engine, |batch| {
        batch.create_tree("t").unwrap();
        batch.put("t", &[key], &[key; 20_000]).expect("fits");
    });
}

fn expected(keys: std::ops::Range<u8>) -> BTreeMap<Vec<u8>, Vec<u8>> {
    keys.map(|key| (vec![key], vec![key; 20_000])).collect()
}

/// Options under which every second commit makes a checkpoint due.
fn eager() -> EngineOptions {
    EngineOptions {
        background: true,
        checkpoint_journal_bytes: 1,
        ..options()
    }
}

#[test]
fn a_checkpoint_without_space_can_be_retried_and_loses_nothing() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let engine = create(disk.clone(), Path::new("/db"), options());
    put(&engine, 0);
    engine.checkpoint().expect("there is space");
    let used = (1 << 50) - disk.free_bytes(Path::new("/db")).expect("known");
    // Leave space for none, then for some of the pages.
    for free in [0, 30_000] {
        sim.set_space_limit(None);
        let used = used.max((1 << 50) - disk.free_bytes(Path::new("/db")).expect("known"));
        sim.set_space_limit(Some(used + free));
        let before = engine.checkpointed();
        put(&engine, 1);
        put(&engine, 2);
        let error = engine.checkpoint().expect_err("no space");
        assert!(error.is_no_space(), "{error}");
        assert_eq!(
            (engine.status().failed, engine.checkpointed()),
            (None, before)
        );
        put(&engine, 3);
        check(&engine);
        assert_eq!(contents(&engine, "t"), expected(0..4));
        // A kill at this point must be recoverable.
        let left: Arc<dyn Disk> = Arc::new(sim.crash(calamus_disk::CrashChoice::KeepAll));
        let (recovered, _) = Engine::open(left, Path::new("/db"), options()).expect("opens");
        catch_up(&recovered);
        assert_eq!(recovered.applied(), engine.applied());
        check(&recovered);
    }
    sim.set_space_limit(None);
    engine.checkpoint().expect("there is space again");
    assert_eq!(engine.checkpointed(), engine.applied());
    assert_eq!(contents(&engine, "t"), expected(0..4));
    drop(engine);
    check(
        &Engine::open(disk, Path::new("/db"), options())
            .expect("opens")
            .0,
    );
}

#[test]
fn background_checkpoints_resume_when_space_returns() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let disk = LosingDisk::new();
    let engine = create(Arc::new(disk.clone()), home.path(), eager());
    let (finished, results) = mpsc::channel();
    engine.on_checkpoint(Box::new(move || {
        // The receiver is gone after the test ends.
        let _ = finished.send(());
    }));
    disk.set_space_limit(Some(0));
    put(&engine, 1);
    put(&engine, 2);
    assert!(engine.checkpoint().expect_err("no space").is_no_space());
    assert_eq!(engine.status().failed, None);
    disk.set_space_limit(None);
    results
        .recv_timeout(TIMEOUT)
        .expect("a checkpoint finishes");
    put(&engine, 3);
    put(&engine, 4);
    results.recv_timeout(TIMEOUT).expect("the next one, too");
    assert_eq!(engine.status().failed, None);
}

#[test]
fn a_failed_data_sync_is_never_retried_and_writers_are_rejected() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let disk = LosingDisk::new();
    let engine = create(Arc::new(disk.clone()), home.path(), options());
    put(&engine, 1);
    disk.fail_data_syncs(true);
    let error = engine.checkpoint().expect_err("the sync fails");
    disk.fail_data_syncs(false);
    engine.checkpoint().expect_err("a failed sync is permanent");
    assert!(engine.begin_batch().is_err());
    assert_eq!(engine.status().failed, Some(error.to_string()));
    assert_eq!(contents(&engine, "t"), expected(1..2), "reads still work");
}

#[test]
#[ignore = "long"]
fn a_blocked_checkpoint_starts_when_the_reader_closes_without_further_writes() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let engine = create(Arc::new(RealDisk::new()), home.path(), eager());
    // In at least one round, the thread should wake up while the reader is open.
    for round in 0..20 {
        let reader = engine.read();
        put(&engine, 2 * round);
        put(&engine, 2 * round + 1);
        std::thread::yield_now();
        drop(reader);
        let started = Instant::now();
        while engine.checkpointed().log_id < engine.applied().log_id {
            assert!(
                started.elapsed() < TIMEOUT,
                "in round {round} no checkpoint begins"
            );
            std::thread::yield_now();
        }
    }
}

#[test]
fn a_panic_of_the_checkpoint_thread_is_a_failure() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let engine = create(Arc::new(RealDisk::new()), home.path(), eager());
    engine.on_checkpoint(Box::new(|| panic!("an observer of a test panics")));
    put(&engine, 1);
    put(&engine, 2);
    let started = Instant::now();
    let why = loop {
        if let Some(why) = engine.status().failed {
            break why;
        }
        assert!(started.elapsed() < TIMEOUT, "the panic is never reported");
        std::thread::yield_now();
    };
    assert!(why.contains("an observer of a test panics"), "{why}");
    assert!(engine.begin_batch().is_err());
}

#[test]
fn a_stalled_sync_of_node_meta_blocks_no_status_query() {
    let engine = create(Arc::new(SimDisk::new(1)), Path::new("/db"), options());
    let _syncing = engine.core.meta.lock();
    let asked = engine.clone();
    let (answer, answers) = mpsc::channel();
    std::thread::spawn(move || {
        answer
            .send((
                asked.identity(),
                asked.checkpointed(),
                asked.status(),
                asked.purge_limit(),
            ))
            .is_ok()
    });
    answers
        .recv_timeout(TIMEOUT)
        .expect("none of them waits for the sync");
}
