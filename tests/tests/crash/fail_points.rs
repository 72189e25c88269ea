//! Proves that the crash tests can fail: with each fail point set, they must detect the bug.

use std::sync::Arc;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::journal::JournalMode;
use calamus_engine::replica::FailPoints;
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::{Failure, caught, failed};
use calamus_tests::gate::Gate;
use calamus_tests::oracle::generator::put_all;

use super::enumerate::{CrashPlan, Search, Workload, enumerate, options, recover};
use super::workloads::{follower, leader, seeded};

/// Each fail point, the workload that exposes it, and the index of the node under test.
const CASES: [(&str, Workload, usize); 9] = [
    ("journal.acknowledge_before_sync", leader, 0),
    ("journal.truncation_not_synced", follower, 1),
    ("checkpoint.pages_before_target", leader, 0),
    ("checkpoint.free_pages_not_zeroed", leader, 0),
    ("checkpoint.no_data_sync", leader, 0),
    ("checkpoint.pages_freed_early", leader, 0),
    ("recovery.stops_before_target", leader, 0),
    ("recovery.full_images_skip_zeros", leader, 0),
    ("seed.no_sync_before_switch", seeded, 1),
];

/// Uses the same bounds as the default run of `every_image.rs`.
#[test]
#[ignore = "long"]
fn power_cuts_detect_every_fail_point() {
    for (name, workload, node) in CASES {
        let found = enumerate(
            workload,
            node,
            FailPoints::new(name),
            CrashPlan::new(Search::PowerCuts),
        );
        let Some(what) = found.failure else {
            panic!(
                "{} images did not detect {name}; has the build debug assertions?",
                found.images
            )
        };
        println!(
            "fail point {name}: detected at operation {}, image {}: {what:.400}",
            found.boundaries, found.images
        );
    }
}

/// The other nodes commit an entry while this node's sync of it is stalled. A checkpoint starts,
/// and then a power cut loses the stalled write.
fn checkpoint_while_a_sync_hangs(fail_points: FailPoints) -> Result<(), Failure> {
    let sim = SimDisk::new(5);
    let gate = Arc::new(Gate::default());
    let mut threaded = options(fail_points);
    threaded.journal.mode = JournalMode::Threaded;
    let mut node = Node::new(&sim, threaded)
        .with_hook(gate.at_journal_syncs())
        .create(1)?;
    let promise = node.promise.clone();
    node.stage_txn(&put_all("a", [(1, vec![7; 900])]))?;
    let first = node.frames(1, 0);
    node.append(&first)?;
    promise.lock().committed_log.clone_from(&node.log);
    node.apply(1)?;

    let closed = gate.close();
    node.stage_txn(&put_all("a", [(2, vec![7; 900])]))?;
    let second = node.frames(1, 1);
    node.log.extend_from_slice(&second);
    promise.lock().log_becomes(&node.log);
    promise.lock().committed_log.clone_from(&node.log);
    let frames = second.iter().map(|entry| entry.frame.clone()).collect();
    node.engine()
        .append(frames, Box::new(|_| ()))
        .map_err(failed("append"))?;
    node.apply(2)?;
    // Once the journal thread is blocked at the gate, any queued job must be the checkpoint's sync.
    gate.wait_for_arrival();
    let engine = node.engine().clone();
    let checkpoint = std::thread::spawn(move || engine.checkpoint());
    while node.engine().status().queued_jobs == 0 && !checkpoint.is_finished() {
        std::thread::yield_now();
    }
    let image = sim.crash(CrashChoice::LoseAll);
    let promised = promise.lock().clone();
    drop(closed);
    checkpoint
        .join()
        .expect("no panic")
        .map_err(failed("checkpoint"))?;
    node.close();

    recover(image, promised, options(fail_points))?.check_still_works(true)
}

#[test]
fn a_checkpoint_ahead_of_the_local_journal_is_detected() {
    checkpoint_while_a_sync_hangs(FailPoints::default())
        .expect("a checkpoint waits for the journal");
    let fail_points = FailPoints::new("checkpoint.ahead_of_journal");
    let what = caught(|| checkpoint_while_a_sync_hangs(fail_points))
        .expect_err("the data file is ahead of the journal");
    println!("fail point checkpoint.ahead_of_journal: detected: {what:.300}");
}
