//! A cluster of `calamus serve` processes. As with etcd, the load uses the generated gRPC client,
//! so no retry hides an error. [`SharedClient`] uses the client crate instead.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_client::{Change, Client, Credentials, Options, ReadFrom, Txn, WatchFrom};
use calamus_harness::serve::SERVE;
use calamus_harness::{Cluster, LIMIT, Plan};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::change_access_request::Change as AccessChange;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{
    AccessRole, Consistency, GetRequest, Grant, NewPassword, NodeStatus, Operation, Put, Role,
    TxnRequest, UserChange,
};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use crate::watchers::{Inbox, Watchable};
use crate::workload::{Target, Workload, key, values};

/// Connections to the leader that puts share.
pub const LEADER_CONNECTIONS: usize = 4;
/// Connections to each node that gets share.
pub const NODE_CONNECTIONS: usize = 2;

/// The tree that the workloads use.
pub const TREE: &str = "bench";

/// The running cluster.
pub struct Calamus {
    pub cluster: Cluster,
    pub client: Client,
    /// The identity of the load, and its client.
    user: (Credentials, Client),
    connections: RwLock<Arc<Connections>>,
}

/// The connections that a load uses. etcd gets the same number.
#[derive(Default)]
pub struct Connections {
    pub leader: Vec<Channel>,
    pub all: Vec<Channel>,
}

/// Plans three nodes on real disks with the default settings, unless the caller's environment
/// overrides them.
pub fn plan(binary: &Path, dir: &Path) -> Plan {
    Plan {
        environment: inherited_variables(),
        within: Some(dir.to_owned()),
        ..Plan::new(binary, SERVE)
    }
}

/// The variables of this process that are settings of a node.
pub fn inherited_variables() -> Vec<(String, String)> {
    std::env::vars()
        .filter(|(name, _)| name.starts_with("CALAMUS_"))
        .collect()
}

/// Creates the stopped nodes of a plan, and prints each setting that is not the default.
pub fn new_cluster(plan: Plan) -> anyhow::Result<Cluster> {
    print_settings(&plan.flags, &plan.environment);
    Ok(Cluster::new(plan)?)
}

pub fn print_settings(flags: &[String], environment: &[(String, String)]) {
    let mut settings = flags.to_vec();
    // The value of a variable may be a secret.
    settings.extend(environment.iter().map(|(name, _)| format!("${name}")));
    if !settings.is_empty() {
        eprintln!("the nodes run with {}", settings.join(" "));
    }
}

/// Fails unless `dir` has space for so many nodes, each with a data file of `data_bytes`.
pub fn require_space(dir: &Path, nodes: u64, data_bytes: u64) -> anyhow::Result<()> {
    /// For the journal, the reserve, and what a measurement adds.
    const FURTHER_BYTES: u64 = 3 << 30;
    let disk = rustix::fs::statvfs(dir)?;
    let free_gb = (disk.f_bavail * disk.f_frsize) as f64 / 1e9;
    let needed_gb = (nodes * (data_bytes + FURTHER_BYTES)) as f64 / 1e9;
    ensure!(
        free_gb >= needed_gb,
        "the disk is too small: this case needs {needed_gb:.1} GB, and {} has {free_gb:.1} GB \
         free; pass another --dir, or choose less data or fewer nodes",
        dir.display()
    );
    Ok(())
}

impl Calamus {
    /// Starts the nodes and waits until all are voters.
    pub async fn start(binary: &Path, dir: &Path, nodes: usize) -> anyhow::Result<Calamus> {
        Calamus::form(Plan {
            nodes,
            ..plan(binary, dir)
        })
        .await
    }

    /// Starts the planned nodes and waits until all are voters.
    pub async fn form(plan: Plan) -> anyhow::Result<Calamus> {
        Calamus::form_with(plan, false).await
    }

    /// With `tls`, access control is on, and the load has a user with a password and one grant.
    pub async fn form_with(plan: Plan, tls: bool) -> anyhow::Result<Calamus> {
        let mut cluster = new_cluster(plan)?;
        if tls {
            cluster.secure()?;
        }
        cluster.form().await?;
        let client = cluster.client(Options::default()).await?;
        let user = if tls {
            add_user(&cluster, &client).await?
        } else {
            (Credentials::default(), client.clone())
        };
        let calamus = Calamus {
            cluster,
            client,
            user,
            connections: RwLock::default(),
        };
        calamus.refresh().await?;
        Ok(calamus)
    }

