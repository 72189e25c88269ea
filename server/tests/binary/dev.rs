//! `calamus dev`: startup, kills, manual restarts and shutdown. Files must end up identical and no
//! process may leak.

use std::path::Path;

use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, Put, TxnRequest};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::{
    BINARY, LIMIT, Node, Process, calamus, is_alive, members, run, stderr, stdout, text, wait_for,
};

/// A running `dev` on free ports, and its nodes.
struct Dev {
    process: Process,
    started: Value,
    /// Events that were skipped while waiting for another event.
    passed: Vec<Value>,
}

impl Dev {
    fn start(dir: &Path) -> Dev {
        Dev::start_with(dir, &[], &[])
    }

    fn start_with(dir: &Path, flags: &[&str], environment: &[(&str, String)]) -> Dev {
        let mut command = calamus(&["dev", "--dir", text(dir), "--first-port", "0", "--json"]);
        command.args(flags).envs(environment.to_vec());
        let mut process = Process::spawn(command, &dir.with_extension("log"));
        let started = process.line("all nodes up", |line| event(line, "started"));
        Dev {
            process,
            started,
            passed: Vec::new(),
        }
    }

    /// Returns the next event with this name. Skipped events remain available to later calls.
    fn event(&mut self, name: &str) -> Value {
        if let Some(at) = self.passed.iter().position(|event| event["event"] == name) {
            return self.passed.remove(at);
        }
        loop {
            let next: Value = self
                .process
                .line(name, |line| Some(serde_json::from_str(line).expect("JSON")));
            if next["event"] == name {
                return next;
            }
            self.passed.push(next);
        }
    }

    /// Waits until all nodes are reachable and have these roles. Returns their status.
    fn nodes(&self, roles: &[&str]) -> Vec<Value> {
        wait_for("all nodes in their roles", || {
            let nodes = members(self.endpoints())?;
            let mut found: Vec<_> = nodes
                .iter()
                .map(|node| node["role"].as_str().unwrap_or_default())
                .collect();
            found.sort_unstable();
            let good = nodes
                .iter()
                .all(|node| node["unreachable"] == false && node["voter"] == true);
            (good && found == roles).then_some(nodes)
        })
    }

    /// Asserts that these acknowledged keys exist.
    fn assert_there(&self, keys: &[String]) {
        for key in keys {
            let output = run(&["get", "t", key, "--endpoints", self.endpoints()]);
            assert!(
                output.status.code() == Some(0) && output.stdout == [5; 2000],
                "{key}: {}",
                stderr(&output)
            );
        }
    }

    /// Runs a command on the cluster, and asserts that it succeeds.
    fn command(&self, arguments: &[&str]) {
        let output = run(&[arguments, &["--endpoints", self.endpoints()]].concat());
        assert!(output.status.success(), "{}", stderr(&output));
    }

    fn endpoints(&self) -> &str {
        self.started["endpoints"].as_str().expect("text")
    }

    fn field(&self, node: usize, field: &str) -> &Value {
        &self.started["nodes"][node][field]
    }

    fn pids(&self) -> Vec<u32> {
        let nodes = self.started["nodes"].as_array().expect("a list");
        nodes
            .iter()
            .map(|node| node["process_id"].as_u64().expect("a number") as u32)
            .collect()
    }
}

fn event(line: &str, name: &str) -> Option<Value> {
    let value: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    (value["event"] == name).then_some(value)
}

fn kill(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).expect("positive"), signal)
        .expect("the process is there");
}

