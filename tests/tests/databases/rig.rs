//! A cluster with named databases. Every test ends with [`Rig::close`].

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use calamus_client::{Client, Options};
use calamus_harness::compare::clean_and_equal;
use calamus_harness::process::clean_command;
use calamus_harness::{lazy_channel_with, node_status};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{CreateDatabaseRequest, DatabaseInfo, DatabaseState, ScanRequest};
use calamus_tests::acknowledged::{Ledger, Load, values};
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::compare::assert_equal_after_stop;
use calamus_tests::wait::{LIMIT, until};
use serde_json::Value;
use tonic::transport::Channel;

pub const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");

/// It dereferences to its [`Cluster`].
pub struct Rig {
    pub cluster: Cluster,
    /// A client of `default`, which manages the databases.
    pub admin: Client,
}

impl Deref for Rig {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Rig {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// The request for a database with the default settings.
pub fn request_for(name: &str) -> CreateDatabaseRequest {
    let mut request = CreateDatabaseRequest::default();
    request.name = name.to_owned();
    request
}

/// Writes the one key that simple tests use.
pub async fn put(client: &Client, value: &str) {
    client.tree("t").put("k", value).await.unwrap();
}

/// Reads the key of [`put`].
pub async fn get(client: &Client) -> String {
    let found = client.tree("t").get("k").await.unwrap();
    String::from_utf8(found.expect("the key exists").value.into()).unwrap()
}

impl Rig {
    /// Starts three nodes with these flags of `serve`.
    pub async fn start(flags: &[(&str, &str)]) -> Rig {
        let mut setup = Setup::new(BINARY);
        for (name, value) in flags {
            setup = setup.flag(name, value);
        }
        Rig::of(Cluster::start(setup).await).await
    }

    /// Takes over a cluster that the test has started itself, as with TLS.
    pub async fn of(cluster: Cluster) -> Rig {
        let admin = cluster.client().await;
        Rig { cluster, admin }
    }

    /// Creates a database with the default settings, and waits until all its copies vote.
    pub async fn create(&self, name: &str) -> DatabaseInfo {
        self.create_with(request_for(name)).await
    }

    pub async fn create_with(&self, request: CreateDatabaseRequest) -> DatabaseInfo {
        let created = self.admin.create_database(request).await.unwrap();
        self.settled(&created.id).await
    }

    /// Waits until a database, given by its name or id, is ready and does not move.
    pub async fn settled(&self, database: &str) -> DatabaseInfo {
        until(&format!("{database} is settled"), LIMIT, async || {
            let info = self.admin.database_info(database).await.ok()?;
            (info.state() == DatabaseState::Ready && !info.is_moving).then_some(info)
        })
        .await
    }

    /// A client of a database that knows all nodes.
    pub async fn client_of(&self, name: &str) -> Client {
        self.client_at(self.addresses(), name).await
    }

    pub async fn client_at(&self, addresses: Vec<String>, name: &str) -> Client {
        let options = Options {
            deadline: LIMIT,
            ..Options::default()
        };
        let credentials = self.credentials().for_database(name);
        let client = Client::connect_as(addresses, options, credentials).await;
        client.unwrap_or_else(|error| panic!("no client of {name}: {error}"))
    }

    /// A connection to one node, on which all calls go to a database.
    pub fn channel_to(&self, node: usize, name: &str) -> Channel {
        let credentials = self.credentials().for_database(name);
        lazy_channel_with(credentials.dialer(), self.address(node), LIMIT).unwrap()
    }

    /// The number of the node with this name.
    pub fn number_of(&self, name: &str) -> usize {
        let number = self.nodes().iter().position(|node| node.name() == name);
        number.unwrap_or_else(|| panic!("there is no node {name:?}"))
    }

    /// The nodes that hold a database, in ascending order.
    pub fn holders(&self, database: &DatabaseInfo) -> Vec<usize> {
        let copies = database.copies.iter();
        let mut holders: Vec<_> = copies.map(|copy| self.number_of(&copy.node)).collect();
        holders.sort_unstable();
        holders
    }

    /// The directory of one copy.
    pub fn folder(&self, node: usize, database: &DatabaseInfo) -> PathBuf {
        self.directory(node).join("databases").join(&database.id)
    }

    /// Runs a command of `calamus`, whose words are separated by spaces, against this cluster.
    pub async fn run(&self, line: &str) -> Output {
        let mut command = clean_command(BINARY);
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

    /// Starts a client that writes to a database until it is stopped.
    pub async fn load(&self, name: &'static str) -> Load {
        let credentials = self.credentials().for_database(name);
        Load::begin_as(&credentials, &self.addresses(), 1, values(name, 100)).await
    }

    /// Asserts that each holder has exactly what the clients of a load were told.
    pub async fn assert_holds(&self, name: &str, ledger: &Ledger) {
        let database = self.settled(name).await;
        self.converged(&database).await;
        for node in self.holders(&database) {
            for tree in ledger.trees() {
                let scan = async || {
                    let request = ScanRequest {
                        tree: tree.to_owned(),
                        ..ScanRequest::default()
                    };
                    let mut client = KvClient::new(self.channel_to(node, name));
                    let mut chunks = client.scan(request).await.ok()?.into_inner();
                    let mut entries = Vec::new();
                    while let Some(chunk) = chunks.message().await.ok()? {
                        entries.extend(chunk.entries);
                    }
                    Some(entries)
                };
                let found = until(&format!("a scan of {name}"), LIMIT, scan).await;
                ledger.compare(self.name(node), tree, &found);
            }
        }
    }

    /// Waits until no node has a database open.
    pub async fn all_closed(&self) {
        until("all databases are closed", LIMIT, async || {
            let all = self.admin.databases().await.ok()?;
            let mut copies = all.iter().flat_map(|database| &database.copies);
            copies
                .all(|copy| copy.is_reachable && !copy.is_open)
                .then_some(())
        })
        .await;
    }

    /// Waits until each holder votes, and all have applied the same whole log.
    pub async fn converged(&self, database: &DatabaseInfo) {
        let what = format!("the copies of {} are equal", database.name);
        until(&what, LIMIT, async || {
            let mut positions = Vec::new();
            for node in self.holders(database) {
                let status = node_status(self.channel_to(node, &database.name), LIMIT).await?;
                // A node whose copy does not work passes the call on.
                if status.name != self.name(node) || !status.voter {
                    return None;
                }
                positions.extend([status.applied?, status.last_log?]);
            }
            positions.iter().all(|at| *at == positions[0]).then_some(())
        })
        .await;
    }

    /// Stops all nodes, and compares the copies of `default` and of each ready database byte for
    /// byte. Every member must run.
    pub async fn close(mut self) {
        let mut databases = until("no database moves", LIMIT, async || {
            let all = self.admin.databases().await.ok()?;
            all.iter().all(|one| !one.is_moving).then_some(all)
        })
        .await;
        databases.retain(|database| database.state() == DatabaseState::Ready);
        for database in &databases {
            self.converged(database).await;
        }
        self.settle().await.unwrap();
        self.shut_down().await.unwrap();

        assert_equal_after_stop(&self.directories());
        for database in &databases {
            let holders = self.holders(database).into_iter();
            let folders: Vec<_> = holders.map(|node| self.folder(node, database)).collect();
            if let Err(error) = clean_and_equal(Path::new(BINARY), &folders) {
                panic!("{}: {error}", database.name);
            }
        }
        // Its own checks would wait for nodes that a test has removed.
        self.cluster.abandon();
    }
}