    /// Finds the leader and connects.
    pub async fn refresh(&self) -> anyhow::Result<()> {
        let statuses = self.client.cluster().status(true).await?.members;
        let leader = statuses
            .iter()
            .find(|status| status.role() == Role::Leader)
            .context("the cluster has no leader")?;
        let leader = connect_as(&self.user.0, &leader.address, LEADER_CONNECTIONS).await?;
        let mut all = Vec::new();
        for status in &statuses {
            all.extend(connect_as(&self.user.0, &status.address, NODE_CONNECTIONS).await?);
        }
        *self.connections.write().expect("the lock is not poisoned") =
            Arc::new(Connections { leader, all });
        Ok(())
    }

    /// A target whose clients all share one [`Client`] with the default options.
    pub fn shared(&self) -> Arc<SharedClient> {
        Arc::new(SharedClient(self.user.1.clone()))
    }

    /// Each node's own view.
    pub async fn statuses(&self) -> anyhow::Result<Vec<NodeStatus>> {
        Ok(self.client.cluster().status(true).await?.members)
    }

    /// The leader's own status.
    pub async fn leader(&self) -> anyhow::Result<NodeStatus> {
        let statuses = self.statuses().await?;
        statuses
            .into_iter()
            .find(|status| status.role() == Role::Leader)
            .context("the cluster has no leader")
    }

    /// Reads a key from a node's local state. Returns the value's length, or `None` if the key is
    /// missing.
    pub async fn get_local(&self, address: &str, key: Bytes) -> anyhow::Result<Option<usize>> {
        let channel = connect(address, 1).await?.remove(0);
        let request = GetRequest {
            consistency: Consistency::Local.into(),
            ..get_request(key)
        };
        Ok(kv(channel)
            .get(request)
            .await?
            .into_inner()
            .entry
            .map(|entry| entry.value.len()))
    }

    /// Commits a put, retrying across leader changes. Not for measurements.
    pub async fn store(&self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let txn = Txn::new()
            .put(TREE, key, value)
            .idempotent()
            .deadline(LIMIT);
        self.client.txn(txn).await?;
        Ok(())
    }

    /// The connection to the leader that a client uses.
    pub fn leader_channel(&self, client: usize) -> Channel {
        let connections = self.connections();
        connections.leader[client % connections.leader.len()].clone()
    }

    fn connections(&self) -> Arc<Connections> {
        self.connections
            .read()
            .expect("the lock is not poisoned")
            .clone()
    }
}

async fn add_user(cluster: &Cluster, admin: &Client) -> anyhow::Result<(Credentials, Client)> {
    let name = TREE.to_owned();
    let text = format!("{:032x}", rand::random::<u128>());
    let credentials = Credentials::from_dir(cluster.certs())?.with_password(&name, &text);
    let grants = vec![Grant {
        read: true,
        write: true,
        tree: name.clone(),
        ..Grant::default()
    }];
    let role = AccessRole {
        name: name.clone(),
        grants,
        ..AccessRole::default()
    };
    let user = UserChange {
        add_roles: vec![name.clone()],
        name,
        password: Some(NewPassword { text }),
        ..UserChange::default()
    };
    for change in [AccessChange::Grant(role), AccessChange::AddUser(user)] {
        admin.cluster().change_access(change).await?;
    }
    Ok((
        credentials.clone(),
        Client::connect_as(cluster.addresses(), Options::default(), credentials).await?,
    ))
}

/// Opens connections to Calamus or etcd with the same flow-control windows as the client crate.
pub async fn connect(address: &str, count: usize) -> anyhow::Result<Vec<Channel>> {
    connect_as(&Credentials::default(), address, count).await
}

/// As [`connect`], with TLS if the credentials have it.
pub async fn connect_as(
    credentials: &Credentials,
    address: &str,
    count: usize,
) -> anyhow::Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for _ in 0..count {
        let endpoint = endpoint(address)?;
        channels.push(
            credentials
                .dialer()
                .connect(endpoint)
                .await
                .with_context(|| format!("cannot connect to {address}"))?,
        );
    }
    Ok(channels)
}

/// The settings of a load's connection to `address`.
pub fn endpoint(address: &str) -> anyhow::Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(5))
        .tcp_nodelay(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20);
    Ok(endpoint)
}

/// The generated client, with the limits that a value of 8 MiB needs.
pub fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// A transaction of one put.
pub fn put_request(key: Bytes, value: Bytes) -> TxnRequest {
    let put = Put {
        tree: TREE.to_owned(),
        key,
        value,
        tree_must_exist: false,
    };
    TxnRequest {
        operations: vec![Operation {
            kind: Some(Kind::Put(put)),
        }],
        ..TxnRequest::default()
    }
}

