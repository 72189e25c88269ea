//! Secondary engines beside a default engine.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use calamus_disk::ids::{DatabaseId, RaftId};
use calamus_disk::sim::Call;
use calamus_disk::{CrashChoice, Disk, RealDisk, SimDisk};

use super::SharedResources;
use crate::engine::rig_test::{catch_up, check, commit, commit_later, contents, identity, options};
use crate::engine::{Engine, EngineOptions, OpenError};
use crate::journal::JournalMode;
use crate::journal::allocation_test::Sparse;
use crate::space::Footprint;
use crate::tree::page::PAGE_BYTES;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

fn threaded() -> EngineOptions {
    let mut options = options();
    options.background = true;
    options.journal.mode = JournalMode::Threaded;
    options
}

fn start(
    disk: impl Disk,
    root: impl AsRef<Path>,
    options: EngineOptions,
) -> (Engine, SharedResources) {
    let directory = root.as_ref().join("default");
    let default = Engine::create(
        Arc::new(disk),
        &directory,
        &identity(1),
        DatabaseId(1),
        options,
    );
    let default = default.unwrap();
    let shared = SharedResources::of(&default);
    (default, shared)
}

fn secondary(shared: &SharedResources, directory: impl AsRef<Path>) -> Engine {
    let created = shared.create(directory.as_ref(), &identity(1), DatabaseId(2));
    created.unwrap()
}

/// Puts a value of 50 KiB at each key.
fn fill(engine: &Engine, keys: std::ops::Range<u32>) {
    for key in keys {
        commit(engine, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", &key.to_be_bytes(), &[7; 50 * KIB]).unwrap();
        });
    }
}

fn assert_keys(engine: &Engine, count: usize) {
    catch_up(engine);
    check(engine);
    assert_eq!(contents(engine, "t").len(), count);
}

fn eventually(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(60), "never: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn disk_bytes(path: &Path) -> u64 {
    let mut bytes = path.metadata().unwrap().blocks() * 512;
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            bytes += disk_bytes(&entry.unwrap().path());
        }
    }
    bytes
}

#[test]
fn hung_secondaries_delay_no_other_and_idle_ones_have_no_threads() {
    let disk = SimDisk::new(1);
    let (default, shared) = start(disk.clone(), "/", threaded());
    assert!(default.core.member.get().is_none());
    let hung: Vec<Engine> = (0..8)
        .map(|number| secondary(&shared, format!("/hung/{number}")))
        .collect();

    let stall = disk.stall(Call::Sync, "hung");
    let (done, synced) = mpsc::channel();
    for engine in &hung {
        let frame = commit_later(engine, |batch| assert!(batch.create_tree("t").unwrap()));
        let done = done.clone();
        let report = Box::new(move |result| done.send(result).unwrap());
        engine.append(vec![frame.unwrap()], report).unwrap();
    }
    stall.wait_for_arrival();
    let working = secondary(&shared, "/working");
    fill(&working, 0..50);
    working.checkpoint().unwrap();
    assert_keys(&working, 50);
    assert!(synced.try_recv().is_err());
    drop(stall);
    for engine in &hung {
        synced.recv().unwrap().unwrap();
        eventually("an attest", || {
            engine.core.store().journal.stats().attests == 1
        });
    }

    let pool = working.core.pool.clone();
    eventually("only the keeper", || pool.threads() == 1);
    drop(hung);
    working.close();
    eventually("no thread", || pool.threads() == 0);
    let (working, _) = shared.open(Path::new("/working")).unwrap();
    fill(&working, 50..51);

    // The default's workers have rested for longer than those that have ended.
    let resident = default.core.pool.clone();
    let scrubs = default.core.options.scrub_bytes_per_second > 0;
    assert_eq!(resident.threads(), 4 + usize::from(scrubs));
    drop(default);
    eventually("no resident thread", || resident.threads() == 0);
}

