//! Kills the process at every operation of each workload. `every_image.rs` covers power cuts.

use calamus_engine::replica::FailPoints;

use super::enumerate::{CrashPlan, Search, Workload, enumerate};
use super::workloads;

fn survives(name: &str, workload: Workload, node: usize) {
    let started = std::time::Instant::now();
    let found = enumerate(
        workload,
        node,
        FailPoints::default(),
        CrashPlan::new(Search::Kills),
    );
    println!(
        "crash: {name}: kills: {} operations, {} images recovered, in {:.1?}",
        found.boundaries,
        found.images,
        started.elapsed()
    );
    assert!(
        found.boundaries > 100,
        "only {} operations",
        found.boundaries
    );
    if let Some(what) = found.failure {
        panic!("{name}: {what}\nrun it again: tests/run --all tests {name}");
    }
}

#[test]
#[ignore = "long"]
fn a_leader_survives_a_kill_at_any_operation_and_a_power_cut_later() {
    survives("a_leader", workloads::leader, 0);
}

#[test]
#[ignore = "long"]
fn a_follower_survives_a_kill_at_any_operation_and_a_power_cut_later() {
    survives("a_follower", workloads::follower, 1);
}

#[test]
#[ignore = "long"]
fn a_seeded_node_survives_a_kill_at_any_operation_and_a_power_cut_later() {
    survives("a_seeded_node", workloads::seeded, 1);
}
