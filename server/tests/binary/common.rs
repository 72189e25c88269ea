//! Runs the binary for tests. Failures panic, and every process is killed when its handle is dropped.
//!
//! The harness forms the clusters: [`form`] returns its [`Cluster`], and [`Node::cluster`] returns
//! the processes, for tests that stop them and read their logs. [`Node::start`] runs one `serve`
//! with a command line of the test's own.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use calamus_client::{Client, Options};
pub use calamus_harness::LIMIT;
use calamus_harness::serve::{self, SERVE};
use calamus_harness::{Cluster, Plan, lazy_channel, process};
use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::Value;
use tonic::transport::Channel;

pub const BINARY: &str = env!("CARGO_BIN_EXE_calamus");
pub const THREE: [&str; 3] = ["n1", "n2", "n3"];
pub const DONE: Option<i32> = Some(0);
pub const FAILED: Option<i32> = Some(1);

/// For a follower that begins no election, however busy the machine is.
pub const FOLLOWING: &str = "--election-timeout-ms=20000";

/// Idle databases close soon, and no scrub opens them.
pub const CLOSING: &str = "--database-idle-s=1 --scrub-mib-s=0";

/// Plans a cluster whose nodes all have these flags.
pub fn plan(nodes: usize, flags: &[&str]) -> Plan {
    let mut plan = Plan::new(BINARY, SERVE);
    plan.nodes = nodes;
    plan.flags.extend(flags.iter().map(ToString::to_string));
    plan
}

/// Forms a cluster on real disks.
pub async fn form(plan: Plan) -> Cluster {
    let mut cluster = Cluster::new(plan).unwrap();
    cluster.form().await.unwrap();
    cluster
}

/// Options with a deadline that a busy machine keeps.
pub fn patient() -> Options {
    Options {
        deadline: LIMIT,
        ..Options::default()
    }
}

pub async fn client(address: &str) -> Client {
    Client::connect([address], patient()).await.unwrap()
}

/// A connection of its own.
pub fn channel(address: &str) -> Channel {
    lazy_channel(address, LIMIT).unwrap()
}

/// A command that runs the binary, unaffected by `CALAMUS_*` variables of the test's environment.
pub fn calamus(arguments: &[&str]) -> Command {
    let mut command = process::clean_command(BINARY);
    command.args(arguments);
    command
}

