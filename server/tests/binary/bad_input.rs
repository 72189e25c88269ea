//! Malformed command lines, wrong directories and occupied ports. Each must produce an error with
//! the cause and the remedy, return the documented exit code, and change nothing.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::process::{Output, Stdio};

use calamus_harness::serve::first_start;
use rustix::process::Signal;

use crate::clocks;
use crate::common::{Node, calamus, content, free_address, run, stderr, text, wait_for};

const DONE: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;

/// Runs the binary. Asserts that it exits with `code` and that stderr contains all of `words`.
#[track_caller]
fn refused(arguments: &[&str], code: i32, words: &[&str]) {
    assert_refusal(arguments, &run(arguments), code, words);
}

/// Like [`refused`], for a command that first waits for its deadline. Its clock runs fast.
#[track_caller]
fn gives_up(arguments: &[&str], words: &[&str]) {
    let temp = tempfile::tempdir().unwrap();
    let mut command = calamus(arguments);
    command.envs(clocks::environment(temp.path()));
    let running = std::thread::spawn(move || command.output().unwrap());
    let mut seconds = 0;
    wait_for("the end of the command", || {
        seconds += 1;
        clocks::set_ahead(temp.path(), seconds);
        running.is_finished().then_some(())
    });
    assert_refusal(arguments, &running.join().unwrap(), FAILED, words);
}

#[track_caller]
fn assert_refusal(arguments: &[&str], output: &Output, code: i32, words: &[&str]) {
    let text = stderr(output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    for word in words {
        assert!(
            text.contains(word),
            "{arguments:?} does not say `{word}`: {text}"
        );
    }
    assert!(!text.contains("panicked"), "{arguments:?}: {text}");
}

#[test]
fn malformed_command_lines() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let dir = text(&dir);
    let long_name = "x".repeat(65);
    let cases: &[(&[&str], &[&str])] = &[
        (&[], &["Usage"]),
        (&["srve"], &["srve"]),
        (&["serve"], &["--dir"]),
        (
            &["serve", "--dir", dir, "--listen", "7001"],
            &["--listen", "HOST:PORT", "127.0.0.1:7001"],
        ),
        (
            &["serve", "--dir", dir, "--listen", "h:99999"],
            &["--listen", "65535"],
        ),
        (
            &["serve", "--dir", dir, "--advertise", ":1"],
            &["--advertise", "host is empty"],
        ),
        (
            &["serve", "--dir", dir, "--join", "https://a:1"],
            &["--join", "HOST:PORT", "TLS"],
        ),
        (
            &["serve", "--dir", dir, "--name", "a/b"],
            &["--name", "letters"],
        ),
        (
            &["serve", "--dir", dir, "--name", &long_name],
            &["--name", "64"],
        ),
        (
            &["serve", "--dir", dir, "--bootstrap", "--join", "a:1"],
            &["--bootstrap", "--join"],
        ),
        (&["serve", "--dir", dir, "--workers", "0"], &["--workers"]),
        (&["serve", "--dir", dir, "--log", "=="], &["--log", "=="]),
        (
            &["serve", "--dir", dir, "--election-timeout-ms", "1"],
            &["--election-timeout-ms"],
        ),
        (&["dev", "--nodes", "0"], &["--nodes"]),
        (&["dev", "--nodes", "10"], &["--nodes"]),
        (&["cluster"], &["status"]),
        (
            &["cluster", "status", "--endpoints", "x"],
            &["--endpoints", "HOST:PORT"],
        ),
        (&["cluster", "add", "x"], &["ADDRESS", "HOST:PORT"]),
        (&["check"], &["DIR"]),
        (&["journal", dir, "--from", "-1"], &["-1"]),
    ];
    for (arguments, words) in cases {
        refused(arguments, USAGE, words);
    }
    assert_eq!(
        content(temp.path()),
        [],
        "a malformed command line must create no files"
    );
}