/// Writes a key through the node at `address`. Retries while there is no leader.
async fn put(address: &str, key: &str) {
    let mut last = None;
    let until = std::time::Instant::now() + LIMIT;
    while std::time::Instant::now() < until {
        if let Ok(mut client) = KvClient::connect(format!("http://{address}")).await {
            let tree = "t".to_owned();
            let key = key.to_owned().into();
            let value = vec![5; 2000].into();
            let put = Kind::Put(Put {
                tree,
                key,
                value,
                tree_must_exist: false,
            });
            let request = TxnRequest {
                operations: vec![Operation { kind: Some(put) }],
                ..TxnRequest::default()
            };
            match client.txn(request).await {
                Ok(_) => return,
                Err(error) => last = Some(error),
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("no put of {key} through {address}: {last:?}");
}

fn assert_equal_and_clean(dir: &Path) {
    let nodes = ["n1", "n2", "n3"].map(|name| dir.join(name));
    assert!(
        nodes.iter().all(|node| node.join("g1/data").exists()),
        "a node was seeded"
    );
    calamus_harness::compare::clean_and_equal(Path::new(BINARY), &nodes).unwrap();
}

/// The hashes of a node's frames, by index.
fn frames(dir: &Path, name: &str) -> std::collections::BTreeMap<u64, String> {
    let output = run(&[
        "journal",
        dir.join(name).to_str().expect("UTF-8"),
        "--frames",
        "--json",
    ]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let lines = String::from_utf8(output.stdout).expect("UTF-8");
    let frame = |line: &str| -> (u64, String) {
        let value: Value = serde_json::from_str(line).expect("JSON");
        (
            value["index"].as_u64().expect("a number"),
            value["hash"].as_str().expect("text").to_owned(),
        )
    };
    lines.lines().map(frame).collect()
}

#[tokio::test]
#[ignore = "long"]
async fn replicas_are_identical_after_a_node_is_killed_and_restarted() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let mut dev = Dev::start(&dir);
    let mut keys = Vec::new();
    for node in 0..3 {
        keys.push(format!("before-{node}"));
        put(dev.field(node, "address").as_str().unwrap(), &keys[node]).await;
    }

    // Kill the leader. The other nodes keep serving, and the printed command restarts it.
    let roles = dev.nodes(&["follower", "follower", "leader"]);
    let leader = roles
        .iter()
        .position(|node| node["role"] == "leader")
        .unwrap();
    let name = dev.field(leader, "name").as_str().unwrap().to_owned();
    let pid_file = std::fs::read_to_string(dir.join(&name).join("pid")).unwrap();
    assert_eq!(pid_file.trim(), dev.pids()[leader].to_string());
    kill(dev.pids()[leader], Signal::KILL);
    let exited = dev.event("exited");
    assert_eq!(
        (&exited["name"], &exited["how"]),
        (
            &Value::from(name.as_str()),
            &Value::from("killed by signal 9")
        )
    );
    let other = dev
        .field((leader + 1) % 3, "address")
        .as_str()
        .unwrap()
        .to_owned();
    put(&other, "while-one-is-down").await;
    keys.push("while-one-is-down".to_owned());
    dev.event("leader");
    let command: Vec<String> = exited["again"]
        .as_str()
        .unwrap()
        .split(' ')
        .map(str::to_owned)
        .collect();
    let arguments: Vec<&str> = command[1..].iter().map(String::as_str).collect();
    let mut by_hand = Process::start(&arguments, &temp.path().join("by-hand.log"));
    assert_eq!(dev.event("back")["name"], name.as_str());
    put(dev.field(leader, "address").as_str().unwrap(), "after").await;
    keys.push("after".to_owned());
    dev.nodes(&["follower", "follower", "leader"]);
    dev.assert_there(&keys);

    dev.process.stop(Signal::TERM);
    assert_eq!(dev.event("equal")["nodes"], 3);
    dev.event("ended");
    assert_eq!(by_hand.wait().code(), Some(0), "{}", by_hand.read_log());
    assert!(
        dev.pids().iter().all(|pid| !is_alive(*pid)),
        "every child has ended"
    );
    assert_equal_and_clean(&dir);
    let [one, two, three] = ["n1", "n2", "n3"].map(|name| frames(&dir, name));
    assert!(
        one.len() > 5 && one == two && two == three,
        "{one:?}\n{two:?}\n{three:?}"
    );

    // A second run keeps the data and the addresses.
    let mut again = Dev::start(&dir);
    assert_eq!(again.endpoints(), dev.endpoints());
    put(again.field(0, "address").as_str().unwrap(), "another day").await;
    again.assert_there(&keys);
    again.process.stop(Signal::INT);
    assert_equal_and_clean(&dir);
}

#[tokio::test]
#[ignore = "long"]
async fn another_cluster_on_the_same_ports_is_detected_and_left_alone() {
    let temp = tempfile::tempdir().unwrap();
    let [dir, other] = ["mine", "other"].map(|name| temp.path().join(name));
    let mut mine = Dev::start(&dir);
    mine.process.stop(Signal::TERM);
    std::fs::create_dir(&other).unwrap();
    std::fs::copy(dir.join("dev.json"), other.join("dev.json")).unwrap();
    let mut other = Dev::start(&other);
    assert_eq!(other.endpoints(), mine.endpoints());

    let log = temp.path().join("second.log");
    let mut second = Process::start(&["dev", "--dir", dir.to_str().unwrap(), "--json"], &log);
    assert_eq!(second.wait().code(), Some(1), "{}", second.read_log());
    let text = second.read_log();
    let named = (0..3).any(|node| text.contains(other.field(node, "address").as_str().unwrap()));
    assert!(named && text.contains("another process has port"), "{text}");

    assert!(other.pids().iter().all(|pid| is_alive(*pid)));
    put(other.field(0, "address").as_str().unwrap(), "not frozen").await;
    other.process.stop(Signal::TERM);
}

#[tokio::test]
#[ignore = "long"]
async fn a_wiped_node_replaces_its_old_member() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let mut dev = Dev::start(&dir);
    put(dev.field(0, "address").as_str().unwrap(), "old").await;
    dev.process.stop(Signal::TERM);
    std::fs::remove_dir_all(dir.join("n2")).unwrap();

    let mut dev = Dev::start(&dir);
    put(dev.field(1, "address").as_str().unwrap(), "new").await;
    // The old member was removed, so there are three members and all are reachable.
    dev.nodes(&["follower", "follower", "leader"]);
    dev.assert_there(&["old".to_owned(), "new".to_owned()]);
    dev.process.stop(Signal::TERM);
    let data: Vec<_> = ["n1", "n2", "n3"]
        .map(|name| data_file(&dir.join(name)))
        .into();
    assert!(
        data[0] == data[1] && data[1] == data[2],
        "the data files differ"
    );
}

/// Reads a node's only data file. Its path varies because seeding creates a new generation.
fn data_file(dir: &Path) -> Vec<u8> {
    let mut generations: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path().join("data"))
        .filter(|path| path.exists())
        .collect();
    assert_eq!(generations.len(), 1, "{generations:?}");
    std::fs::read(generations.remove(0)).unwrap()
}

#[tokio::test]
#[ignore = "long"]
async fn a_node_is_unhealthy_while_it_has_no_quorum() {
    use tonic_health::pb::health_check_response::ServingStatus::{NotServing, Serving};
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let mut dev = Dev::start_with(
        &dir,
        &[],
        &[("CALAMUS_ELECTION_TIMEOUT_MS", "200".to_owned())],
    );
    let address = format!("http://{}", dev.field(0, "address").as_str().unwrap());
    let channel = tonic::transport::Endpoint::from_shared(address)
        .unwrap()
        .connect()
        .await
        .unwrap();
    let mut client = HealthClient::new(channel);
    let of = |service: &str| HealthCheckRequest {
        service: service.to_owned(),
    };
    let mut watched = client
        .watch(of("calamus.v1.Kv"))
        .await
        .unwrap()
        .into_inner();
    let mut until = async |wanted| {
        let seen = async {
            while watched
                .message()
                .await
                .unwrap()
                .expect("the stream stays open")
                .status()
                != wanted
            {}
        };
        tokio::time::timeout(LIMIT, seen)
            .await
            .expect("the health changes");
    };
    until(Serving).await;
    for (node, name) in [(1, "n2"), (2, "n3")] {
        kill(dev.pids()[node], Signal::KILL);
        assert_eq!(dev.event("exited")["name"], name);
    }
    until(NotServing).await;
    assert_eq!(
        client.check(of("")).await.unwrap().into_inner().status(),
        NotServing
    );
    assert_eq!(
        client
            .check(of("liveness"))
            .await
            .unwrap()
            .into_inner()
            .status(),
        Serving
    );
    // Simulate closing the terminal.
    dev.process.signal(Signal::HUP);
    assert_eq!(dev.event("signal")["name"], "SIGHUP");
    let n2 = dir.join("n2");
    let _by_hand = Process::serve(&n2, &[], &temp.path().join("by-hand.log"));
    until(Serving).await;
}

#[test]
fn no_node_outlives_a_dev_that_is_killed() {
    let temp = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(&temp.path().join("cluster"));
    let pids = dev.pids();
    assert!(pids.iter().all(|pid| is_alive(*pid)));
    assert_eq!(dev.process.end(Signal::KILL).code(), None);
    wait_for("the end of all nodes", || {
        pids.iter().all(|pid| !is_running(*pid)).then_some(())
    });
}

/// Like `is_alive`, but an orphan that waits to be reaped by the system counts as gone.
fn is_running(pid: u32) -> bool {
    is_alive(pid) && calamus_harness::process::state(pid) != Some('Z')
}

#[test]
#[ignore = "long"]
fn an_occupied_port_is_reported_and_no_node_is_leaked() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let mut dev = Dev::start(&dir);
    let address = dev.field(2, "address").as_str().unwrap().to_owned();
    dev.process.stop(Signal::TERM);
    let _taken = std::net::TcpListener::bind(&address).unwrap();
    let output = calamus(&["dev", "--dir", dir.to_str().unwrap()])
        .output()
        .unwrap();
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(
        text.contains("n3 exited")
            && text.contains(&address)
            && text.contains("another process has port"),
        "{text}"
    );
    assert_eq!(processes_of(&dir), [] as [u32; 0], "no node is left");
}

