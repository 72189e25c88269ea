//! The command itself. With this test, `cargo test` also builds the binary that CI runs.

use std::process::Command;

#[test]
fn a_trial_that_cannot_run_fails_and_prints_its_seed() {
    let arguments = ["model", "/no/such/calamus", "--seed", "7"];
    let output = Command::new(env!("CARGO_BIN_EXE_etcd-trial"))
        .args(arguments)
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("FAILED with seed 7"),
        "{output:?}"
    );
}