#[test]
fn contradictory_free_space_thresholds_are_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let start = [
        "serve",
        "--dir",
        text(&dir),
        "--bootstrap",
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
    ];
    let marks = ["--space-low-mib", "200", "--space-high-mib", "100"];
    refused(
        &[&start[..], &marks[..]].concat(),
        FAILED,
        &["--space-high-mib", "100 MiB", "200 MiB", "next:"],
    );
    assert_eq!(
        content(temp.path()),
        [],
        "a rejected start must create no files"
    );
}

#[test]
fn a_first_start_without_the_required_flags_creates_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let at = text(&dir);
    refused(
        &["serve", "--dir", at],
        FAILED,
        &["--bootstrap or --join", at, "first start"],
    );
    refused(
        &[
            "serve",
            "--dir",
            at,
            "--bootstrap",
            "--listen",
            "127.0.0.1:0",
        ],
        FAILED,
        &["--name is missing"],
    );
    refused(
        &["serve", "--dir", at, "--bootstrap", "--name", "n1"],
        FAILED,
        &["--listen is missing"],
    );
    let everywhere = [
        "serve",
        "--dir",
        at,
        "--bootstrap",
        "--name",
        "n1",
        "--listen",
        "0.0.0.0:0",
    ];
    refused(&everywhere, FAILED, &["--advertise"]);
    // The resolver rejects an empty label without sending a query.
    let nowhere = [
        "serve",
        "--dir",
        at,
        "--bootstrap",
        "--name",
        "n1",
        "--listen",
        "no..host.invalid:1",
    ];
    refused(&nowhere, FAILED, &["no..host.invalid"]);
    let unused = free_address();
    let join = [
        "serve",
        "--dir",
        at,
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
        "--join",
        &unused,
        "--join-wait-s",
        "0",
    ];
    refused(&join, FAILED, &[&unused, "check the address after --join"]);
    assert!(!dir.exists(), "no directory was made");
}

#[test]
fn wrong_directories() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("file");
    fs::write(&file, "x").unwrap();
    let foreign = temp.path().join("foreign");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("holiday.jpg"), "x").unwrap();
    let before = content(temp.path());
    for (dir, words) in [(&file, "file"), (&foreign, "holiday.jpg")] {
        let start = [
            "serve",
            "--dir",
            text(dir),
            "--name",
            "n1",
            "--listen",
            "127.0.0.1:0",
            "--bootstrap",
        ];
        refused(&start, FAILED, &[text(dir), words, "next:"]);
        refused(&["check", text(dir)], FAILED, &[text(dir), "next:"]);
        refused(&["journal", text(dir)], FAILED, &[text(dir), "next:"]);
    }
    let missing = temp.path().join("missing");
    refused(&["check", text(&missing)], FAILED, &[text(&missing)]);
    refused(&["journal", text(&missing)], FAILED, &[text(&missing)]);
    assert_eq!(content(temp.path()), before);
}

#[test]
fn a_port_in_use() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let start = [
        "serve",
        "--dir",
        text(&dir),
        "--name",
        "n1",
        "--listen",
        &address,
        "--bootstrap",
    ];
    refused(
        &start,
        FAILED,
        &[&address, "another process has port", "--listen"],
    );
    assert!(!dir.exists(), "no directory was made");
}

#[test]
fn unreachable_endpoints() {
    let unused = free_address();
    refused(
        &["cluster", "status", "--endpoints", &unused],
        FAILED,
        &[&unused, "--endpoints"],
    );
    gives_up(
        &["cluster", "remove", "n1", "--endpoints", &unused],
        &["n1", &unused],
    );
}

