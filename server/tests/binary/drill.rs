//! `calamus drill`: what it measures, and that an interrupted one leaves no frozen process, running
//! process or directory.

use std::path::Path;

use calamus_harness::process::state;
use rustix::process::Signal;

use crate::common::{Node, Process, calamus, is_alive, run, stderr, stdout, wait_for};

#[test]
#[ignore = "long"]
fn an_interrupted_drill_resumes_a_frozen_node() {
    let temp = tempfile::tempdir().unwrap();
    let [n1, n2] = Node::cluster(temp.path(), ["n1", "n2"]);
    let endpoints = format!("{},{}", n1.address, n2.address);
    let pid_file = temp.path().join("n2/pid");
    let refused = run(&["drill", "--endpoints", &endpoints]);
    assert_eq!(
        refused.status.code(),
        Some(2),
        "drilling an existing cluster requires confirmation"
    );
    let arguments = [
        "drill",
        "--endpoints",
        &endpoints,
        "--i-mean-it",
        "--pid-file",
        pid_file.to_str().unwrap(),
    ];
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut drill = Process::start(&arguments, &temp.path().join("drill.log"));
        wait_for("the node is frozen", || {
            (state(n2.process.id()) == Some('T')).then_some(())
        });
        assert_eq!(drill.end(signal).code(), Some(1));
        assert_ne!(state(n2.process.id()), Some('T'), "{signal:?}");
        for tree in ["drill-lists", "drill-registers"] {
            let gone = run(&["scan", tree, "--endpoints", &endpoints]);
            let text = stderr(&gone);
            assert!(
                gone.status.code() == Some(4) && text.contains("no tree"),
                "{tree} is still there: {text}"
            );
        }
    }
}

#[test]
fn an_interrupted_drill_removes_its_scratch_cluster() {
    let temp = tempfile::tempdir().unwrap();
    let within = temp.path().join("within");
    std::fs::create_dir(&within).unwrap();
    let arguments = [
        "drill",
        "--within",
        within.to_str().unwrap(),
        "--scenario",
        "kill-follower",
        "--count",
        "1000",
        "--json",
    ];
    let mut drill = Process::start(&arguments, &temp.path().join("drill.log"));
    let pids = wait_for("three nodes", || {
        let pids = pids_below(&within);
        (pids.len() == 3).then_some(pids)
    });
    assert_eq!(drill.end(Signal::TERM).code(), Some(1));
    for pid in pids {
        wait_for("the node exits", || (!is_alive(pid)).then_some(()));
    }
    assert_eq!(
        std::fs::read_dir(&within).unwrap().count(),
        0,
        "no directory is left"
    );
}

#[test]
#[ignore = "long"]
fn the_clients_pause_while_an_idle_node_is_measured() {
    let done = run(&["drill", "--scenario", "idle", "--seconds", "2", "--json"]);
    let verdict: serde_json::Value = serde_json::from_slice(&done.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", stderr(&done)));
    let calm = &verdict["calm"];
    assert!(calm["lasted_ms"].as_u64() >= Some(2_000), "{verdict}");
    // Each of the twelve clients may still finish one call.
    assert!(calm["acknowledged"].as_u64().unwrap() <= 12, "{verdict}");
    assert_eq!(verdict["write_gap"]["faults"], 0, "a pause is no gap");
}

#[test]
#[ignore = "long"]
fn a_drill_of_a_named_database_with_access_control_loses_a_member_and_a_replica() {
    let home = tempfile::tempdir().unwrap();
    let within = home.path().join("within");
    std::fs::create_dir(&within).unwrap();
    let mut arguments = vec![
        "drill",
        "--database=shop",
        "--tls",
        "--scenario=replace",
        "--scenario=lost-parent",
        "--count=1",
    ];
    arguments.extend(["--rate=100", "--within", within.to_str().unwrap()]);
    let log = home.path().join("drill.log");
    let mut drill = Process::start(&arguments, &log);
    wait_for("the database is created", || {
        let cluster = std::fs::read_dir(&within).ok()?.next()?.ok()?.path();
        std::fs::read_dir(cluster.join("n1/databases"))
            .ok()?
            .next()?
            .ok()
    });
    let exit = drill.run_to_end();
    assert!(exit.success(), "{}", std::fs::read_to_string(log).unwrap());
}

#[test]
fn a_scenario_that_etcd_cannot_run_is_not_compared() {
    let refused = run(&["drill", "--scenario", "seed", "--vs", "etcd"]);
    let text = stderr(&refused);
    assert_eq!(refused.status.code(), Some(2), "{text}");
    assert!(text.contains("freeze-leader"), "{text}");
}

#[test]
#[ignore = "long"]
fn the_drill_of_a_lost_parent_kills_a_replica_and_a_member() {
    let notes = notes_of_good_drill("lost-parent");
    assert_eq!(
        notes.matches("followed another parent").count(),
        2,
        "{notes}"
    );
}

/// The second round promotes the first site again.
#[test]
#[ignore = "long"]
fn the_drill_of_a_lost_site_accounts_for_every_write() {
    let notes = notes_of_good_drill("lost-site");
    assert_eq!(
        notes.matches("the old members export").count(),
        2,
        "{notes}"
    );
}

#[test]
#[ignore = "long"]
fn runs_stay_serializable_through_lost_answers_and_kills() {
    let notes = notes_of_good_drill("retries");
    assert_eq!(notes.matches("the patient clients").count(), 2, "{notes}");
}

#[test]
#[ignore = "long"]
fn the_drill_of_retries_finds_a_missing_range_check() {
    let mut drill = calamus(&["drill", "--scenario=retries", "--rate=100", "--json"]);
    drill.env("CALAMUS_MUTANTS", "range_check_skipped");
    let done = drill.output().unwrap();
    let verdict = stdout(&done);
    assert_eq!(done.status.code(), Some(4), "{verdict}{}", stderr(&done));
    assert!(verdict.contains("of 10 seats"), "{verdict}");
}

/// Runs two rounds of a scenario under a light load.
fn notes_of_good_drill(scenario: &str) -> String {
    let done = run(&[
        "drill",
        "--scenario",
        scenario,
        "--count=2",
        "--rate=100",
        "--json",
    ]);
    let verdict: serde_json::Value = serde_json::from_slice(&done.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", stderr(&done)));
    assert_eq!(verdict["good"], true, "{verdict}");
    assert_eq!(verdict["identical"]["judgement"], "good", "{verdict}");
    verdict["notes"].to_string()
}

/// Reads the pid files of the nodes under this directory.
fn pids_below(within: &Path) -> Vec<u32> {
    let Some(home) = std::fs::read_dir(within).unwrap().find_map(Result::ok) else {
        return Vec::new();
    };
    let pid = |name| {
        std::fs::read_to_string(home.path().join(name).join("pid"))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    ["n1", "n2", "n3"].into_iter().filter_map(pid).collect()
}