/// A linearizable get of one key.
pub fn get_request(key: Bytes) -> GetRequest {
    GetRequest {
        tree: TREE.to_owned(),
        key,
        ..GetRequest::default()
    }
}

impl Target for Calamus {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let channel = self.leader_channel(client);
        let request = self
            .user
            .0
            .request(&channel, put_request(key, value))
            .await?;
        kv(channel).txn(request).await?;
        Ok(())
    }

    async fn get(&self, client: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
        let connections = self.connections();
        let channel = connections.all[client % connections.all.len()].clone();
        let request = self.user.0.request(&channel, get_request(key)).await?;
        let answer = kv(channel).get(request).await?.into_inner();
        Ok(answer.entry.map(|entry| entry.value.len()))
    }
}

impl Watchable for Calamus {
    async fn watch(
        &self,
        count: usize,
        inbox: &Inbox,
    ) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>> {
        let client = self
            .cluster
            .client(Options {
                read_from: ReadFrom::Spread,
                ..Options::default()
            })
            .await?;
        let mut watchers = JoinSet::new();
        let mut from = WatchFrom::Now;
        for _ in 0..count {
            let mut watch = client.watch_all(from);
            let mut inbox = inbox.clone();
            // The first event confirms that the watch is established.
            watch.next_event().await?;
            from = WatchFrom::After(
                watch
                    .position()
                    .context("the watch has no position")?
                    .clone(),
            );
            watchers.spawn(async move {
                while !inbox.complete {
                    for (_, change) in watch.next().await?.changes() {
                        if let Change::Put { value, .. } = change {
                            inbox.receive(&value);
                        }
                    }
                }
                Ok(inbox)
            });
        }
        Ok(watchers)
    }
}

/// Sends all calls through one [`Client`], which streams concurrent calls. A retried transaction
/// counts as an error. The client does not report retries of reads, so those show only as latency.
pub struct SharedClient(Client);

impl SharedClient {
    async fn commit(&self, txn: Txn) -> anyhow::Result<()> {
        let attempts = self.0.txn(txn).await?.attempts;
        ensure!(attempts == 1, "a transaction took {attempts} attempts");
        Ok(())
    }
}

impl Target for SharedClient {
    async fn put(&self, _: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        self.commit(Txn::new().put(TREE, key, value)).await
    }

    async fn put_many(&self, _: usize, puts: Vec<(Bytes, Bytes)>) -> anyhow::Result<()> {
        self.commit(
            puts.into_iter()
                .fold(Txn::new(), |txn, (key, value)| txn.put(TREE, key, value)),
        )
        .await
    }

    async fn get(&self, _: usize, key: Bytes) -> anyhow::Result<Option<usize>> {
        Ok(self.0.get(TREE, key).await?.map(|entry| entry.value.len()))
    }
}

/// Writes all keys of a workload, in order and in large transactions.
pub async fn fill(client: &Client, workload: &Workload) -> anyhow::Result<()> {
    const BATCH: u64 = 1000;
    let prefix = workload.prefix();
    let values = values(workload.value_bytes);
    let put = |txn: Txn, number| {
        txn.put(
            TREE,
            key(&prefix, number),
            values[number as usize % values.len()].clone(),
        )
    };
    for first in (0..workload.keys).step_by(BATCH as usize) {
        client
            .txn((first..workload.keys.min(first + BATCH)).fold(Txn::new(), put))
            .await?;
    }
    Ok(())
}

/// Classifies a file for the disk usage report. Only `gN/data` and `gN/journal` are large.
pub fn file_kind(path: &Path) -> String {
    let text = path.to_string_lossy();
    for kind in ["journal", "data"] {
        if path.components().any(|part| part.as_os_str() == kind) {
            return kind.to_owned();
        }
    }
    text.split('/').next().unwrap_or_default().to_owned()
}

/// Returns the `named` binary, or builds the server from this source tree so that it is never
/// stale.
pub fn binary(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(path) = named {
        ensure!(path.is_file(), "{} is not a file", path.display());
        return Ok(path.to_owned());
    }
    build("dist", "calamus").context("no binary; pass one with --binary")
}

/// Builds the server from this source tree, and returns the path of one of the resulting files.
pub fn build(profile: &str, file: &str) -> anyhow::Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("cannot find the workspace root")?;
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .current_dir(root)
        .args(["build", "--profile", profile, "-p", "calamus-server"])
        .status()?;
    ensure!(built.success(), "cannot build calamus");
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let sibling = std::env::current_exe()?.with_file_name(file);
    let found = [target.join(profile).join(file), sibling]
        .into_iter()
        .find(|path| path.is_file());
    found.with_context(|| format!("cannot find the built {file}"))
}
