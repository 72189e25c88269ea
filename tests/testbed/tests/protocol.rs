//! The protocol, with small programs of the system in place of nodes.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use calamus_harness::process::state;
use calamus_harness::{LIMIT, Wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// How long a test listens for bytes that must not arrive.
const SILENCE: Duration = Duration::from_millis(200);

struct Testbed {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Testbed {
    fn new() -> Testbed {
        let mut command = Command::new(env!("CARGO_BIN_EXE_calamus-testbed"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        Testbed { child, answers }
    }

    fn send(&mut self, line: impl ToString) -> Value {
        writeln!(self.child.stdin.as_ref().unwrap(), "{}", line.to_string()).unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        serde_json::from_str(&answer).unwrap()
    }

    #[track_caller]
    fn call(&mut self, request: Value) -> Value {
        let answer = self.send(request);
        assert!(answer.get("ok").is_some(), "{answer}");
        answer["ok"].clone()
    }

    #[track_caller]
    fn text(&mut self, request: Value) -> String {
        self.call(request).as_str().unwrap().to_owned()
    }

    #[track_caller]
    fn refuses(&mut self, line: impl ToString, reason: &str) {
        let answer = self.send(line);
        let error = answer["error"].as_str().unwrap_or_default();
        assert!(error.contains(reason), "{answer}");
    }

    fn folder(&mut self) -> PathBuf {
        self.text(json!({"command": "folder"})).into()
    }

    /// Starts a process that only waits, and returns its id.
    async fn start_idler(&mut self) -> u32 {
        self.call(script("idler", "echo $$; exec sleep 600"));
        let log = self.folder().join("idler.log");
        let wait = Wait::until("the idler prints its id");
        loop {
            if let Ok(id) = std::fs::read_to_string(&log).unwrap().trim().parse() {
                return id;
            }
            wait.pause().await.unwrap();
        }
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // This closes stdin first.
        self.child.wait().unwrap();
    }
}

fn script(name: &str, text: &str) -> Value {
    json!({"command": "start", "name": name, "program": "bash", "arguments": ["-c", text]})
}

#[test]
fn a_wrong_command_gets_an_error_and_the_next_one_an_answer() {
    let mut testbed = Testbed::new();
    let refusals = [
        ("kill n1", "cannot understand"),
        (r#"{"command": "melt"}"#, "unknown variant `melt`"),
        (r#"{"command": "kill"}"#, "missing field `name`"),
        (r#"{"command": "keep", "all": 1}"#, "unknown field `all`"),
        (r#"{"command": "kill", "name": "n1"}"#, "no process n1"),
        (r#"{"command": "leader"}"#, "there is no cluster"),
        (
            r#"{"command": "form", "program": "calamus", "nodes": 0}"#,
            "at least one node",
        ),
        (
            r#"{"command": "start", "name": "a", "program": "./absent"}"#,
            "cannot start ./absent",
        ),
        (
            r#"{"command": "start", "name": "a/b", "program": "true"}"#,
            "cannot name a log file",
        ),
        (
            r#"{"command": "cut", "from": ["a"], "to": ["b"]}"#,
            "a has no relay",
        ),
        (
            r#"{"command": "connections", "proxy": "p", "action": "hold"}"#,
            "no proxy at p",
        ),
    ];
    for (line, reason) in refusals {
        testbed.refuses(line, reason);
    }
    assert!(testbed.folder().is_dir());
}

#[tokio::test]
async fn the_end_of_stdin_ends_a_frozen_process_and_removes_the_files() {
    let mut testbed = Testbed::new();
    let folder = testbed.folder();
    let idler = testbed.start_idler().await;
    testbed.refuses(script("idler", "true"), "runs already");
    testbed.call(json!({"command": "freeze", "name": "idler"}));
    assert_eq!(state(idler), Some('T'));

    drop(testbed);
    assert_eq!(state(idler), None);
    assert!(!folder.exists());
}

#[tokio::test]
async fn a_signal_ends_the_processes_while_stdin_is_open() {
    let mut testbed = Testbed::new();
    let idler = testbed.start_idler().await;
    let _stdin = testbed.child.stdin.take();
    kill_process(Pid::from_child(&testbed.child), Signal::TERM).unwrap();
    drop(testbed);
    assert_eq!(state(idler), None);
}

#[tokio::test]
async fn stop_returns_the_exit_codes() {
    let mut testbed = Testbed::new();
    testbed.start_idler().await;
    let text = "trap 'exit 7' TERM; : >ready; while :; do sleep 0.05; done";
    testbed.call(script("failing", text));
    let wait = Wait::until("the trap is set");
    while !testbed.folder().join("ready").exists() {
        wait.pause().await.unwrap();
    }
    let stop = json!({"command": "stop", "names": ["idler", "failing"], "signal": "term"});
    assert_eq!(testbed.call(stop), json!([null, 7]));
}

#[tokio::test]
async fn an_exit_is_reported_with_the_log() {
    let mut testbed = Testbed::new();
    testbed.call(script("brief", "echo last words"));
    let check = json!({"command": "check", "name": "brief"});
    let wait = Wait::until("the exit is noticed");
    while testbed.send(&check).get("error").is_none() {
        wait.pause().await.unwrap();
    }
    testbed.refuses(json!({"command": "kill", "name": "brief"}), "last words");
    testbed.call(script("brief", "true"));
}

#[test]
fn only_files_of_the_same_transaction_must_be_equal() {
    fn node(folder: &Path, txn_id: u8, last_byte: u8) -> PathBuf {
        let directory = folder.join(format!("{txn_id}-{last_byte}"));
        std::fs::create_dir_all(directory.join("g1")).unwrap();
        let mut page = [0; 8192];
        page[32] = txn_id;
        page[8191] = last_byte;
        std::fs::write(directory.join("g1/data"), page).unwrap();
        directory
    }
    let compare = |nodes: &[&PathBuf]| json!({"command": "compare", "directories": nodes});
    let mut testbed = Testbed::new();
    let folder = testbed.folder();
    let sound = node(&folder, 7, 0);
    let later = node(&folder, 8, 1);
    let damaged = node(&folder, 7, 1);

    assert_eq!(testbed.call(compare(&[&sound, &sound])), 1);
    assert_eq!(testbed.call(compare(&[&sound, &later])), 2);
    testbed.refuses(compare(&[&sound, &later, &damaged]), "at transaction 7");
}

#[test]
fn a_cut_holds_one_direction_of_one_process_until_it_heals() {
    let mut testbed = Testbed::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = listener.local_addr().unwrap();
    let mut relay = |name: &str| {
        let address = testbed.text(json!({"command": "address"}));
        testbed
            .call(json!({"command": "relay", "name": name, "address": address, "target": target}));
        address
    };
    relay("echo");
    let address = relay("listener");
    let device = format!("/dev/tcp/{}", address.replace(':', "/"));
    testbed.call(script("echo", &format!("exec cat <>{device} >&0")));
    let (mut echo, _) = listener.accept().unwrap();

    testbed.call(json!({"command": "cut", "from": ["echo"], "to": ["listener"]}));
    echo.write_all(b"e").unwrap();
    assert_eq!(receive(&mut echo, SILENCE), Err(ErrorKind::WouldBlock));

    let mut stranger = TcpStream::connect(address).unwrap();
    stranger.write_all(b"s").unwrap();
    assert_eq!(receive(&mut listener.accept().unwrap().0, LIMIT), Ok(b's'));

    testbed.call(json!({"command": "heal", "from": ["echo"], "to": ["listener"]}));
    assert_eq!(receive(&mut echo, LIMIT), Ok(b'e'));
}

fn receive(stream: &mut TcpStream, limit: Duration) -> Result<u8, ErrorKind> {
    stream.set_read_timeout(Some(limit)).unwrap();
    let mut byte = [0];
    stream.read_exact(&mut byte).map_err(|error| error.kind())?;
    Ok(byte[0])
}