#[test]
fn the_largest_user_of_memory_checkpoints_even_if_it_is_idle() {
    let mut options = threaded();
    options.version_bytes_limit = 4 * MIB;
    let (default, shared) = start(SimDisk::new(2), "/", options);
    let large = secondary(&shared, "/large");
    let small = secondary(&shared, "/small");
    fill(&large, 0..28);
    assert_eq!(large.status().checkpoints, 0);

    fill(&small, 0..6);
    fill(&default, 0..6);
    eventually("a checkpoint", || large.status().version_bytes == 0);
    assert_eq!(small.status().checkpoints + default.status().checkpoints, 0);
}

#[test]
fn all_engines_share_one_page_cache() {
    let mut options = options();
    options.page_cache_bytes = Some(2 * MIB);
    let (default, shared) = start(SimDisk::new(3), "/", options);
    let other = secondary(&shared, "/other");
    fill(&other, 0..4);
    other.checkpoint().unwrap();
    assert!(other.status().cached_bytes > 0);
    fill(&default, 0..40);
    assert_eq!(other.status().cached_bytes, 0);
}

#[test]
fn frames_wait_for_memory_only_while_a_checkpoint_can_free_it() {
    let mut options = options();
    options.version_bytes_limit = MIB;
    let (engine, _shared) = start(SimDisk::new(3), "/", options);
    let reader = engine.read();
    fill(&engine, 0..24);
    assert!(!engine.is_freeing_memory());
    drop(reader);
    assert!(engine.is_freeing_memory());
    engine.checkpoint().unwrap();
    assert!(!engine.is_freeing_memory());
}

#[test]
fn only_a_large_user_waits_for_memory() {
    let mut options = options();
    options.version_bytes_limit = 2 * MIB;
    let (default, shared) = start(SimDisk::new(3), "/", options);
    let small = secondary(&shared, "/small");
    fill(&default, 0..28);
    fill(&small, 0..12);
    assert!(default.try_begin_batch().unwrap().is_none());
    assert!(small.try_begin_batch().unwrap().is_some());
    small.close();
    assert!(default.try_begin_batch().unwrap().is_some());
}

#[test]
fn all_engines_count_the_same_space_and_use_one_reserve() {
    let disk = SimDisk::new(4);
    let mut options = options();
    options.space.reserve_bytes = 8 * MIB as u64;
    let (default, shared) = start(disk.clone(), "/", options);
    let writer = secondary(&shared, "/writer");
    let idle = secondary(&shared, "/idle");
    assert!(!disk.exists(Path::new("/idle/reserve")).unwrap());
    fill(&writer, 0..60);

    // Less is free than the writer's checkpoint needs.
    disk.set_space_limit(Some(1 << 30));
    let used = (1 << 30) - disk.free_bytes(Path::new("/")).unwrap();
    disk.set_space_limit(Some(used + 2 * MIB as u64));
    for engine in [&default, &idle] {
        assert!(engine.admit(Footprint::Grows, 100).is_err());
        assert!(engine.admit(Footprint::Deletes, 100).is_ok());
    }

    writer.checkpoint().unwrap();
    assert!(default.space().reserve_bytes < options.space.reserve_bytes);
    assert!(idle.space().needed_bytes < MIB as u64);
    assert_keys(&writer, 60);
}

#[test]
fn a_measurement_is_shared_only_briefly_and_while_space_is_plentiful() {
    let disk = SimDisk::new(6);
    let (default, shared) = start(disk.clone(), "/", threaded());
    let engine = secondary(&shared, "/secondary");
    let free_bytes = |engine: &Engine| engine.space().free_bytes.unwrap();
    eventually("a shared measurement", || {
        disk.set_space_limit(Some(200 << 30));
        free_bytes(&default);
        disk.set_space_limit(Some(100 << 30));
        free_bytes(&engine) > 100 << 30
    });

    disk.set_space_limit(Some(1 << 30));
    eventually("a new measurement", || free_bytes(&engine) < 1 << 30);
    disk.set_space_limit(Some(1 << 29));
    assert!(free_bytes(&engine) < 1 << 29);
}

