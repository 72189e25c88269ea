//! Notices that commands print in addition to their result: reasons for waiting, and warnings.

use rustix::process::Signal;

use crate::clocks;
use crate::common::{Node, Process, calamus, run};

#[test]
#[ignore = "long"]
fn waiting_commands_report_the_reason() {
    let temp = tempfile::tempdir().unwrap();
    let [first, mut second] = Node::cluster(temp.path(), ["n1", "n2"]);
    let start = |line: &[&str]| {
        Process::start(
            &[line, &["--endpoints", &first.address]].concat(),
            &temp.path().join(line.concat()),
        )
    };
    assert!(
        start(&["cluster", "wait", "--voters", "2"])
            .wait()
            .success()
    );
    assert!(start(&["put", "t", "k", "v"]).wait().success());
    start(&["get", "t", "k", "--local", "--at-least-txn", "999"])
        .wait_for_log("txn 999 is not there yet");
    let mut watch = start(&["watch", "t", "--from-oldest"]);
    watch.line("a change", |_| Some(()));
    second.process.end(Signal::KILL);
    watch.wait_for_log("there is no quorum");
    start(&["cluster", "wait"]).wait_for_log("calamus: waiting: ");
    first.process.signal(Signal::STOP);
    start(&["cluster", "status"]).wait_for_log("waiting: no node has answered yet");
}

#[test]
fn endpoints_of_two_clusters_are_refused() {
    let temp = tempfile::tempdir().unwrap();
    let nodes = ["a", "b"].map(|name| Node::bootstrap(&temp.path().join(name)));
    let both = format!("{},{}", nodes[0].address, nodes[1].address);
    // The mismatch shows only if both nodes answer in time, so the command's time does not pass.
    let mut command = calamus(&["trees", "--endpoints", &both]);
    command.envs(clocks::environment(temp.path()));
    clocks::stop(temp.path());
    let mut refused = Process::spawn(command, &temp.path().join("trees.log"));
    assert_eq!(refused.wait().code(), Some(1));
    let said = refused.read_log();
    assert!(
        said.contains("more than one cluster") && said.contains(&nodes[1].address),
        "{said}"
    );
}

#[test]
fn interrupted_and_resumed_loads_both_report_duplicate_keys() {
    let temp = tempfile::tempdir().unwrap();
    let node = Node::bootstrap(&temp.path().join("n1"));
    let [file, position] =
        ["in", "position"].map(|name| temp.path().join(name).display().to_string());
    for (last, named) in [
        ("NaN", "7 (line 2 after line 1)"),
        ("7", "7 (line 3 after line 2)"),
    ] {
        std::fs::write(
            &file,
            ["7", "7", last]
                .map(|id| format!("{{\"id\":{id}}}\n"))
                .concat(),
        )
        .unwrap();
        let flags = [
            "--tree",
            "t",
            "--key",
            "id",
            "--batch",
            "1",
            "--position",
            &position,
            "--endpoints",
            &node.address,
        ];
        let said = String::from_utf8(run(&[&["load", &file], &flags[..]].concat()).stdout).unwrap();
        assert!(
            said.contains(&format!(" 1 replaced an earlier one: {named}")),
            "{said}"
        );
    }
}
