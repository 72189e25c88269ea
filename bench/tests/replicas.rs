//! Runs the one case of `calamus-bench replicas` that needs no server.

use std::process::Command;

fn simulate() -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_calamus-bench"));
    command.args(["replicas", "--only=simulated", "--simulated=50"]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_same_seeds_print_the_same_figures() {
    let printed = simulate();
    let row = printed.lines().find(|line| line.contains("greatest depth"));
    let cell = row.and_then(|row| row.split_whitespace().last());
    let depth = cell.and_then(|cell| cell.parse::<u32>().ok());
    assert!(matches!(depth, Some(1..=12)), "{printed}");
    assert_eq!(printed, simulate());
}
