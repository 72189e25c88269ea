//! The harness's cluster, adapted for tests: failures panic, and every test ends with
//! [`Cluster::close`].
//!
//! If a cluster is dropped without being closed, its logs are printed and its files are kept.
//! `CALAMUS_TEST_KEEP=1` always keeps the files.

mod databases;

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use bytes::Bytes;
use calamus_client::{Client, Options};
use calamus_harness::process::{Process, clean_command};
use calamus_harness::serve::SERVE;
use calamus_harness::{Plan, in_time};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{self, NodeStatus};
use rustix::process::Signal;
use serde_json::Value;
use tonic::Status;

pub use self::databases::request_for;
use crate::acknowledged::Ledger;
use crate::compare;
use crate::wait::{LIMIT, until};

const ELECTION_TIMEOUT: &str = "CALAMUS_ELECTION_TIMEOUT_MS";

/// Builds the plan of a test cluster.
#[derive(Clone, Debug)]
pub struct Setup(Plan);

impl Setup {
    /// Three nodes of `binary` on real disks.
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        Self(Plan::new(binary, SERVE))
    }

    /// Uses disks that lose unsynced writes when the process is killed.
    pub fn losing(self) -> Self {
        self.environment("CALAMUS_DISK", "losing")
    }

    /// Uses ten times the default election timeout, so that a busy machine causes no election. It
    /// suits a test that expects each call to succeed, and that waits for no election timer.
    pub fn steady(self) -> Self {
        self.environment(ELECTION_TIMEOUT, "5000")
    }

    /// Adds a `serve` flag to every start of every node.
    pub fn flag(mut self, name: &str, value: impl ToString) -> Self {
        self.0.flags.extend([name.to_owned(), value.to_string()]);
        self
    }

    /// Adds an environment variable for every node.
    pub fn environment(mut self, name: &str, value: &str) -> Self {
        self.0.environment.push((name.to_owned(), value.to_owned()));
        self
    }
}

/// A running cluster. It dereferences to [`calamus_harness::Cluster`].
pub struct Cluster {
    inner: calamus_harness::Cluster,
    program: PathBuf,
    closed: bool,
}

impl Deref for Cluster {
    type Target = calamus_harness::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

/// Like `unwrap`, but prints a quoted log with its line breaks.
#[track_caller]
fn must<T>(result: calamus_harness::Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{error}"))
}

impl Cluster {
    /// Starts all nodes and waits until all vote and serve.
    pub async fn start(setup: Setup) -> Self {
        Self::start_with(setup, |_| ()).await
    }

    /// Like [`Cluster::start`], but `prepare` first adjusts the stopped nodes.
    pub async fn start_with(setup: Setup, prepare: impl FnOnce(&mut Self)) -> Self {
        let mut cluster = Self {
            program: setup.0.program.clone(),
            inner: must(calamus_harness::Cluster::new(setup.0)),
            closed: false,
        };
        prepare(&mut cluster);
        must(cluster.form().await);
        cluster.voters().await;
        cluster
    }

    /// The number of nodes, running or not.
    #[allow(clippy::len_without_is_empty, reason = "a cluster has nodes")]
    pub fn len(&self) -> usize {
        self.nodes().len()
    }

    /// A node's HOST:PORT.
    pub fn address(&self, node: usize) -> &str {
        self.nodes()[node].address()
    }

    /// The number of the node with this name.
    pub fn number_of(&self, name: &str) -> usize {
        let number = self.nodes().iter().position(|node| node.name() == name);
        number.unwrap_or_else(|| panic!("there is no node {name:?}"))
    }

    /// A node's directory.
    pub fn directory(&self, node: usize) -> &Path {
        self.nodes()[node].directory()
    }

    /// The process of a running node.
    pub fn process(&self, node: usize) -> &Process {
        must(self.nodes()[node].running())
    }

    /// Replaces a node's own environment variables for its next start.
    pub fn set_environment(&mut self, node: usize, environment: &[(&str, &str)]) {
        self.node_mut(node).environment = environment
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect();
    }

    /// Undoes [`Setup::steady`] for later starts, before a step that waits for an election timer.
    pub fn end_steady(&mut self) {
        for node in 0..self.len() {
            let default = (ELECTION_TIMEOUT.to_owned(), "500".to_owned());
            self.node_mut(node).environment.push(default);
        }
    }