/// The processes whose command line contains `dir`.
fn processes_of(dir: &Path) -> Vec<u32> {
    let own = |entry: std::io::Result<std::fs::DirEntry>| {
        let pid: u32 = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        String::from_utf8_lossy(&line)
            .contains(dir.to_str()?)
            .then_some(pid)
    };
    std::fs::read_dir("/proc")
        .expect("Linux")
        .filter_map(own)
        .collect()
}

#[test]
#[ignore = "long"]
fn manually_started_nodes_are_monitored_and_killed_if_they_hang_at_shutdown() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    for asked_twice in [false, true] {
        let mut dev = Dev::start(&dir);
        kill(dev.pids()[1], Signal::KILL);
        assert_eq!(dev.event("exited")["name"], "n2");
        let n2 = dir.join("n2");
        let by_hand = || Process::serve(&n2, &[], &temp.path().join("by-hand.log"));
        let mut first = by_hand();
        assert_eq!(dev.event("back")["name"], "n2");
        assert_eq!(first.end(Signal::KILL).code(), None);
        assert_eq!(dev.event("gone")["name"], "n2");
        let mut second = by_hand();
        assert_eq!(dev.event("back")["name"], "n2");
        second.signal(Signal::STOP);
        assert_eq!(dev.event("silent")["name"], "n2");
        dev.process.signal(Signal::TERM);
        dev.event("ending");
        if asked_twice {
            dev.process.signal(Signal::TERM);
        }
        assert_eq!(dev.process.wait().code(), Some(1));
        let said = dev.process.read_log();
        assert!(
            said.contains(if asked_twice {
                "a second signal"
            } else {
                "shut down cleanly: n2"
            }),
            "{said}"
        );
        assert_eq!(second.wait().code(), None, "it was killed");
        assert_eq!(processes_of(&dir), [] as [u32; 0], "no node is left");
    }
}

