//! The configuration file, its reload, and the log.

use rustix::process::Signal;
use serde_json::Value;

use super::{configure, get, reload};
use crate::common::{
    FAILED, Node, Process, calamus, run, run_json, run_ok, stderr, text, wait_for,
};

fn setting(node: &Node, name: &str) -> [String; 2] {
    let all = run_json(&["config", "show", "--node", &node.address]).unwrap();
    ["value", "source"].map(|field| all[name][field].as_str().unwrap_or("absent").to_owned())
}

#[test]
fn a_node_starts_from_its_file_alone_and_says_where_each_value_comes_from() {
    let home = tempfile::tempdir().unwrap();
    let more = format!(
        "dir = '{}/n1'\nreserve_mib = 8\nworkers = 2\ntoken_s = 7\nslow_ms = 7",
        text(home.path())
    );
    let mut command = calamus(&[
        "serve",
        "--config",
        &configure(home.path(), &more),
        "--slow-ms",
        "9000",
    ]);
    command
        .env("CALAMUS_SLOW_MS", "8")
        .env("CALAMUS_TOKEN_S", "8")
        .env("CALAMUS_WORKERS", "");
    let node = Node::listening(Process::spawn(command, &home.path().join("log"))).when_ready();
    assert_eq!(setting(&node, "slow_ms"), ["9000", "flag"]);
    assert_eq!(setting(&node, "token_s"), ["8", "variable CALAMUS_TOKEN_S"]);
    assert_eq!(setting(&node, "workers"), ["2", "file, line 6"]);
    assert_eq!(setting(&node, "checkpoint_mib"), ["256", "default"]);
    assert_eq!(
        setting(&node, "advertise"),
        [node.address.as_str(), "the node's directory"]
    );
}

#[test]
#[ignore = "long"]
fn check_names_the_line_and_the_cause() {
    let home = tempfile::tempdir().unwrap();
    assert!(
        run_ok(&["config", "check", &configure(home.path(), "workers = 2")]).contains("is valid")
    );
    for (more, words) in [
        ("workers = 99", ["line 4 (workers)", "1..=64"]),
        ("workers = two", ["line 4 (workers)", "text needs quotes"]),
        (
            "space_low_mib = 900",
            ["line 4 (space_low_mib)", "wrong way round"],
        ),
        ("certs = '/nowhere'", ["line 4 (certs)", "/nowhere/ca.crt"]),
        (
            "allow_plain = true",
            ["line 4 (allow_plain)", "needs certificates"],
        ),
        (
            "[backup.targets.a]\nurl = '/a'\nkey_file = '/nowhere'",
            ["line 6 (backup.targets.a.key_file)", "/nowhere"],
        ),
    ] {
        let output = run(&["config", "check", &configure(home.path(), more)]);
        assert!(
            output.status.code() == FAILED
                && words.iter().all(|word| stderr(&output).contains(word)),
            "{output:?}"
        );
    }
    let file = configure(
        home.path(),
        "[backup.targets.a]\nurl = '/a'\nkey_command = 'echo sesame'",
    );
    let shown = run_ok(&["config", "show", "--config", &file, "--", "--workers", "3"]);
    assert!(
        shown.contains("backup.targets.a.key_command") && !shown.contains("sesame"),
        "{shown}"
    );
    assert!(stderr(&run(&["serve", "--config", &file])).contains("nothing sets `dir`"));
}

