//! Proves that the searches can fail, and that a failure can be repeated from its seed.

use std::path::Path;
use std::process::Command;

const MAP: &str = "snapshots::readers_of_the_map_see_their_snapshot";
const CACHE: &str = "snapshots::readers_of_the_cache_see_their_snapshot";
const WAITERS: &str = "journal::every_waiter_is_woken_once_its_frame_is_durable";

#[test]
fn a_checkpoint_that_ignores_readers_is_found() {
    assert_found(
        "checkpoint.ignores_readers",
        CACHE,
        "does not see its snapshot",
    );
    assert_found(
        "checkpoint.ignores_readers",
        MAP,
        "does not see its snapshot",
    );
}

#[test]
fn a_checkpoint_that_drops_versions_before_it_updates_the_cache_is_found() {
    assert_found(
        "checkpoint.cache_updated_late",
        CACHE,
        "does not see its snapshot",
    );
}

#[test]
fn a_drain_that_overlooks_the_last_job_is_found() {
    assert_found("journal.queue_not_rechecked", WAITERS, "deadlock");
}

/// A real lock would block the one real thread, and with it the thread that holds the lock.
#[test]
fn the_engine_takes_its_locks_from_one_module() {
    fn check(path: &Path) {
        if path.ends_with("sync") || path.to_string_lossy().ends_with("_test.rs") {
            return;
        }
        if path.is_dir() {
            for entry in std::fs::read_dir(path).unwrap() {
                check(&entry.unwrap().path());
            }
            return;
        }
        let source = std::fs::read_to_string(path).unwrap();
        let is_direct = source.contains("\nuse parking_lot");
        assert!(!is_direct, "{path:?} must import its locks from `sync`");
    }
    check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
}

fn assert_found(fail_point: &str, test: &str, symptom: &str) {
    let report = failure_of(fail_point, test, "1", "1000");
    assert!(report.contains(symptom), "{report}");

    let (_, rest) = report.split_once("CALAMUS_SEED=").expect("a seed");
    let seed = rest.split(' ').next().expect("a number");
    let repeated = failure_of(fail_point, test, seed, "1");
    let panic_in = |report: &str| Some(report.split_once("It failed in")?.0.to_owned());
    assert_eq!(panic_in(&repeated), panic_in(&report));
}

/// Runs a search in a process of its own, and returns the report of its failure.
fn failure_of(fail_point: &str, test: &str, first_seed: &str, seeds: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .env("CALAMUS_MUTANTS", fail_point)
        .env("CALAMUS_SEED", first_seed)
        .env("CALAMUS_CASES", seeds)
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    assert!(!output.status.success(), "{test} overlooks {fail_point}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}
