//! A slip destroys no samples.

use calamus_harness::serve;

use crate::common::{Node, Process, calamus, free_address, run, stderr, wait_for};

#[test]
fn minutes_that_may_be_months_delete_no_history() {
    let temporary = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temporary.path().join("n1"));
    let call = |line: &str| {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.extend(["--endpoints", &node.address]);
        run(&words)
    };
    let delete = |end: &str| call(&format!("series delete weather temp --to {end}"));
    assert_eq!(
        delete("now-6m").status.code(),
        delete("now-6min").status.code()
    );
    for age in ["1y", "90d"] {
        call(&format!("series add weather temp 1 --at now-{age}"));
    }
    assert!(stderr(&delete("now-6m")).contains("now-6months"));
    assert_eq!(delete("now-6months").stdout, b"deleted 1 sample\n");
    assert_eq!(delete("now-6min").stdout, b"deleted 1 sample\n");
    call("series add weather temp 1 --at now-1d");
    assert_eq!(delete("now-6m").stdout, b"deleted 1 sample\n");
}

/// The node poses as an older release.
#[test]
fn a_removal_that_an_older_node_would_not_guard_is_refused_beforehand() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("n1");
    let mut command = serve::command(calamus(&[]), &["drill-node"], &dir);
    command.args(["--name", "n1", "--bootstrap", "--listen", &free_address()]);
    command.env("CALAMUS_MUTANTS", "release_0_1_2");
    command.env("CALAMUS_RESERVE_MIB", "8");
    let node = Node::listening(Process::spawn(command, &dir.with_extension("log"))).when_ready();
    let call = |line: &str, code: i32| {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.extend(["--json", "--endpoints", &node.address]);
        let output = run(&words);
        assert_eq!(
            output.status.code(),
            Some(code),
            "{line}: {}",
            stderr(&output)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    for month in ["2020-01", "2020-06", "2020-12"] {
        call(&format!("series add weather city=Oslo 1 --at {month}"), 0);
    }

    // Until the node is listed as older, it refuses this itself, and the answer counts attempts.
    wait_for("the command refuses the delete", || {
        let refusal = call("series delete weather cty!=Oslo", 1);
        assert!(refusal.contains("ambiguous"), "{refusal}");
        (!refusal.contains("attempts")).then_some(())
    });

    let too_old = "the member n1 is too old";
    call("series retention weather --samples 2y --rollups 2y", 0);
    assert!(call("series retention weather --samples 6m", 1).contains(too_old));
    call("series retention weather --samples 250d --at-once", 0);
    call("series retention weather --samples 250d", 0);
    assert!(call("series retention weather --rollups 250d", 1).contains(too_old));
    assert!(call("series delete weather city!=Rome", 0).contains(r#""deleted":2"#));
}