/// `cargo run` starts the binary by a relative path, and the user's second terminal is in another
/// directory.
#[test]
fn the_suggested_commands_work_as_printed_from_another_directory() {
    let temp = tempfile::TempDir::with_prefix("a user's clone").unwrap();
    std::os::unix::fs::symlink(BINARY, temp.path().join("calamus")).unwrap();
    let shell = |line: &str| {
        let mut command = calamus_harness::process::clean_command("sh");
        command.args(["-c", line]);
        command
    };
    let mut command = shell("exec ./calamus dev --first-port 0");
    command.current_dir(temp.path());
    let mut dev = Process::spawn(command, &temp.path().join("log"));
    dev.line("readiness", |line| {
        line.starts_with("The cluster is ready").then_some(())
    });
    let run_next = |dev: &mut Process, expected: &str| {
        let line = dev.line("a command", |line| {
            line.strip_prefix("  ").map(str::to_owned)
        });
        let output = shell(&line).output().unwrap();
        assert!(
            output.status.success() && stdout(&output).contains(expected),
            "{line}: {output:?}"
        );
        stdout(&output)
    };
    run_next(&mut dev, "");
    run_next(&mut dev, "good morning");
    let status = run_next(&mut dev, "n3");
    let console = dev.line("the console", |line| {
        Some(line.split_once("in a browser: http://")?.1.to_owned())
    });
    assert!(
        status.contains(console.trim_end_matches('/')),
        "no node has the address {console}"
    );
    run_next(&mut dev, "");
    let restart = dev.line("the exit of n1", |line| {
        Some(format!("exec {}", line.split_once("restart it with: ")?.1))
    });
    let _n1 =
        Node::listening(Process::spawn(shell(&restart), &temp.path().join("n1.log"))).when_ready();
    dev.stop(Signal::INT);
}

