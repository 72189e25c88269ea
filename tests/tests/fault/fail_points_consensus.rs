//! A drill finds an injected consensus bug. The simulation's scenarios show that the nodes hold no
//! such election without the bug.

use calamus_drill::scenario::{self, Extras, Settings};
use calamus_harness::Plan;
use calamus_proto::v1::Role;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn elections_without_a_pre_vote_are_found() {
    let scenario = scenario::find("cut-follower").expect("the scenario exists");
    let mut plan = Plan::new(env!("CARGO_BIN_EXE_calamus-fault"), &["drill-node"]);
    plan.environment
        .push(("CALAMUS_MUTANTS".to_owned(), "no_pre_vote".to_owned()));
    let settings = Settings {
        plan,
        rounds: 1,
        seed: 1,
        rate: 100,
        keep: false,
    };
    // A candidate has raised its term, so it cannot return without an election.
    let mut extras = Extras::default();
    extras.cut_until = Some(|node| node.role() == Role::Candidate);
    let measured = scenario::run_measured(&scenario, settings, &extras, &|_| ()).await;
    let findings = measured.expect("the scenario runs").run.verdict.findings;
    let is_election = |finding: &String| finding.contains("an unnecessary election");
    assert!(findings.iter().any(is_election), "{findings:?}");
}