#[test]
#[ignore = "long"]
fn a_power_cut_while_shrinking_loses_nothing() {
    let directory = Path::new("/secondary");
    for operations in 0.. {
        let disk = SimDisk::new(operations);
        let mut options = options();
        options.retention_bytes = 0;
        options.journal.segment_bytes = 256 << 10;
        options.journal.first_segment_bytes = 64 << 10;
        let (_default, shared) = start(Sparse(disk.clone(), 0), "/", options);
        let engine = secondary(&shared, directory);
        engine.set_standalone();
        fill(&engine, 0..20);
        engine.checkpoint().unwrap();
        // The last segment is a recycled one, with old groups after its end.
        let journal = engine.core.store().journal.clone();
        let segments = journal.stats().segments;
        let mut keys = 20;
        while journal.stats().segments == segments {
            fill(&engine, keys..keys + 1);
            keys += 1;
        }
        assert!(engine.shrink_closed().is_err(), "it is open");
        engine.close();

        disk.crash_after(operations);
        let shrunk = engine.shrink_closed();
        let fixed = [CrashChoice::LoseAll, CrashChoice::KeepAll];
        for choice in (0..3).map(CrashChoice::Seeded).chain(fixed) {
            println!("seed {operations}, {choice:?}");
            let after = Arc::new(Sparse(disk.crash(choice), 0));
            let (engine, _) = Engine::open(after, directory, shared.options()).unwrap();
            catch_up(&engine);
            fill(&engine, keys..keys + 5);
            assert_keys(&engine, keys as usize + 5);
        }
        if shrunk.is_ok() {
            assert!(operations >= 2, "a spare is removed, and an end is punched");
            break;
        }
        assert!(operations < 10, "{shrunk:?}");
    }
}

#[test]
fn a_closed_secondary_is_small_and_its_stray_handle_loses_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("secondary");
    let (_default, shared) = start(RealDisk::new(), root.path(), EngineOptions::default());
    let stray = secondary(&shared, &directory);
    fill(&stray, 0..5);
    stray.checkpoint().unwrap();
    assert_keys(&stray, 5);
    eventually("a spare", || stray.core.store().journal.stats().spares > 0);
    let used_bytes = stray.used_bytes();
    assert!((250 << 10..400 << 10).contains(&used_bytes), "{used_bytes}");
    assert!(matches!(shared.open(&directory), Err(OpenError::Locked(_))));

    let reader = stray.read();
    stray.close();
    let before = disk_bytes(&directory);
    stray.shrink_closed().unwrap();
    assert!(disk_bytes(&directory) < before.min(MIB as u64));
    assert!(matches!(shared.open(&directory), Err(OpenError::Locked(_))));

    drop(reader);
    let (engine, _) = shared.open(&directory).unwrap();
    assert_eq!(engine.used_bytes(), used_bytes);
    assert!(stray.read().cursor("t").is_err());
    assert!(stray.set_raft_id(RaftId(9)).is_err());
    assert!(stray.shrink_closed().is_err());
    drop(stray);
    fill(&engine, 5..10);
    assert_keys(&engine, 10);
}

#[test]
fn a_failed_secondary_opens_again_and_its_scrub_finds_damage() {
    let disk = SimDisk::new(5);
    let (_default, shared) = start(disk.clone(), "/", threaded());
    let failed = secondary(&shared, "/secondary");
    fill(&failed, 0..3);
    let data = Path::new("/secondary/g1/data");
    disk.fail_next_sync_of(data);
    assert!(failed.checkpoint().is_err());
    failed.close();

    let (engine, _) = shared.open(Path::new("/secondary")).unwrap();
    assert_keys(&engine, 3);
    engine.checkpoint().unwrap();
    disk.flip_bit(data, 5 * PAGE_BYTES as u64 + 100, 1);
    engine.scrub_once();
    assert_eq!(engine.damaged().len(), 1);
    disk.flip_bit(data, 6 * PAGE_BYTES as u64 + 100, 1);
    engine.hurry_scrub();
    eventually("a hurried pass", || engine.damaged().len() == 2);
}
