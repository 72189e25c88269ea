//! Clients that write to a node during another operation. They use the generated gRPC client, so no
//! retry hides an error.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result};
use bytes::Bytes;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Operation, Put, TxnRequest};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::data::TREE;
use super::writers::WriterStats;
use crate::calamus::{LEADER_CONNECTIONS, connect, kv};

/// The size of the random pool that values are sliced from. It is large enough that duplicates are
/// rare.
const POOL_BYTES: usize = 8 << 20;

/// The parameters of the write load.
#[derive(Clone, Copy)]
pub struct Clients {
    pub count: usize,
    /// The number of existing keys, which clients pick uniformly.
    pub entries: u64,
    pub value_bytes: usize,
}

impl Clients {
    /// Writes to the node at `address` until `work` finishes. Each transaction overwrites one
    /// entry.
    pub async fn run_during<T>(
        self,
        address: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(WriterStats, T)> {
        let mut pool = vec![0; POOL_BYTES + self.value_bytes];
        SmallRng::seed_from_u64(1).fill_bytes(&mut pool);
        let pool = Bytes::from(pool);
        let channels = connect(address, LEADER_CONNECTIONS).await?;
        let ended = Arc::new(AtomicBool::new(false));
        let began = Instant::now();
        let mut putting = JoinSet::new();
        for client in 0..self.count {
            let channel = channels[client % channels.len()].clone();
            let pool = pool.clone();
            let ended = ended.clone();
            putting.spawn(async move {
                let mut random = SmallRng::seed_from_u64(client as u64);
                let mut latency = Histogram::<u64>::new(3)?;
                let mut kv = kv(channel);
                while !ended.load(Ordering::Acquire) {
                    let key =
                        Bytes::copy_from_slice(&random.random_range(0..self.entries).to_be_bytes());
                    let start = random.random_range(0..POOL_BYTES);
                    let value = pool.slice(start..start + self.value_bytes);
                    let sent = Instant::now();
                    kv.txn(put(key, value))
                        .await
                        .context("a put failed during seeding")?;
                    latency.record(sent.elapsed().as_nanos() as u64)?;
                }
                anyhow::Ok(latency)
            });
        }
        let worked = work.await;
        let seconds = began.elapsed().as_secs_f64();
        ended.store(true, Ordering::Release);
        let mut latency = Histogram::new(3)?;
        while let Some(done) = putting.join_next().await {
            latency.add(done??)?;
        }
        Ok((WriterStats { seconds, latency }, worked?))
    }
}

fn put(key: Bytes, value: Bytes) -> TxnRequest {
    let put = Put {
        tree: TREE.to_owned(),
        key,
        value,
        tree_must_exist: true,
    };
    TxnRequest {
        operations: vec![Operation {
            kind: Some(Kind::Put(put)),
        }],
        ..TxnRequest::default()
    }
}
