//! A cluster of Calamus or of etcd. Once it runs, only etcd's API is used.

use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_client::Credentials;
use calamus_harness::process::processor_time;
use calamus_harness::{Cluster, Node, Plan, Wait};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, PutRequest, RangeRequest, TxnRequest,
};
use futures::{StreamExt, TryStreamExt, stream};
use tonic::transport::Channel;

use crate::calamus::{self, Connections};
use crate::etcd::{self, Etcd};
use crate::workload::key;

/// The most that etcd allows by default.
const PUTS_A_TRANSACTION: usize = 128;
/// etcd keeps thousands of its last transactions in memory, so larger ones would inflate that.
const VALUE_BYTES_A_TRANSACTION: usize = 64 << 10;
const FILLING_CLIENTS: usize = 64;
/// Each grant is a call of its own, so large batches need many of them in flight.
const GRANTING_CLIENTS: usize = 512;
/// In seconds. No lease ends during a run.
pub const LEASE_TTL: i64 = 86_400;

pub enum Server {
    /// Nodes of `calamus serve`, without TLS.
    Calamus(Box<Cluster>),
    /// Members that were started by etcd's flags. With TLS, they may be of either system.
    Etcd(Box<Etcd>),
}

/// The name of the system that [`Server::start`] starts for this argument.
pub fn name_of(binary: Option<&Path>) -> &'static str {
    if binary.is_some() { "calamus" } else { "etcd" }
}

/// The size of a database at a revision, without its journal or log.
#[derive(Clone, Copy)]
pub struct Size {
    bytes: i64,
    pub revision: i64,
}

impl Size {
    /// In bytes for each revision.
    pub fn growth_since(self, earlier: Size) -> f64 {
        (self.bytes - earlier.bytes) as f64 / (self.revision - earlier.revision) as f64
    }
}

impl Server {
    /// Starts Calamus, or etcd if there is no binary.
    pub async fn start(binary: Option<&Path>, dir: &Path, nodes: usize) -> anyhow::Result<Server> {
        let Some(binary) = binary else {
            let etcd = Etcd::start(dir, nodes, None).await?;
            return Ok(Server::Etcd(Box::new(etcd)));
        };
        let mut plan = calamus::plan(binary, dir);
        plan.nodes = nodes;
        Server::form(plan).await
    }

    /// As [`Server::start`], but both systems get etcd's flags, and every connection has TLS.
    pub async fn start_secure(
        binary: Option<&Path>,
        dir: &Path,
        nodes: usize,
    ) -> anyhow::Result<Server> {
        let members = Etcd::start_secure(binary, dir, nodes).await?;
        Ok(Server::Etcd(Box::new(members)))
    }

    /// Starts the planned nodes of Calamus, with etcd's API.
    pub async fn form(mut plan: Plan) -> anyhow::Result<Server> {
        plan.flags.push("--etcd".to_owned());
        let mut cluster = calamus::new_cluster(plan)?;
        cluster.form().await?;
        Ok(Server::Calamus(Box::new(cluster)))
    }

    pub fn is_calamus(&self) -> bool {
        match self {
            Server::Calamus(_) => true,
            Server::Etcd(members) => members.is_calamus,
        }
    }

