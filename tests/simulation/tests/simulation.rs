//! The simulation itself: it repeats, and it can fail. CI runs the search for real bugs as a step of
//! its own.

use std::process::{Command, Output};

use calamus_host::config::overrides::CopyStep;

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
    let (has_passed, search) = simulate(&[planted, "--seed=25", "--count=50"]);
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

#[test]
#[ignore = "long"]
fn eight_seeds_crash_after_every_step_of_a_copy_and_have_every_theme() {
    let (has_passed, search) = simulate(&["--databases", "--count=8"]);
    assert!(has_passed, "{search}");
    for step in CopyStep::ALL {
        let line = format!("power cuts after the step {step:?}\n");
        assert!(search.contains(&line), "no {line}{search}");
    }
    for event in [
        "runs with a full database",
        "runs with a hung database",
        "runs with a damaged database",
        "operator removes a node",
        "operator database catalog recovered",
        "copies given up beside one that is as new",
        "calls to a dropped database",
        "pairs of equal copies",
    ] {
        assert!(search.contains(event), "no {event}\n{search}");
    }
}

#[test]
#[ignore = "long"]
fn a_missing_range_check_gives_an_eleventh_seat() {
    let (has_passed, search) = simulate(&["--plant=range_check_skipped", "--count=20"]);
    assert!(!has_passed, "{search}");
    assert!(search.contains("taken 11 of 10 seats"), "{search}");
}

#[test]
#[ignore = "long"]
fn a_skipped_hook_makes_an_index_differ_from_its_tree() {
    let (has_passed, search) = simulate(&["--plant=index_hook_skipped", "--layers", "--count=5"]);
    assert!(!has_passed, "{search}");
    assert!(search.contains("differs from its tree"), "{search}");
}
