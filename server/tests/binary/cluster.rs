//! `calamus cluster` with hung or unreachable nodes: it tries the other endpoints and responds in
//! time.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{BackupBed, FOLLOWING, Process, free_address};

/// Runs `calamus cluster ... --json` until it exits. Returns the exit code and the output.
fn cluster(log: &std::path::Path, arguments: &[&str]) -> (Option<i32>, Value) {
    let mut process = Process::start(&[&["cluster"], arguments, &["--json"]].concat(), log);
    let code = process.wait().code();
    let answer = process.line("its answer", |line| serde_json::from_str(line).ok());
    (code, answer)
}

#[test]
fn a_hung_endpoint_is_skipped_and_a_change_without_a_quorum_returns() {
    let bed = BackupBed::new("");
    let [n1, n2] = bed.cluster(["n1", "n2"], [&[], &[FOLLOWING]]);
    n2.process.signal(Signal::STOP);
    let endpoints = format!("{},{}", n2.address, n1.address);
    let log = bed.dir("cluster.log");

    let (code, answer) = cluster(&log, &["remove", "nobody", "--endpoints", &endpoints]);
    assert_eq!(
        (code, &answer["outcome"]),
        (Some(1), &Value::from("not_committed")),
        "{answer}"
    );
    assert!(
        answer["message"]
            .as_str()
            .unwrap()
            .contains("no member is called"),
        "{answer}"
    );
    // Without a quorum, n1 either rejects the entry or appends it with an unknown outcome.
    let (code, answer) = cluster(&log, &["remove", "n2", "--endpoints", &endpoints]);
    let expected = if answer["outcome"] == "unknown" { 3 } else { 1 };
    assert_eq!(code, Some(expected), "{answer}");
    assert!(answer["message"].is_string(), "{answer}");
}

#[test]
fn an_unreachable_cluster_is_reported_in_json() {
    let temp = tempfile::tempdir().unwrap();
    let unused = free_address();
    let (code, answer) = cluster(
        &temp.path().join("log"),
        &["status", "--endpoints", &unused],
    );
    assert_eq!(
        (code, &answer["error"]),
        (Some(1), &Value::from("unreachable")),
        "{answer}"
    );
}