#[test]
fn dev_replicas_follow_restart_and_end_identical() {
    let temp = tempfile::tempdir().unwrap();
    follow_restart_and_compare(&temp.path().join("cluster"), &[], &[]);
}

#[test]
#[ignore = "long"]
fn dev_replicas_get_certificates() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let admin = dir.join("certs/admin");
    follow_restart_and_compare(&dir, &["--tls"], &["--certs", text(&admin)]);
}

/// Starts one folder three times: with a replica, without flags, and with a second replica.
fn follow_restart_and_compare(dir: &Path, flags: &[&str], credentials: &[&str]) {
    let first = [flags, &["--nodes", "1", "--replicas", "1"]].concat();
    let starts: [(&[&str], usize); 3] = [(&first, 1), (&[], 1), (&["--replicas", "2"], 2)];
    for (flags, count) in starts {
        let mut dev = Dev::start_with(dir, flags, &[]);
        let replicas = dev.started["replicas"].as_array().expect("a list");
        assert_eq!(replicas.len(), count);
        let mut directories = vec![dir.join("n1")];
        for replica in replicas {
            assert_eq!(replica["role"], "replica");
            directories.push(dir.join(replica["name"].as_str().expect("text")));
        }
        dev.command(&[&["put", "t", "key", "value"], credentials].concat());
        dev.process.signal(Signal::TERM);
        assert_eq!(dev.event("equal")["nodes"], 1 + count);
        assert!(dev.process.wait().success(), "{}", dev.process.read_log());
        assert_eq!(processes_of(dir), [] as [u32; 0], "no replica is left");
        calamus_harness::compare::clean_and_equal(Path::new(BINARY), &directories).unwrap();
    }
}

#[test]
fn dev_replicas_that_are_revoked_do_not_hold_up_a_start() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("cluster");
    let mut dev = Dev::start_with(&dir, &["--nodes", "1", "--replicas", "1"], &[]);
    let pid = dev.started["replicas"][0]["process_id"].as_u64().unwrap();
    kill(pid as u32, Signal::KILL);
    assert_eq!(dev.event("exited")["name"], "r1");
    dev.command(&["replica", "revoke", "r1"]);
    dev.process.stop(Signal::TERM);

    let mut dev = Dev::start(&dir);
    assert_eq!(dev.started["replicas"][0]["role"], "replica");
    dev.process.stop(Signal::TERM);
}
