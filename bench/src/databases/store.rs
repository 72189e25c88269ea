//! One database, behind the API of Calamus or of etcd.

use anyhow::{Context, Result};
use bytes::Bytes;
use calamus_client::{Client, Txn};
use calamus_harness::in_time;
use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::calamus::{TREE, connect};
use crate::etcd;

/// So many entries fit gRPC's default limit for a message.
const PAGE_ENTRIES: i64 = 5000;

pub enum Store {
    Calamus(Client),
    /// One connection to the leader, as the Rust client has.
    EtcdApi(Channel),
}

impl Store {
    pub async fn etcd_api(leader_address: &str) -> Result<Store> {
        Ok(Store::EtcdApi(connect(leader_address, 1).await?.remove(0)))
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            Store::Calamus(client) => {
                let txn = Txn::new().put(TREE, key, value).idempotent();
                client.txn(txn).await?;
            }
            Store::EtcdApi(channel) => {
                let mut kv = KvClient::new(channel.clone());
                in_time(kv.put(etcd::put(key, value))).await?;
            }
        }
        Ok(())
    }

    /// Shows every key and its value to `visit`, from linearizable reads.
    pub async fn read_all(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        match self {
            Store::Calamus(client) => {
                let mut entries = client.tree(TREE).scan(..).await?;
                while let Some(entry) = entries.next_entry().await? {
                    visit(&entry.key, &entry.value)?;
                }
                Ok(())
            }
            Store::EtcdApi(channel) => read_pages(channel, visit).await,
        }
    }
}

async fn read_pages(
    channel: &Channel,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut kv = KvClient::new(channel.clone());
    let mut request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        limit: PAGE_ENTRIES,
        ..RangeRequest::default()
    };
    loop {
        let page = in_time(kv.range(request.clone())).await?.into_inner();
        for entry in &page.kvs {
            visit(&entry.key, &entry.value)?;
        }
        if !page.more {
            return Ok(());
        }
        let last = page.kvs.last().context("a page is empty")?;
        request.key = [&last.key[..], b"\0"].concat().into();
    }
}