#[test]
fn a_directory_belongs_to_one_process_one_name_and_one_cluster() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let other = temp.path().join("other");
    let mut node = Node::bootstrap(&dir);
    let mut second = Node::start(&other, &first_start("n1", &free_address(), None));

    let pid = node.process.id().to_string();
    refused(
        &["serve", "--dir", text(&dir)],
        FAILED,
        &[text(&dir), "another process", "pid"],
    );
    assert_eq!(
        fs::read_to_string(dir.join("pid")).unwrap().trim(),
        pid,
        "the pid file must not change"
    );
    refused(&["dev", "--dir", text(&dir)], FAILED, &["single node"]);
    let twin = temp.path().join("twin");
    let taken = [
        "serve",
        "--dir",
        text(&twin),
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
        "--join",
        &node.address,
    ];
    refused(&taken, FAILED, &["name n1 is taken", &node.address]);
    assert!(!twin.exists(), "no directory was made");
    assert_eq!(
        run(&["cluster", "status", "--endpoints", &node.address])
            .status
            .code(),
        Some(DONE)
    );

    node.process.stop(Signal::TERM);
    refused(
        &["serve", "--dir", text(&dir), "--name", "n2"],
        FAILED,
        &["n1", "n2", "--name"],
    );
    let wrong = ["serve", "--dir", text(&dir), "--join", &second.address];
    refused(
        &wrong,
        FAILED,
        &["another cluster", &second.address, "--join"],
    );
    second.process.stop(Signal::TERM);
    // The rejected starts have not changed the node.
    let mut again = Node::start(&dir, &[]);
    assert_eq!(again.address, node.address);
    again.process.stop(Signal::TERM);
}

#[test]
fn a_damaged_directory() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let mut node = Node::bootstrap(&dir);
    node.process.stop(Signal::TERM);
    let meta = dir.join("node.meta");
    let good = fs::read(&meta).unwrap();
    let mut bad = good.clone();
    // Flip a bit every 16 bytes, which damages both slots regardless of their offsets.
    bad.iter_mut().step_by(16).for_each(|byte| *byte ^= 0x40);
    fs::write(&meta, &bad).unwrap();
    let before = content(&dir);
    refused(
        &["serve", "--dir", text(&dir)],
        FAILED,
        &["node.meta", "--join"],
    );
    assert_eq!(content(&dir), before, "nothing was changed");
    fs::write(&meta, &good).unwrap();
    let mut node = Node::start(&dir, &[]);
    node.process.stop(Signal::TERM);
}

/// Runs the binary with `input` piped to stdin. Returns the exit code and stdout.
fn piped(arguments: &[&str], input: &str) -> (i32, String) {
    let mut command = calamus(arguments);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // The process may exit before it has read all input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn piped_documents_round_trip() {
    let temp = tempfile::tempdir().unwrap();
    let mut node = Node::bootstrap(&temp.path().join("n1"));
    let at = |line: &str, input: &str| {
        let line: Vec<&str> = line
            .split(' ')
            .chain(["--endpoints", &node.address])
            .collect();
        piped(&line, input)
    };
    let documents = "{\"id\":18446744073709551616,\"n\":1.50}\n{\"id\":\"a\",\"says\":\"\\\"Grüessech\\\"\\n\"}\n";
    for (file, tree) in [("-", "t"), ("/dev/stdin", "u")] {
        let (code, said) = at(&format!("load {file} --tree {tree} --key id"), documents);
        assert!(
            code == DONE && said.contains("documents          2 "),
            "{said}"
        );
        assert_eq!(
            at(&format!("scan {tree} --jsonl"), ""),
            (DONE, documents.to_owned())
        );
    }
    // A duplicate key is counted and reported with both line numbers.
    let (_, said) = at(
        "load --tree v --key id",
        &format!("{documents}{{\"id\":\"a\"}}\n"),
    );
    assert!(
        said.contains("1 replaced an earlier one: a (line 3 after line 2)"),
        "{said}"
    );
    // Binary data round-trips too.
    at("put t ff00 fe --hex", "");
    assert_eq!(
        at("scan t --jsonl", ""),
        (FAILED, documents.to_owned()),
        "one value is not JSON"
    );
    let entries = at("scan t --json", "").1;
    assert_eq!(at("load - --tree w --entries", &entries).0, DONE);
    assert_eq!(at("scan w --hex", ""), at("scan t --hex", ""));
    assert_eq!(at("trees --json", "").1.lines().count(), 4);
    assert!(at("trees", "").1.contains("TREE"));
    let (code, said) = at("load - --tree x --key id", "");
    assert!(code == DONE && said.starts_with("stdin is empty"), "{said}");
    let position = temp.path().join("position");
    assert_eq!(
        at(
            &format!("load - --tree x --key id --position {}", text(&position)),
            documents
        )
        .0,
        USAGE
    );
    node.process.stop(Signal::TERM);
}
