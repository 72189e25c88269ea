//! The simulation itself: it repeats, and it can fail. CI runs the search for real bugs as a step of
//! its own.

use std::process::{Command, Output};

fn simulate(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_calamus-simulation"));
    let run = command.arg("--jobs=1").args(arguments).output();
    let Output { status, stdout, .. } = run.expect("the program starts");
    (status.success(), String::from_utf8(stdout).expect("text"))
}

/// The lines of the runs, without the summary, which has a real time in it.
fn trace_of(output: &str) -> Vec<&str> {
    let is_of_a_run = |line: &&str| {
        let first = line.split_whitespace().next().unwrap_or_default();
        first.contains('.') && first.parse::<f64>().is_ok()
    };
    output.lines().filter(is_of_a_run).collect()
}

#[test]
#[ignore = "long"]
fn a_seed_gives_one_trace_and_another_seed_another() {
    let (has_passed, first) = simulate(&["--seed=3", "--layers", "--twice", "--trace"]);
    assert!(has_passed, "{first}");
    assert!(first.contains("pairs of equal data files"), "{first}");

    let (_, second) = simulate(&["--seed=4", "--trace"]);
    assert_ne!(trace_of(&first), trace_of(&second));
}

#[test]
#[ignore = "long"]
fn a_planted_bug_is_found_and_the_printed_command_repeats_it() {
    let planted = "--plant=session_result_not_in_batch";
    let (has_passed, search) = simulate(&[planted, "--count=150"]);
    assert!(!has_passed, "{search}");
    let failure = search.lines().find(|line| line.contains(" FAILED: "));
    let failure = failure.expect("a line names the seed and the violation");
    let command = search.lines().find(|line| line.starts_with("to repeat it"));
    let command = command.expect("a line gives the command");
    let flags: Vec<&str> = command
        .split(' ')
        .filter(|word| word.starts_with("--"))
        .collect();

    let (has_passed, repeated) = simulate(&flags);
    assert!(!has_passed);
    assert!(repeated.lines().any(|line| line == failure), "{repeated}");
    assert!(repeated.contains(" VIOLATION: "), "{repeated}");
}

/// Searches until a seed finds `bug`, and returns the violation. That seed must pass without the bug.
fn assert_found(bug: &str, mode: &[&str]) -> String {
    let plant = format!("--plant={bug}");
    let (_, search) = simulate(&[mode, &[&plant, "--count=150"]].concat());
    let failure = search.lines().find_map(|line| line.split_once(" FAILED: "));
    let (seed, violation) = failure.unwrap_or_else(|| panic!("no seed finds {bug}\n{search}"));

    let seed = seed.replace("seed ", "--seed=");
    let (has_passed, sound) = simulate(&[mode, &[&seed]].concat());
    assert!(has_passed, "{seed} fails without {bug} too\n{sound}");
    violation.to_owned()
}

#[test]
#[ignore = "long"]
fn a_read_without_a_quorum_is_found() {
    assert_found("read_index_without_quorum", &["--fault=Partition"]);
}

/// These searches may need dozens of seeds, and they test the simulation instead of the product.
mod before_release {
    use calamus_host::config::overrides::CopyStep;

    use super::{assert_found, simulate};

    /// Eight seeds usually suffice. What a seed meets depends on the order of its threads, which any
    /// change to the code may alter, so the test goes on while an event is missing.
    #[test]
    #[ignore = "before a release"]
    fn the_first_seeds_crash_after_every_step_of_a_copy_and_have_every_theme() {
        let events = [
            "runs with a full database",
            "runs with a hung database",
            "runs with a damaged database",
            "operator removes a node",
            "operator database catalog recovered",
            "copies given up beside one that is as new",
            "calls to a dropped database",
            "pairs of equal copies",
        ];
        let mut missing = Vec::from(events.map(str::to_owned));
        for step in CopyStep::ALL {
            missing.push(format!("power cuts after the step {step:?}\n"));
        }
        for seed in 1..=26 {
            let (has_passed, run) = simulate(&["--databases", &format!("--seed={seed}")]);
            assert!(has_passed, "{run}");
            missing.retain(|event| !run.contains(event));
            if missing.is_empty() {
                return;
            }
        }
        panic!("no seed has {missing:?}");
    }

    #[test]
    #[ignore = "before a release"]
    fn a_missing_range_check_gives_an_eleventh_seat() {
        let violation = assert_found("range_check_skipped", &[]);
        assert!(violation.contains("of 10 seats"), "{violation}");
    }

    #[test]
    #[ignore = "before a release"]
    fn a_skipped_hook_makes_an_index_differ_from_its_tree() {
        let violation = assert_found("index_hook_skipped", &["--layers"]);
        assert!(violation.contains("differs from its tree"), "{violation}");
    }

    #[test]
    #[ignore = "before a release"]
    fn a_vote_after_the_loss_of_the_last_segment_is_found() {
        assert_found("journal.mark_ignored", &["--fault=Loss"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_vote_that_is_not_synced_is_found() {
        assert_found("vote_not_synced", &[]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_checkpoint_that_writes_its_pages_too_early_is_found() {
        assert_found("checkpoint.pages_before_target", &[]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_replica_that_gets_uncommitted_frames_is_found() {
        assert_found("relay.ships_before_commit", &["--replicas"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_holder_that_trusts_an_old_catalog_is_found() {
        assert_found("routes.forwarder_trusted", &["--databases"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_vote_after_damage_to_the_last_write_is_found() {
        assert_found("journal.uncertain_end_forgotten", &["--fault=Loss"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_revision_that_is_split_for_a_watcher_is_found() {
        assert_found("etcd.hub_splits_revision", &["--load=History"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_delete_that_a_build_misses_is_found() {
        assert_found("index.delete_not_logged", &["--load=Builds"]);
    }

    #[test]
    #[ignore = "before a release"]
    fn a_late_copy_that_a_new_leader_runs_is_found() {
        assert_found("sessions.stored_floor_ignored", &["--load=LateCopies"]);
    }
}
