//! Host problems that a long-running node must survive: unwritable logs, signals, a low file
//! descriptor limit and temporary disk failures.

use std::fs::File;
use std::io::{PipeReader, Read};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::common::{
    BINARY, Node, Process, THREE, calamus, free_address, run, serve_command, stderr, wait_for,
};

const NEW: [&str; 5] = ["--name", "n1", "--listen", "127.0.0.1:0", "--bootstrap"];

fn has(node: &Node, key: &str) {
    let output = run(&["get", "t", key, "--endpoints", &node.address]);
    assert_eq!(output.stdout, b"v", "{key}: {}", stderr(&output));
}

/// Returns an unwritable log destination, and the pipe reader that must stay open, if any.
fn bad_log(kind: &str) -> (Stdio, Option<PipeReader>) {
    if kind == "full" {
        return (
            File::options()
                .write(true)
                .open("/dev/full")
                .unwrap()
                .into(),
            None,
        );
    }
    let (reader, writer) = std::io::pipe().unwrap();
    // The trace log quickly fills an unread pipe.
    (writer.into(), (kind == "unread").then_some(reader))
}

#[test]
#[ignore = "long"]
fn a_node_survives_an_unwritable_log_and_irrelevant_signals() {
    let temp = tempfile::tempdir().unwrap();
    for kind in ["full", "closed", "unread"] {
        let dir = temp.path().join(kind);
        let (log, reader) = bad_log(kind);
        let command = serve_command(&dir, &[&NEW[..], &["--log", "trace"]].concat());
        let mut node = Node::listening(Process::spawn_with_stderr(
            command,
            log,
            &dir.with_extension("log"),
        ))
        .when_ready();
        node.put("a", "v");
        for signal in [Signal::HUP, Signal::USR2, Signal::XFSZ] {
            node.process.signal(signal);
        }
        node.put("b", "v");
        has(&node, "a");
        assert_eq!(node.process.end(Signal::TERM).code(), Some(0), "{kind}");
        if let Some(mut reader) = reader {
            let mut said = Vec::new();
            reader.read_to_end(&mut said).unwrap();
            assert!(!said.is_empty());
        }
    }
}

#[test]
#[ignore = "long"]
fn idle_connections_do_not_block_clients_under_a_low_descriptor_limit() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -n 256; exec \"$0\" \"$@\"", BINARY])
        .args(serve_command(&dir, &NEW).get_args());
    let node = Node::listening(Process::spawn(command, &dir.with_extension("log"))).when_ready();
    let mut idle = Vec::new();
    for count in [1, 300] {
        idle.extend((0..count).map(|_| TcpStream::connect(&node.address).unwrap()));
        node.put("k", "v");
        has(&node, "k");
        let status = run(&["cluster", "status", "--endpoints", &node.address]);
        assert_eq!(status.status.code(), Some(0), "{}", stderr(&status));
    }
    for newest in idle.iter_mut().rev().take(20) {
        newest.set_nonblocking(true).unwrap();
        let read = std::io::copy(newest, &mut std::io::sink()).map_err(|error| error.kind());
        assert_eq!(
            read,
            Err(std::io::ErrorKind::WouldBlock),
            "a new connection was closed in place of an old one"
        );
    }
    let said = wait_for("the warning", || {
        Some(node.process.read_log()).filter(|log| log.contains("too many connections"))
    });
    assert_eq!(said.matches("too many connections").count(), 1, "{said}");
    assert!(said.contains("may open few files"), "{said}");
}

#[test]
#[ignore = "long"]
fn a_node_restarts_itself_when_its_disk_recovers() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let control = temp.path().join("control");
    let mut node = node_on_a_controlled_disk(&dir, &control);
    node.put("before", "v");
    let before = pid(&dir);

    std::fs::write(&control, "fail_syncs\n").unwrap();
    wait_for("the consensus stops", || {
        let arguments = [
            "put",
            "t",
            "during",
            "v",
            "--timeout",
            "1",
            "--endpoints",
            &node.address,
        ];
        let _ = run(&arguments);
        node.process
            .read_log()
            .contains("the consensus has stopped")
            .then_some(())
    });
    node.process.wait_for_log("cannot start again yet");
    std::fs::write(&control, "").unwrap();
    // The node keeps its address, although it was started with port 0.
    let address = node.process.line("a start", |line| {
        line.split_once(" listens on ").map(|(_, at)| at.to_owned())
    });
    assert_eq!(address, node.address);
    node.ready();
    assert_eq!(pid(&dir), before, "a supervisor must see the same process");
    has(&node, "before");
    node.put("after", "v");
    node.process.stop(Signal::TERM);
    assert!(run(&["check", dir.to_str().unwrap()]).status.success());
}

#[test]
#[cfg(target_os = "linux")]
fn a_node_warns_about_a_file_system_that_is_not_durable() {
    let temp = tempfile::tempdir_in("/dev/shm").unwrap();
    let flags = [
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
        "--bootstrap",
        "--reserve-mib",
        "1",
    ];
    let node = Node::spawn(&temp.path().join("n1"), &flags);
    node.process.wait_for_log("is on tmpfs");
}

#[test]
fn an_empty_environment_variable_counts_as_unset() {
    let temp = tempfile::tempdir().unwrap();
    let empty = ["CALAMUS_ADVERTISE", "CALAMUS_WORKERS", "CALAMUS_CONFIG"]
        .map(|name| (name, String::new()));
    let mut node = Node::spawn_with(
        &temp.path().join("n1"),
        &["--name", "n1", "--listen", "127.0.0.1:0", "--bootstrap"],
        &empty,
    );
    node.ready();
    node.put("k", "v");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "long"]
fn a_leader_that_can_accept_no_connection_hands_over() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    let temp = tempfile::tempdir().unwrap();
    let [leader, follower, _other] = Node::cluster(temp.path(), THREE);
    prlimit(
        Pid::from_raw(leader.process.id() as i32),
        Resource::Nofile,
        Rlimit {
            current: Some(8),
            maximum: Some(8),
        },
    )
    .unwrap();
    let write = [
        "put",
        "t",
        "k",
        "v",
        "--timeout",
        "3",
        "--endpoints",
        &follower.address,
    ];
    wait_for("a write by the others", || {
        run(&write).status.success().then_some(())
    });
}

#[test]
#[ignore = "long"]
fn a_node_whose_disk_hangs_does_not_count_as_working() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let control = temp.path().join("control");
    let node = node_on_a_controlled_disk(&dir, &control);
    std::fs::write(&control, "hang_syncs\n").unwrap();
    let said = wait_for("the status reports the hung disk", || {
        let _ = run(&[
            "put",
            "t",
            "k",
            "v",
            "--timeout",
            "0.5",
            "--endpoints",
            &node.address,
        ]);
        let status = run(&["cluster", "status", "--endpoints", &node.address]);
        String::from_utf8(status.stdout)
            .ok()
            .filter(|said| said.contains("waits for its disk"))
    });
    assert!(said.contains("and 0 work"), "{said}");
}

fn pid(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("pid")).unwrap()
}

fn node_on_a_controlled_disk(dir: &Path, control: &Path) -> Node {
    std::fs::write(control, "").unwrap();
    let mut command = calamus_harness::serve::command(calamus(&[]), &["drill-node"], dir);
    command
        .args(["--name", "n1", "--listen", &free_address(), "--bootstrap"])
        .env("CALAMUS_RESERVE_MIB", "8")
        .env("CALAMUS_DISK", "losing")
        .env("CALAMUS_DISK_CONTROL", control);
    Node::listening(Process::spawn(command, &dir.with_extension("log"))).when_ready()
}