    pub fn name(&self) -> &'static str {
        if self.is_calamus() { "calamus" } else { "etcd" }
    }

    pub fn credentials(&self) -> Credentials {
        match self {
            Server::Calamus(cluster) => cluster.credentials(),
            Server::Etcd(etcd) => etcd.cluster.credentials(),
        }
    }

    pub fn nodes(&self) -> &[Node] {
        match self {
            Server::Calamus(cluster) => cluster.nodes(),
            Server::Etcd(etcd) => &etcd.cluster.members,
        }
    }

    pub fn node_mut(&mut self, node: usize) -> &mut Node {
        match self {
            Server::Calamus(cluster) => cluster.node_mut(node),
            Server::Etcd(etcd) => &mut etcd.cluster.members[node],
        }
    }

    /// Starts a stopped node on its existing directory.
    pub fn restart(&mut self, node: usize) -> calamus_harness::Result<()> {
        match self {
            Server::Calamus(cluster) => cluster.restart(node),
            Server::Etcd(etcd) => etcd.cluster.restart(node),
        }
    }

    /// Waits for a leader and returns it.
    pub async fn leader(&mut self) -> calamus_harness::Result<usize> {
        match self {
            Server::Calamus(cluster) => cluster.leader().await,
            Server::Etcd(etcd) => etcd.cluster.leader().await,
        }
    }

    /// Connects, once the cluster has a leader.
    pub async fn connect(&self) -> anyhow::Result<Connections> {
        let credentials = self.credentials();
        retry(|| etcd::connect_to(&credentials, self.nodes())).await
    }

    /// Opens a new connection to one node.
    pub async fn connect_to(&self, node: &Node) -> anyhow::Result<Channel> {
        let mut channels = calamus::connect_as(&self.credentials(), node.address(), 1).await?;
        Ok(channels.remove(0))
    }

    /// The processor time of all nodes together, since their starts.
    pub fn processor_seconds(&self) -> anyhow::Result<f64> {
        let mut seconds = 0.0;
        for node in self.nodes() {
            seconds += processor_time(node.running()?.id())?.as_secs_f64();
        }
        Ok(seconds)
    }

    /// Fails if the nodes of `calamus serve` differ. etcd's API has no such check.
    pub async fn compare_digests(&mut self) -> anyhow::Result<()> {
        if let Server::Calamus(cluster) = self {
            cluster.equal_states().await?;
        }
        Ok(())
    }

    /// The size that the leader reports.
    pub async fn size(&self) -> anyhow::Result<Size> {
        let status = etcd::status(&self.connect().await?.leader[0]).await?;
        let header = status.header.context("the status has no header")?;
        Ok(Size {
            bytes: status.db_size_in_use,
            revision: header.revision,
        })
    }

    /// Compacts the history, and waits until it is removed.
    pub async fn compact(&self, revision: i64) -> anyhow::Result<()> {
        let mut kv = KvClient::new(self.connect().await?.leader.remove(0));
        kv.compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await?;
        Ok(())
    }

    /// Fails unless each node has all of so many numbered keys.
    pub async fn verify_count(&self, prefix: &str, keys: u64) -> anyhow::Result<()> {
        for node in self.nodes() {
            verify_count_on(node, prefix, keys, false).await?;
        }
        Ok(())
    }

    /// Grants the leases from 1 to `count`.
    pub async fn grant(&self, count: usize) -> anyhow::Result<()> {
        self.grant_for(LEASE_TTL, 1..=count as i64).await
    }

    /// Grants leases with a time to live of `ttl` seconds.
    pub async fn grant_for(&self, ttl: i64, ids: RangeInclusive<i64>) -> anyhow::Result<()> {
        let channels = self.connect().await?.leader;
        let grant = |id| {
            let mut leases = LeaseClient::new(channels[id as usize % channels.len()].clone());
            async move {
                let granted = leases.lease_grant(LeaseGrantRequest { id, ttl }).await;
                granted.map(drop)
            }
        };
        Ok(stream::iter(ids)
            .map(grant)
            .buffer_unordered(GRANTING_CLIENTS)
            .try_collect()
            .await?)
    }

    /// Writes numbered keys by large transactions. A key whose number is below `leased` gets the
    /// lease with the next number. Returns the revision of each key.
    pub async fn fill(
        &self,
        prefix: &str,
        numbers: impl IntoIterator<Item = u64>,
        values: &[Bytes],
        leased: u64,
    ) -> anyhow::Result<Vec<i64>> {
        let puts_each = PUTS_A_TRANSACTION.min(VALUE_BYTES_A_TRANSACTION / values[0].len());
        self.write(puts_each, prefix, numbers, values, leased).await
    }

    /// As [`Server::fill`], but each key gets a revision of its own, and no lease.
    pub async fn put_singly(
        &self,
        prefix: &str,
        numbers: impl IntoIterator<Item = u64>,
        values: &[Bytes],
    ) -> anyhow::Result<Vec<i64>> {
        self.write(1, prefix, numbers, values, 0).await
    }

    async fn write(
        &self,
        puts_each: usize,
        prefix: &str,
        numbers: impl IntoIterator<Item = u64>,
        values: &[Bytes],
        leased: u64,
    ) -> anyhow::Result<Vec<i64>> {
        let channels = self.connect().await?.leader;
        let put = |number: u64| {
            let lease = if number < leased {
                number as i64 + 1
            } else {
                0
            };
            PutRequest {
                lease,
                ..etcd::put(
                    key(prefix, number),
                    values[number as usize % values.len()].clone(),
                )
            }
        };
        let write = |(nth, numbers): (usize, Vec<u64>)| {
            let channel = &channels[nth % channels.len()];
            let txn = etcd::all_of(numbers.into_iter().map(put));
            async move {
                let revision = retry(|| commit(channel.clone(), txn.clone())).await?;
                anyhow::Ok(vec![revision; txn.success.len()])
            }
        };
        stream::iter(numbers)
            .chunks(puts_each)
            .enumerate()
            .map(write)
            .buffered(FILLING_CLIENTS)
            .try_concat()
            .await
    }
}

/// Fails unless the node has all of so many numbered keys.
pub async fn verify_count_on(
    node: &Node,
    prefix: &str,
    keys: u64,
    serializable: bool,
) -> anyhow::Result<()> {
    let all = RangeRequest {
        key: key(prefix, 0),
        range_end: key(prefix, keys),
        count_only: true,
        serializable,
        ..RangeRequest::default()
    };
    let response = KvClient::new(node.channel()).range(all).await?;
    let count = response.into_inner().count;
    ensure!(
        count as u64 == keys,
        "{} holds {count} of {keys} keys",
        node.name()
    );
    Ok(())
}

/// Returns the transaction's revision.
async fn commit(channel: Channel, txn: TxnRequest) -> anyhow::Result<i64> {
    let response = KvClient::new(channel).txn(txn).await?.into_inner();
    ensure!(response.succeeded, "the puts did not run");
    Ok(response
        .header
        .context("the response has no header")?
        .revision)
}

/// Repeats a call that is not measured. A bulk load on a shared disk can cause timeouts and elections.
async fn retry<T, Call>(call: impl Fn() -> Call) -> anyhow::Result<T>
where
    Call: Future<Output = anyhow::Result<T>>,
{
    let wait = Wait::until("the call succeeds").every_ms(200);
    loop {
        match call().await {
            Ok(answer) => return Ok(answer),
            Err(error) => wait.pause().await.context(error)?,
        }
    }
}
