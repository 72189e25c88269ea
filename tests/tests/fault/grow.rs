//! A loaded cluster grows from one node to three and five, gets two nodes replaced and shrinks to
//! three, with kills in between.
//!
//! `calamus drill --scenario grow-and-shrink` runs the same.

use calamus_drill::scenario::{self, Settings};
use calamus_harness::Plan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_loaded_cluster_grows_replaces_nodes_and_shrinks_while_nodes_are_killed() {
    let scenario = scenario::find("grow-and-shrink").expect("the scenario exists");
    let mut plan = Plan::new(env!("CARGO_BIN_EXE_calamus-fault"), &["drill-node"]);
    // Purge the log early, so that joining nodes need seeding.
    plan.flags = ["--checkpoint-mib", "1", "--retention-mib", "0"]
        .map(str::to_owned)
        .to_vec();
    let settings = Settings {
        plan,
        rounds: 1,
        seed: 1,
        rate: 300,
        keep: true,
    };
    let run = scenario::run(&scenario, settings, &|_| ())
        .await
        .expect("the scenario runs");
    let happened: Vec<&str> = run
        .timeline
        .marks
        .iter()
        .map(|mark| mark.what.as_str())
        .collect();
    let verdict = run.verdict;
    let wrong = || {
        format!(
            "{:#?}\n{:#?}\nwhat happened: {happened:#?}",
            verdict.complaints(),
            verdict.notes
        )
    };
    assert!(verdict.is_good(), "seed {}: {}", verdict.seed, wrong());
    assert!(
        verdict.identical.is_good(),
        "the replicas were not compared"
    );
    // The scenario kills a leader and a follower at three and at five nodes, each of the six
    // joining nodes, and one node before replacing it. More kills occur between the replacements
    // and the removals.
    assert!(
        verdict.faults >= 16,
        "{} faults: {}",
        verdict.faults,
        wrong()
    );
    assert!(
        verdict
            .notes
            .iter()
            .any(|note| note.contains("by a seeding")),
        "no node was seeded: {:?}",
        verdict.notes
    );
    eprintln!(
        "{verdict}; {} faults; writes stopped for {:?}; {:?}",
        verdict.faults, verdict.write_gap, verdict.notes
    );
}
