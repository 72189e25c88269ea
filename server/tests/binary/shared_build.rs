//! `cargo run` and `tests/run` use the same compiled crates.
//!
//! Cargo compiles a crate once for each set of features, and with it every crate that depends on it.
//! So one feature that only a test turns on makes a newcomer compile nearly everything twice.

use std::collections::BTreeSet;
use std::process::Command;

/// Each crate that this selection compiles, with its version and its features.
fn crates_of(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("Cargo starts");
    assert!(output.status.success(), "{output:?}");
    let listing = String::from_utf8(output.stdout).unwrap();
    let lines = listing.lines();
    lines.map(|line| line.replace(" (*)", "")).collect()
}

#[test]
#[ignore = "long"]
fn the_tests_turn_on_no_feature_that_the_program_lacks() {
    // What macros and build scripts use is compiled apart. The second listing leaves that out, so
    // that it cannot stand in for what is linked.
    for edges in ["normal,build", "normal,no-proc-macro"] {
        let of_program = crates_of(&["--package=calamus-server", "--edges", edges]);
        let of_tests = crates_of(&["--workspace", "--edges", &format!("{edges},dev")]);
        assert!(of_program.len() > 100, "{of_program:#?}");

        let compiled_twice: Vec<_> = of_program.difference(&of_tests).collect();
        assert!(
            compiled_twice.is_empty(),
            "the tests give these crates further features; find them with `cargo tree --workspace \
             -e features -i CRATE`, and add them to server/Cargo.toml: {compiled_twice:#?}"
        );
    }
}