/// Runs the binary until it exits.
pub fn run(arguments: &[&str]) -> Output {
    let output = calamus(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("the binary runs");
    assert!(
        output.status.code().is_some(),
        "{arguments:?} was killed: {output:?}"
    );
    output
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
pub fn run_ok(arguments: &[&str]) -> String {
    let output = run(arguments);
    assert_eq!(
        output.status.code(),
        DONE,
        "{arguments:?}: {}{}",
        stdout(&output),
        stderr(&output)
    );
    stdout(&output)
}

/// Runs a command with `--json`. Returns `None` if it prints no JSON.
pub fn run_json(arguments: &[&str]) -> Option<Value> {
    serde_json::from_slice(&run(&[arguments, &["--json"]].concat()).stdout).ok()
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("stdout is UTF-8")
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

/// An address that no other test and no outgoing connection takes.
pub fn free_address() -> String {
    calamus_harness::ports::free_address().expect("a free port")
}

/// Polls until there is a result. Panics with `what` after [`LIMIT`].
pub fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    wait_at_most(LIMIT, what, poll)
}

fn wait_at_most<T>(limit: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(began.elapsed() < limit, "timed out: {what}");
        // Many polls start a process, so back off and leave the CPU to concurrent tests.
        std::thread::sleep(
            (began.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(50)),
        );
    }
}

pub fn is_alive(pid: u32) -> bool {
    test_kill_process(Pid::from_raw(pid as i32).expect("a process id is positive")).is_ok()
}

/// The status of all members according to `endpoints`, or `None` if no node responds.
pub fn members(endpoints: &str) -> Option<Vec<Value>> {
    run_json(&["cluster", "status", "--endpoints", endpoints])?["nodes"]
        .as_array()
        .cloned()
}

/// Waits until there are `count` members and all are reachable voters. Returns their status.
pub fn voters(endpoints: &str, count: usize) -> Vec<Value> {
    let votes = |node: &Value| node["voter"] == true && node["unreachable"] == false;
    wait_for("every node is a reachable voter", || {
        members(endpoints).filter(|nodes| nodes.len() == count && nodes.iter().all(votes))
    })
}

/// The names of the databases that are open in a cluster of one node.
pub fn open_databases(node: &Node) -> Vec<String> {
    let listed = wait_for("the list of databases", || {
        let status = run_json(&["status", "--endpoints", &node.address])?;
        let all = status["databases"].as_array()?;
        // A copy that answers too late is listed as not open.
        let is_late = |one: &Value| one["copies"][0]["reachable"] == false;
        (!all.iter().any(is_late)).then(|| all.clone())
    });
    let open = listed.iter().filter(|one| one["copies"][0]["open"] == true);
    open.map(|one| one["name"].as_str().unwrap().to_owned())
        .collect()
}

/// A process whose stdout a test reads line by line. Its stderr goes to a log.
pub struct Process {
    child: process::Process,
    lines: mpsc::Receiver<String>,
    log: PathBuf,
}

impl Process {
    /// Starts the binary.
    pub fn start(arguments: &[&str], log: &Path) -> Process {
        Process::spawn(calamus(arguments), log)
    }

    /// Starts a node in `dir` without waiting for it.
    pub fn serve(dir: &Path, flags: &[&str], log: &Path) -> Process {
        Process::spawn(serve_command(dir, flags), log)
    }

    /// Starts any command.
    pub fn spawn(command: Command, log: &Path) -> Process {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("the log is writable");
        Process::spawn_with_stderr(command, file.into(), log)
    }

    /// Starts a command whose stderr goes to a place of the caller's choice.
    pub fn spawn_with_stderr(mut command: Command, stderr: Stdio, log: &Path) -> Process {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command.stdout(writer).stderr(stderr);
        let child = process::Process::spawn_redirected(command, log).expect("the program starts");
        // A thread reads the pipe, so that a test can wait for a line with a timeout.
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            BufReader::new(reader)
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Process {
            child,
            lines,
            log: log.to_owned(),
        }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the next line of stdout that `pick` accepts.
    pub fn line<T>(&mut self, what: &str, pick: impl Fn(&str) -> Option<T>) -> T {
        let until = Instant::now() + LIMIT;
        loop {
            let line = self
                .lines
                .recv_timeout(until.saturating_duration_since(Instant::now()));
            if let Some(found) =
                pick(&line.unwrap_or_else(|error| panic!("no line with {what}: {error}")))
            {
                return found;
            }
        }
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal).expect("the process exists");
    }

    /// Waits until the process exits.
    pub fn wait(&mut self) -> ExitStatus {
        wait_for("the exit of a process", || self.child.try_wait())
    }

    /// Waits for a process that limits each of its own steps, and may take longer than [`LIMIT`] in all.
    pub fn run_to_end(&mut self) -> ExitStatus {
        wait_at_most(10 * LIMIT, "the end of a long process", || {
            self.child.try_wait()
        })
    }

    /// Sends a signal and waits until the process exits.
    pub fn end(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        self.wait()
    }

    /// Sends a signal and asserts that the process exits with code 0.
    #[track_caller]
    pub fn stop(&mut self, signal: Signal) {
        assert_eq!(self.end(signal).code(), DONE);
    }

    pub fn read_log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `words`.
    pub fn wait_for_log(&self, words: &str) {
        wait_for(words, || self.read_log().contains(words).then_some(()));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "---- log of process {} ----\n{}",
                self.id(),
                self.read_log()
            );
        }
    }
}

/// The command that runs the node in `dir`.
pub fn serve_command(dir: &Path, flags: &[&str]) -> Command {
    let mut command = serve::command(calamus(&[]), SERVE, dir);
    // Tests that copy or compare a directory read the whole reserve. The tests of `dev` cover its
    // default size.
    command.args(flags).env("CALAMUS_RESERVE_MIB", "8");
    command
}

/// A running node. Its log is next to its directory.
pub struct Node {
    pub process: Process,
    /// The HOST:PORT that the node has announced.
    pub address: String,
}

impl Node {
    /// Waits until a started node announces its address.
    pub fn listening(mut process: Process) -> Node {
        let address = process.line("its address", |line| {
            Some(line.split_once(" listens on ")?.1.to_owned())
        });
        Node { process, address }
    }

    /// Starts a node and waits until it listens. It may never become ready.
    pub fn spawn(dir: &Path, flags: &[&str]) -> Node {
        Node::spawn_with(dir, flags, &[])
    }

    /// Like [`Node::spawn`], with extra environment variables.
    pub fn spawn_with(dir: &Path, flags: &[&str], environment: &[(&str, String)]) -> Node {
        let mut command = serve_command(dir, flags);
        command.envs(environment.to_vec());
        Node::listening(Process::spawn(command, &dir.with_extension("log")))
    }

    /// Starts a node and waits until it is ready.
    pub fn start(dir: &Path, flags: &[&str]) -> Node {
        Node::spawn(dir, flags).when_ready()
    }

    /// Forms a cluster of one node, which has the name of its directory.
    pub fn bootstrap(dir: &Path) -> Node {
        let name = text(dir.file_name().unwrap().as_ref());
        let [node] = Node::cluster(dir.parent().unwrap(), [name]);
        node
    }

    /// Forms a cluster of voters, whose directories are in `home`.
    pub fn cluster<const N: usize>(home: &Path, names: [&str; N]) -> [Node; N] {
        Node::form(plan(0, &[]), home, names, [&[]; N])
    }

