//! `calamus shell` without a terminal.

use std::process::Command;

use calamus_harness::process::clean_command;
use calamus_harness::proxy::FaultProxy;
use rustix::process::Signal;
use serde_json::Value;

use super::{Bed, checked, feed};
use crate::common::{BINARY, Process, stderr, text};

#[test]
fn a_script_prints_what_its_commands_print() {
    let bed = Bed::new();
    let writes = "\u{feff}# Two keys.\r\n\ncalamus put t 'a b' \"$HOME\"\r\nput t k v # last";
    checked(0, &feed(bed.command("shell"), writes));
    assert_eq!(bed.works("scan t"), "a b\t$HOME\nk\tv\n");

    let lines = [
        "scan t",
        "dump t",
        "count t --timeout 30",
        "trees",
        "ttl t k",
        "version",
    ];
    let direct = lines.map(|line| bed.works(line)).concat();
    assert_eq!(
        checked(0, &feed(bed.command("shell"), lines.join("\n"))),
        direct
    );

    let script = "get t k\nlock l -- cat\nget t k\nexit\nget t k";
    assert_eq!(checked(0, &feed(bed.command("shell"), script)), "v\nv\n");

    let script = "count t\ncount t --json\nlease grant 1h\nstatus";
    let printed = checked(0, &feed(bed.command("shell --json"), script));
    let documents = serde_json::Deserializer::from_str(&printed).into_iter::<Value>();
    assert_eq!(
        documents
            .map(Result::unwrap)
            .filter(Value::is_object)
            .count(),
        4
    );
}

#[test]
fn a_script_stops_at_the_first_line_that_fails() {
    let bed = Bed::new();
    let other_connection = format!("trees --endpoints {}", bed.node.address);
    for (code, line) in [
        (4, "get t missing"),
        (1, "lock l -- false"),
        (2, "nonsense"),
        (2, "put t k 'open"),
        (2, "put t k -"),
        (2, "put t k --value-file /dev/stdin"),
        (2, "txn"),
        (2, "load --tree t --key id"),
        (2, "drop t"),
        (2, "shell"),
        (2, "cluster --user ann status"),
        (2, &other_connection),
    ] {
        let output = feed(bed.command("shell"), format!("\n{line}\nincr t n\n"));
        assert_eq!(checked(code, &output), "");
        assert!(stderr(&output).contains("line 2 ended"), "{output:?}");
    }
    checked(1, &feed(bed.command("shell"), "# old line ends\rincr t n"));
    checked(1, &feed(bed.command("shell"), b"put t k \xff\nincr t n"));

    let script = "get t missing\nnonsense\nget t missing\nincr t n";
    assert_eq!(
        checked(2, &feed(bed.command("shell --keep-going"), script)),
        "1\n"
    );
}

#[test]
fn ctrl_c_ends_a_script_that_waits_for_its_pipe() {
    let bed = Bed::new();
    let pipe = bed.temp.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let line = r#"exec <>"$1"; echo "incr t n" >"$1"; exec "$0" shell --endpoints "$2""#;
    let mut command = clean_command("sh");
    command.args(["-c", line, BINARY, text(&pipe), &bed.node.address]);
    let mut shell = Process::spawn(command, &bed.temp.path().join("shell.log"));
    shell.line("the sum", |line| (line == "1").then_some(()));
    assert_eq!(shell.end(Signal::INT).code(), Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_share_a_connection() {
    let bed = Bed::new();
    let proxy = FaultProxy::start(&bed.node.address).await.unwrap();
    let shell = bed.command(&format!("shell --endpoints {}", proxy.address()));
    checked(0, &feed(shell, "put t k v\nget t k\ntrees\n".repeat(10)));
    // A client may probe a node over a connection of its own.
    let connections = proxy.counters().connections;
    assert!((1..=3).contains(&connections), "{connections}");
}

#[test]
fn a_command_without_a_topology_file_reaches_the_cluster_of_the_shell() {
    let bed = Bed::new();
    let file = bed.temp.path().join("topology.json");
    bed.works(&format!("put t k v --topology {}", text(&file)));
    let mut shell = clean_command(BINARY);
    let nowhere = crate::common::free_address();
    shell.args(["shell", "--topology", text(&file), "--endpoints", &nowhere]);
    assert!(checked(0, &feed(shell, "status")).contains(&bed.node.address));
}

#[test]
fn use_changes_the_database_of_all_later_commands() {
    let bed = Bed::new();
    bed.works("database create shop");
    let file = bed.temp.path().join("topology.json");
    let with_topology = format!("shell --topology {}", text(&file));
    // With a time limit of its own, a command runs in a child.
    let script = "put t k first\nuse shop\nput t k second\nget t k --timeout 30\n\
                  use default\nget t k\nget t k --timeout 30";
    for shell in ["shell", &with_topology] {
        let printed = checked(0, &feed(bed.command(shell), script));
        let values = printed.lines().filter(|line| !line.contains("committed"));
        assert_eq!(values.collect::<String>(), "secondfirstfirst", "{shell}");
        assert_eq!(bed.works("scan t"), "k\tfirst\n");
        assert_eq!(bed.works("scan t --database shop"), "k\tsecond\n");
    }
}

#[test]
fn a_failed_use_stops_even_a_script_that_keeps_going() {
    let bed = Bed::new();
    bed.works("put t k v");
    for (code, line) in [(1, "use missing"), (2, "use"), (2, "calamus use 'open")] {
        let script = format!("{line}\nput t k wrong");
        let output = feed(bed.command("shell --keep-going"), script);
        assert_eq!(checked(code, &output), "");
        assert!(stderr(&output).contains("line 1 ended"), "{output:?}");
    }
    let after_a_worse_line = "nonsense\nuse missing\nput t k wrong";
    checked(
        2,
        &feed(bed.command("shell --keep-going"), after_a_worse_line),
    );
    assert_eq!(bed.works("scan t"), "k\tv\n");
}