#[test]
#[ignore = "long"]
fn sighup_takes_up_targets_and_the_level_and_a_bad_file_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let mut node = Node::start(
        &home.path().join("n1"),
        &["--config", &configure(home.path(), "")],
    );
    let back_up = |node: &Node| {
        run(&[
            "backup",
            "full",
            "--target",
            "near",
            "--node",
            &node.address,
        ])
        .status
        .success()
    };
    assert!(!back_up(&node));

    let target = format!(
        "[backup.targets.near]\nurl = '{}/backups'",
        text(home.path())
    );
    configure(
        home.path(),
        &format!(
            "log = 'info,calamus_feature_backup=off'\nno_metrics = true\nworkers = \
             7\n{target}"
        ),
    );
    let line = reload(&node);
    assert!(
        line.contains("need a restart") && line.contains("workers"),
        "{line}"
    );
    assert!(back_up(&node) && !node.process.read_log().contains("backup finished"));
    assert_eq!(
        (
            get(&node.address, "/metrics").0,
            setting(&node, "workers")[1].as_str()
        ),
        (404, "default")
    );

    configure(home.path(), "log = 'loud'");
    let line = reload(&node);
    assert!(
        line.contains("nothing was reloaded") && line.contains("line 4 (log)"),
        "{line}"
    );
    assert!(run_ok(&["config", "log", "info", "--node", &node.address]).contains("backup=off"));
    assert_eq!(setting(&node, "log"), ["info", "calamus config log"]);
    assert!(back_up(&node));
    node.process.wait_for_log("backup finished");

    configure(home.path(), "");
    assert!(reload(&node).ends_with("the configuration was reloaded"));
    assert!(!back_up(&node) && get(&node.address, "/metrics").0 == 200);
    assert_eq!(setting(&node, "backup.targets.near.url")[0], "absent");
    node.process.stop(Signal::TERM);
}

#[test]
#[ignore = "long"]
fn routine_work_is_not_logged_and_a_slow_write_is_with_its_parts() {
    let home = tempfile::tempdir().unwrap();
    let faults = home.path().join("faults");
    let log = home.path().join("log");
    let more = format!(
        "dir = '{}/n1'\nreserve_mib = 8\ncheckpoint_mib = 1\nlog_format = 'json'\n",
        text(home.path())
    );
    let file = configure(home.path(), &format!("{more}slow_ms = 0"));
    let mut command = calamus(&["drill-node", "--config", &file]);
    command
        .env("CALAMUS_DISK", "losing")
        .env("CALAMUS_DISK_CONTROL", &faults);
    let node = Node::listening(Process::spawn(command, &log)).when_ready();
    let lines = || -> Vec<Value> {
        node.process
            .read_log()
            .lines()
            .map(|line| serde_json::from_str(line).expect(line))
            .collect()
    };
    let find = |message: &str| lines().into_iter().find(|line| line["message"] == message);
    wait_for("the last line of the start", || find("ready"));

    let started = lines().len();
    let cities = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/cities.jsonl");
    run_ok(&[
        "load",
        cities,
        "--tree",
        "cities",
        "--key",
        "id",
        "--endpoints",
        &node.address,
    ]);
    super::wait_for_metric(&node, "calamus_checkpoints_total", |count| count > 0.0);
    configure(home.path(), &format!("{more}slow_ms = 150"));
    reload(&node);
    assert_eq!(lines().len(), started + 1, "{:?}", &lines()[started..]);

    std::fs::write(&faults, "sync_delay_ms 200\n").unwrap();
    let slow = wait_for("a slow write", || {
        node.put("k", "v");
        lines().into_iter().find(|line| {
            line["message"] == "slow write" && line["synced_ms"].as_f64() >= Some(200.0)
        })
    });
    let [took, waited, ran, synced, replicated] = ["took", "waited", "ran", "synced", "replicated"]
        .map(|part| slow[format!("{part}_ms")].as_f64().unwrap());
    assert!(
        (took - waited - ran - replicated).abs() < 0.3
            && synced <= replicated
            && slow["level"] == "WARN",
        "{slow}"
    );
    assert_eq!(
        wait_for("a slow call", || find("slow call"))["call"],
        "Kv.Txn"
    );

    let refused = stderr(&run(&["serve", "--config", &file]));
    let last: Value = serde_json::from_str(refused.lines().last().unwrap())
        .expect("the error of a start is JSON too");
    assert_eq!(last["level"], "ERROR");
}