    /// Adds the nodes to a plan that has none. Their stdout goes to their logs.
    fn form<const N: usize>(
        plan: Plan,
        home: &Path,
        names: [&str; N],
        flags: [&[&str]; N],
    ) -> [Node; N] {
        let forming = || async {
            let mut cluster = Cluster::new(plan).unwrap();
            for (name, flags) in names.into_iter().zip(flags) {
                let mut node = calamus_harness::Node::new(home, name).unwrap();
                node.flags.extend(flags.iter().map(ToString::to_string));
                cluster.adopt(node).unwrap();
            }
            if let Err(error) = cluster.form().await {
                panic!("{error}: {:#?}", cluster.log_tails());
            }
            std::array::from_fn(|node| Node::take(cluster.node_mut(node)))
        };
        // The caller's thread may be in a runtime already.
        let run = || tokio::runtime::Runtime::new().unwrap().block_on(forming());
        std::thread::scope(|scope| scope.spawn(run).join().unwrap())
    }

    fn take(node: &mut calamus_harness::Node) -> Node {
        let process = Process {
            child: node.take_process().expect("the node runs"),
            lines: mpsc::channel().1,
            log: node.log().to_owned(),
        };
        let address = node.address().to_owned();
        Node { process, address }
    }

    /// Starts a new node that joins the cluster at `host`.
    pub fn join(dir: &Path, name: &str, host: &str) -> Node {
        Node::start(dir, &serve::first_start(name, &free_address(), Some(host)))
    }

    /// Waits until the node announces that it is ready.
    pub fn ready(&mut self) {
        self.process
            .line("readiness", |line| line.contains(" is ready").then_some(()));
    }

    pub fn when_ready(mut self) -> Node {
        self.ready();
        self
    }

    /// Writes a key of the tree `t` through this node.
    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        let endpoints = format!("--endpoints={}", self.address);
        run_ok(&["put", "t", key, value, "--timeout=60", &endpoints]);
    }
}

/// A temporary directory for nodes whose configuration has one backup target, named `near`.
pub struct BackupBed {
    temp: tempfile::TempDir,
    pub config: PathBuf,
    /// The URL of the target.
    pub place: String,
    /// Extra environment variables for every node.
    pub environment: Vec<(&'static str, String)>,
}

impl BackupBed {
    /// The target is the subdirectory `backups`. `schedule` is the rest of its configuration.
    pub fn new(schedule: &str) -> BackupBed {
        let temp = tempfile::tempdir().unwrap();
        let place = format!("file://{}/backups", text(temp.path()));
        let config = temp.path().join("node.toml");
        let bed = BackupBed {
            temp,
            config,
            place,
            environment: Vec::new(),
        };
        bed.schedule(schedule);
        bed
    }

    /// The target is a prefix in the bucket of `server`.
    pub fn in_bucket(server: &crate::s3::S3Server, prefix: &str) -> BackupBed {
        let place = format!("s3://{}/{prefix}", crate::s3::BUCKET);
        let bed = BackupBed {
            place,
            environment: server.environment(),
            ..BackupBed::new("")
        };
        bed.schedule("");
        bed
    }

    /// Rewrites the configuration for nodes that start later.
    pub fn schedule(&self, schedule: &str) {
        std::fs::write(
            &self.config,
            format!(
                "[backup.targets.near]\nurl = \"{}\"\n{schedule}",
                self.place
            ),
        )
        .unwrap();
    }

    pub fn dir(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// Forms a cluster of voters, each with its own flags.
    pub fn cluster<const N: usize>(&self, names: [&str; N], flags: [&[&str]; N]) -> [Node; N] {
        let mut plan = plan(0, &["--config", text(&self.config)]);
        for (name, value) in &self.environment {
            plan.environment.push((name.to_string(), value.clone()));
        }
        Node::form(plan, self.temp.path(), names, flags)
    }

    /// Forms a cluster of one node.
    pub fn bootstrap(&self, name: &str, flags: &[&str]) -> Node {
        let [node] = self.cluster([name], [flags]);
        node
    }

    /// Starts a node on a new port and waits until it listens.
    pub fn spawn(&self, name: &str, flags: &[&str]) -> Node {
        let own = [
            "--name",
            name,
            "--listen",
            &free_address(),
            "--config",
            text(&self.config),
        ];
        Node::spawn_with(&self.dir(name), &[&own, flags].concat(), &self.environment)
    }

    /// Starts a node on a new port and waits until it is ready.
    pub fn node(&self, name: &str, flags: &[&str]) -> Node {
        self.spawn(name, flags).when_ready()
    }
}

/// All files under a directory with their contents, sorted by path. Used to assert that nothing
/// changed.
pub fn content(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    let Ok(entries) = std::fs::read_dir(dir) else {
        return found;
    };
    for entry in entries {
        let path = entry.expect("a directory can be listed").path();
        if path.is_dir() {
            found.extend(content(&path));
        } else {
            found.push((
                path.clone(),
                std::fs::read(&path).expect("a file can be read"),
            ));
        }
    }
    found.sort();
    found
}
