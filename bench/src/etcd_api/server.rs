//! A cluster of Calamus or of etcd. Once it runs, only etcd's API is used.

use std::path::Path;

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_harness::{Cluster, Node};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseGrantRequest, PutRequest};
use futures::{StreamExt, TryStreamExt, stream};

use crate::calamus::{self, Connections};
use crate::etcd::{self, Etcd};
use crate::workload::key;

/// The most that etcd allows by default.
const PUTS_A_TRANSACTION: u64 = 128;
const FILLING_CLIENTS: usize = 16;
/// In seconds. No lease ends during a run.
pub const LEASE_TTL: i64 = 86_400;

pub enum Server {
    Calamus(Box<Cluster>),
    Etcd(Box<Etcd>),
}

/// The size of a database at a revision, without its journal or log.
#[derive(Clone, Copy)]
pub struct Size {
    bytes: i64,
    revision: i64,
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
        (plan.nodes, plan.flags) = (nodes, vec!["--etcd".to_owned()]);
        // An older binary ignores the variable, and would refuse the flag.
        plan.environment
            .insert(0, ("CALAMUS_ETCD_DELTAS".to_owned(), "true".to_owned()));
        let mut cluster = Cluster::new(plan)?;
        cluster.form().await?;
        Ok(Server::Calamus(Box::new(cluster)))
    }

    pub fn name(&self) -> &'static str {
        match self {
            Server::Calamus(_) => "calamus",
            Server::Etcd(_) => "etcd",
        }
    }

    pub fn nodes(&self) -> &[Node] {
        match self {
            Server::Calamus(cluster) => cluster.nodes(),
            Server::Etcd(etcd) => &etcd.cluster.members,
        }
    }

    pub async fn connect(&self) -> anyhow::Result<Connections> {
        etcd::connect_to(self.nodes()).await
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

    /// Grants the leases from 1 to `count`.
    pub async fn grant(&self, count: usize) -> anyhow::Result<()> {
        let leases = LeaseClient::new(self.connect().await?.leader.remove(0));
        let grant = |id| {
            let mut leases = leases.clone();
            async move {
                leases
                    .lease_grant(LeaseGrantRequest { id, ttl: LEASE_TTL })
                    .await
                    .map(drop)
            }
        };
        Ok(stream::iter(1..=count as i64)
            .map(grant)
            .buffer_unordered(FILLING_CLIENTS)
            .try_collect()
            .await?)
    }

    /// Writes `count` numbered keys by large transactions. The first `leased` keys get one lease
    /// each.
    pub async fn fill(
        &self,
        prefix: &str,
        count: u64,
        values: &[Bytes],
        leased: u64,
    ) -> anyhow::Result<()> {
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
        let write = |nth: u64| {
            let numbers = nth * PUTS_A_TRANSACTION..count.min((nth + 1) * PUTS_A_TRANSACTION);
            let mut kv = KvClient::new(channels[nth as usize % channels.len()].clone());
            let txn = etcd::all_of(numbers.map(put));
            async move {
                ensure!(
                    kv.txn(txn).await?.get_ref().succeeded,
                    "the puts did not run"
                );
                Ok(())
            }
        };
        stream::iter(0..count.div_ceil(PUTS_A_TRANSACTION))
            .map(write)
            .buffer_unordered(FILLING_CLIENTS)
            .try_collect()
            .await
    }
}
