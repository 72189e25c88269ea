//! Crashes while a checkpoint writes only the first block of a leaf.

use calamus_disk::sim::SECTOR_BYTES;
use calamus_disk::{BLOCK_BYTES, CrashChoice, Fault, SimDisk, Trouble};
use calamus_engine::replica::FailPoints;
use calamus_tests::engine_driver::Failure;
use calamus_tests::engine_driver::node::Node;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::oracle::generator::put_all;

use super::enumerate::{CrashPlan, Search, enumerate, options, recover};
use super::workloads::Sizes;

/// Checkpoints a leaf that is over half full, and inserts into it. These multiples of 6 give keys
/// of one byte.
fn change_first_block(pair: &mut Pair) -> Result<(), Failure> {
    pair.leader()
        .stage_txn(&put_all("a", (7..17).map(|key| (6 * key, vec![1; 450]))))?;
    pair.settle()?;
    pair.leader().checkpoint()?;
    pair.leader()
        .stage_txn(&put_all("a", [(6 * 17, vec![2; 700])]))?;
    pair.settle()
}

fn workload(pair: &mut Pair, _: &mut Sizes) -> Result<(), Failure> {
    change_first_block(pair)?;
    pair.leader().checkpoint()?;
    pair.leader().check()
}

#[test]
fn the_simulated_disk_receives_half_pages() {
    let sim = SimDisk::new(1);
    let mut pair = Pair::around(Node::new(&sim, options(FailPoints::default())), 0).unwrap();
    change_first_block(&mut pair).unwrap();
    // A failed sync leaves the writes pending, where they can be counted.
    sim.plan(Trouble::new(Fault::FailSync).of("data"));
    pair.leader()
        .engine()
        .checkpoint()
        .expect_err("the sync fails");
    let pending = sim.pending();
    let halves = pending
        .iter()
        .filter(|write| write.parts * SECTOR_BYTES == BLOCK_BYTES as usize)
        .count();
    assert!(
        halves >= 2,
        "page 0 and the leaf take one block each: {pending:?}"
    );
}

#[test]
#[ignore = "long"]
fn a_half_written_leaf_survives_power_cuts_kills_and_failed_syncs() {
    for search in [Search::PowerCuts, Search::Kills] {
        let found = enumerate(workload, 0, FailPoints::default(), CrashPlan::new(search));
        assert_eq!(found.failure, None, "{search:?}");
    }
}

#[test]
fn a_second_block_that_a_failed_sync_left_in_the_cache_is_written_again() {
    let sim = SimDisk::new(1);
    let options = options(FailPoints::default());
    let mut pair = Pair::around(Node::new(&sim, options), 0).unwrap();
    change_first_block(&mut pair).unwrap();
    // The oldest cell is in the second block.
    pair.leader()
        .stage_txn(&put_all("a", [(6 * 7, vec![3; 450])]))
        .unwrap();
    pair.settle().unwrap();
    sim.plan(Trouble::new(Fault::FailSync).of("data"));
    pair.leader().checkpoint().expect_err("the sync fails");

    let promise = pair.leader().promise.lock().clone();
    let mut restarted = recover(sim.kill(), promise, options).unwrap();
    restarted.check().unwrap();
    restarted.checkpoint().unwrap();
    let promise = restarted.promise.lock().clone();
    recover(restarted.sim.crash(CrashChoice::LoseAll), promise, options)
        .unwrap()
        .check()
        .unwrap();
}