    /// Connects a client that knows all addresses.
    pub async fn client(&self) -> Client {
        must(
            self.inner
                .client(Options {
                    deadline: LIMIT,
                    ..Options::default()
                })
                .await,
        )
    }

    /// Runs a command of `calamus`, whose words are separated by spaces, against this cluster.
    pub async fn run(&self, line: &str) -> Output {
        let mut command = clean_command(&self.program);
        command.args(line.split(' ')).stdin(Stdio::null());
        command.env("CALAMUS_ENDPOINTS", self.addresses().join(","));
        let mut command = tokio::process::Command::from(command);
        let ended = tokio::time::timeout(LIMIT, command.kill_on_drop(true).output()).await;
        ended.expect(line).unwrap()
    }

    /// As [`Self::run`] with `--json`, for a command that must succeed.
    pub async fn json(&self, line: &str) -> Value {
        let output = self.run(&format!("{line} --json")).await;
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Starts a stopped node on its existing directory.
    pub fn restart(&mut self, node: usize) {
        must(self.inner.restart(node));
    }

    /// Starts all nodes after they were stopped.
    pub fn restart_all(&mut self) {
        (0..self.len()).for_each(|node| self.restart(node));
    }

    /// Starts a wiped node under its old name. It joins through `host`.
    pub fn rejoin(&mut self, node: usize, host: usize) {
        assert!(
            !self.directory(node).exists(),
            "the directory of {} still exists",
            self.name(node)
        );
        must(self.inner.rejoin(node, host));
    }

    /// Kills a running node.
    pub fn kill(&mut self, node: usize) {
        must(self.nodes()[node].running());
        self.inner.kill(node);
    }

    /// Kills all nodes at the same instant. All must be running.
    pub async fn kill_all(&mut self) {
        assert!(
            self.nodes().iter().all(|node| node.process().is_some()),
            "a node is not running"
        );
        must(self.inner.kill_all().await);
    }

    /// Kills a node and removes its directory.
    pub fn wipe(&mut self, node: usize) {
        must(self.inner.wipe(node));
    }

    /// Shuts a node down and asserts that it exits with code 0.
    pub async fn terminate(&mut self, node: usize, signal: Signal) {
        must(self.inner.terminate(node, signal).await);
    }

    /// Asserts that no node has exited by itself.
    pub fn assert_running(&mut self) {
        must(self.check_running());
    }

    /// Whether a node has exited by itself.
    pub fn has_ended(&mut self, node: usize) -> bool {
        self.node_mut(node).check_running().is_err()
    }

    /// A node's own status, or `None` if it does not respond.
    pub async fn status(&self, node: usize) -> Option<NodeStatus> {
        self.nodes()[node].status().await
    }

    /// A node's own status. Retries until the node responds.
    pub async fn status_now(&self, node: usize) -> NodeStatus {
        until(
            &format!("a status of {}", self.name(node)),
            LIMIT,
            async || self.status(node).await,
        )
        .await
    }

    /// Waits until a node serves.
    pub async fn ready(&mut self, node: usize) {
        must(self.inner.ready(node).await);
    }

    /// Waits until all nodes serve, and the leader counts exactly these nodes as voters.
    pub async fn voters(&mut self) {
        for node in 0..self.len() {
            self.ready(node).await;
        }
        until("all nodes are voters", LIMIT, async || {
            self.assert_running();
            let own: Vec<NodeStatus> = self.statuses().await.into_iter().collect::<Option<_>>()?;
            let mut leader = ClusterClient::new(self.nodes()[self.leader_now().await?].channel());
            let all = leader
                .status(v1::StatusRequest { all_nodes: true })
                .await
                .ok()?
                .into_inner()
                .members;
            let votes = |member: &NodeStatus| {
                member.voter && own.iter().any(|node| node.raft_id == member.raft_id)
            };
            (all.len() == own.len() && all.iter().all(votes)).then_some(())
        })
        .await;
    }

    /// Waits for a leader.
    pub async fn leader(&self) -> usize {
        until("a leader", LIMIT, async || self.leader_now().await).await
    }

    /// Waits for a leader other than `node`.
    pub async fn leader_other_than(&self, node: usize) -> usize {
        until("another leader", LIMIT, async || {
            self.leader_now().await.filter(|leader| *leader != node)
        })
        .await
    }

    /// The first node that does not lead.
    pub async fn follower(&self) -> usize {
        self.others(self.leader().await)[0]
    }

    /// Transfers leadership to `node`.
    pub async fn lead(&self, node: usize) {
        until(&format!("{} leads", self.name(node)), LIMIT, async || {
            let leader = self.leader_now().await?;
            if leader != node {
                let mut client = ClusterClient::new(self.nodes()[leader].channel());
                // The leader rejects the transfer while the node lags. The next poll retries it.
                let transfer = client.transfer(v1::TransferRequest {
                    to: self.name(node).to_owned(),
                });
                let _ = tokio::time::timeout(Duration::from_secs(4), transfer).await;
            }
            (leader == node).then_some(())
        })
        .await;
    }

    fn kv(&self, node: usize) -> KvClient<tonic::transport::Channel> {
        let client = KvClient::new(self.nodes()[node].channel());
        client
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Sends a put to this node only, which executes or forwards it. Returns the txn id or the
    /// node's error.
    pub async fn put_to(
        &self,
        node: usize,
        tree: &str,
        key: &str,
        value: Bytes,
    ) -> Result<u64, Status> {
        let put = v1::Put {
            tree: tree.to_owned(),
            key: key.to_owned().into(),
            value,
            tree_must_exist: false,
        };
        let operations = vec![v1::Operation {
            kind: Some(v1::operation::Kind::Put(put)),
        }];
        Ok(in_time(self.kv(node).txn(v1::TxnRequest {
            operations,
            ..Default::default()
        }))
        .await?
        .into_inner()
        .txn_id)
    }

    /// Reads a key linearizably from this node's own pages, or returns the node's error.
    pub async fn get_from(
        &self,
        node: usize,
        tree: &str,
        key: &[u8],
    ) -> Result<v1::GetResponse, Status> {
        let request = v1::GetRequest {
            tree: tree.to_owned(),
            key: key.to_vec().into(),
            ..Default::default()
        };
        Ok(in_time(self.kv(node).get(request)).await?.into_inner())
    }

    /// Scans a tree linearizably from this node's own pages, or returns the node's error.
    pub async fn scan_from(&self, node: usize, tree: &str) -> Result<Vec<v1::Entry>, Status> {
        self.nodes()[node]
            .scan(tree, v1::Consistency::Linearizable)
            .await
    }

    /// Waits until all nodes have applied the same entries. Returns the index and the digest.
    pub async fn equal_states(&mut self) -> (u64, String) {
        must(self.inner.equal_states().await)
    }

    /// Ends a test. Asserts that every node holds every acknowledged write, reaches the same state
    /// and shuts down cleanly. Then asserts that the directories are clean, and that their data
    /// files and frames are identical.
    pub async fn close(mut self, ledger: &Ledger) {
        for node in 0..self.len() {
            self.ready(node).await;
            for tree in ledger.trees() {
                let what = format!("a scan of {tree} from {}", self.name(node));
                let scan = async || {
                    self.assert_running();
                    self.scan_from(node, tree).await.ok()
                };
                let found = until(&what, LIMIT, scan).await;
                ledger.compare(self.name(node), tree, &found);
            }
        }
        must(self.settle().await);
        must(self.shut_down().await);
        compare::assert_equal_after_stop(&self.directories());
        self.closed = true;
    }

    /// Ends a test without the final checks, because an injected bug has broken the cluster.
    pub fn abandon(mut self) {
        self.closed = true;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.closed || std::env::var_os("CALAMUS_TEST_KEEP").is_some() {
            eprintln!(
                "the files of the cluster are kept in {}",
                self.keep_files().display()
            );
        }
        if !self.closed {
            self.log_tails()
                .iter()
                .for_each(|(name, log)| eprintln!("---- the log of {name} ends ----\n{log}"));
            assert!(
                std::thread::panicking(),
                "a cluster test must end with Cluster::close"
            );
        }
    }
}
