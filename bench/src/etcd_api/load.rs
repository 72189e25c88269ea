//! The requests of each workload. As with etcd's clients, the calls go to all members in turn, and a
//! stream stays with the member at which it was opened.
//!
//! All keys are written beforehand, so that the faster system does not end up with more of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Op;
use calamus_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use calamus_proto::etcd::etcdserverpb::{
    Compare, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RequestOp, TxnRequest,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::rows::{Kind, MOST_CLIENTS, Row};
use super::server::{LEASE_TTL, Server};
use crate::etcd;
use crate::watchers::{self, Delivery, Inbox, Watchable};
use crate::workload::{Operation, PUTS, Target, Workload, WorkloadResult, key, values};

const KEYS: u64 = 50_000;
const PAGE_KEYS: u64 = 100;
/// The objects of the load of Kubernetes.
pub const OBJECTS: Workload = Workload {
    value_bytes: 4 << 10,
    keys: 5_000,
    ..PUTS
};
/// kube-apiserver's default size of a page.
const LIST_PAGE_KEYS: i64 = 500;
/// The time from one page of a list to the next, so that both systems get the same lists.
const LIST_PAGE_INTERVAL: Duration = Duration::from_millis(200);
const WATCHERS: usize = 10;
/// The digits at the end of a key.
const DIGITS: usize = 10;

/// One round on one system. For the load generator, each request is a put or a get.
struct Load {
    kind: Kind,
    workload: Workload,
    server: Arc<Server>,
    /// Connections to all members.
    channels: Vec<Channel>,
    calls: AtomicUsize,
    /// The revision of each key's last write, as the clients know it.
    revisions: Arc<Vec<AtomicI64>>,
    /// The values with which the keys were first written.
    originals: Arc<Vec<Bytes>>,
    renewals: Vec<Mutex<Renewal>>,
}

struct Renewal {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

fn workload(row: Row) -> Workload {
    if row.kind.has_objects() {
        return Workload {
            clients: row.clients,
            ..OBJECTS
        };
    }
    let operation = if matches!(row.kind, Kind::Get | Kind::Page) {
        Operation::Get
    } else {
        Operation::Put
    };
    let keys = if row.kind == Kind::Page {
        KEYS - PAGE_KEYS
    } else {
        KEYS
    };
    Workload {
        operation,
        clients: row.clients,
        keys,
        ..PUTS
    }
}

/// Writes the keys and grants the leases that the rows need.
pub async fn prepare(server: &Server, rows: &[Row]) -> anyhow::Result<()> {
    let mut prefixes: Vec<String> = rows.iter().map(|row| workload(*row).prefix()).collect();
    prefixes.sort();
    prefixes.dedup();
    for prefix in prefixes {
        let (keys, value_bytes) = if prefix == OBJECTS.prefix() {
            (OBJECTS.keys, OBJECTS.value_bytes)
        } else {
            (KEYS, PUTS.value_bytes)
        };
        server
            .fill(&prefix, 0..keys, &values(value_bytes), 0)
            .await?;
    }
    server.grant(MOST_CLIENTS).await
}

/// Measures one round.
pub async fn run(
    server: &Arc<Server>,
    row: Row,
    length: Duration,
    seed: u64,
) -> anyhow::Result<(WorkloadResult, Option<Delivery>)> {
    let workload = workload(row);
    let mut load = Load::connect(server, row.kind, workload).await?;
    match row.kind {
        Kind::Txn | Kind::Kubernetes | Kind::WholeValues => {
            load.read_revisions(&workload.prefix(), workload.keys)
                .await?
        }
        Kind::Renewal => load.open_renewals(row.clients).await?,
        _ => {}
    }
    let load = Arc::new(load);
    if row.kind.has_objects() {
        return Ok((load.update_objects(length, seed).await?, None));
    }
    if row.kind == Kind::Watch {
        let (measured, delivery) = watchers::run(&load, &workload, WATCHERS, length, seed).await?;
        return Ok((measured, Some(delivery)));
    }
    Ok((workload.run(&load, length, seed).await?, None))
}

/// Measures one round of the load of Kubernetes on other objects, whose revisions the caller keeps.
pub async fn run_on_objects(
    server: &Arc<Server>,
    workload: Workload,
    revisions: &Arc<Vec<AtomicI64>>,
    length: Duration,
    seed: u64,
) -> anyhow::Result<WorkloadResult> {
    let mut load = Load::connect(server, Kind::Kubernetes, workload).await?;
    load.revisions = Arc::clone(revisions);
    Arc::new(load).update_objects(length, seed).await
}

/// The prefix and the number of a key.
fn parts(key: &[u8]) -> anyhow::Result<(&str, u64)> {
    let (prefix, number) = str::from_utf8(key)?.split_at(key.len() - DIGITS);
    Ok((prefix, number.parse()?))
}

/// The original object, with 32 bytes of `other` at its start, in its middle and at its end.
fn edited(original: &[u8], other: &[u8]) -> Bytes {
    const EDIT_BYTES: usize = 32;
    let mut object = original.to_vec();
    for start in [0, object.len() / 2, object.len() - EDIT_BYTES] {
        object[start..][..EDIT_BYTES].copy_from_slice(&other[start..][..EDIT_BYTES]);
    }
    object.into()
}

/// New random bytes, as encryption gives them, after the watchers' stamp.
fn scrambled(stamped: &[u8]) -> Bytes {
    let mut object = stamped.to_vec();
    SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut object[size_of::<u64>()..]);
    object.into()
}

fn renewal_of(client: usize) -> LeaseKeepAliveRequest {
    LeaseKeepAliveRequest {
        id: client as i64 + 1,
    }
}

impl Renewal {
    async fn receive(&mut self) -> anyhow::Result<()> {
        let response = self
            .responses
            .message()
            .await?
            .context("the server ended the stream of renewals")?;
        ensure!(
            response.ttl == LEASE_TTL,
            "a lease was renewed for {} s",
            response.ttl
        );
        Ok(())
    }
}

impl Load {
    async fn connect(server: &Arc<Server>, kind: Kind, workload: Workload) -> anyhow::Result<Load> {
        Ok(Load {
            kind,
            workload,
            server: server.clone(),
            channels: server.connect().await?.all,
            calls: AtomicUsize::new(0),
            revisions: Arc::default(),
            originals: values(workload.value_bytes),
            renewals: Vec::new(),
        })
    }

    /// Runs the writers beside a watcher on each node, and beside the lists.
    async fn update_objects(
        self: Arc<Self>,
        length: Duration,
        seed: u64,
    ) -> anyhow::Result<WorkloadResult> {
        let watched = watchers::run(
            &self,
            &self.workload,
            self.server.nodes().len(),
            length,
            seed,
        );
        tokio::select! {
            done = watched => Ok(done?.0),
            Err(error) = self.keep_listing() => Err(error),
        }
    }

    fn next_channel(&self) -> Channel {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        self.channels[call % self.channels.len()].clone()
    }

    async fn read_revisions(&mut self, prefix: &str, keys: u64) -> anyhow::Result<()> {
        let (key, range_end) = (key(prefix, 0), key(prefix, keys));
        let request = RangeRequest {
            key,
            range_end,
            keys_only: true,
            ..RangeRequest::default()
        };
        let pairs = KvClient::new(self.next_channel())
            .range(request)
            .await?
            .into_inner()
            .kvs;
        ensure!(
            pairs.len() as u64 == keys,
            "{} of {keys} keys were read",
            pairs.len()
        );
        self.revisions = Arc::new(pairs.iter().map(|pair| pair.mod_revision.into()).collect());
        Ok(())
    }

    /// Lists as many objects as [`OBJECTS`] has, again and again. All pages of a list are read at the
    /// revision of its first.
    async fn keep_listing(&self) -> anyhow::Result<!> {
        let prefix = self.workload.prefix();
        let first_page = RangeRequest {
            key: key(&prefix, 0),
            range_end: key(&prefix, OBJECTS.keys),
            limit: LIST_PAGE_KEYS,
            ..RangeRequest::default()
        };
        let mut request = first_page.clone();
        let mut pace = tokio::time::interval(LIST_PAGE_INTERVAL);
        loop {
            pace.tick().await;
            let page = KvClient::new(self.next_channel())
                .range(request.clone())
                .await?
                .into_inner();
            ensure!(
                page.kvs.len() as i64 == LIST_PAGE_KEYS,
                "a page is not full"
            );
            let last = &page.kvs[page.kvs.len() - 1];
            request.key = [&last.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.context("a page has no header")?.revision;
            }
            if !page.more {
                request = first_page.clone();
            }
        }
    }

    async fn open_renewals(&mut self, clients: usize) -> anyhow::Result<()> {
        for client in 0..clients {
            // etcd opens the response only with its first message.
            let (requests, outgoing) = mpsc::channel(1);
            requests.send(renewal_of(client)).await?;
            let responses = LeaseClient::new(self.next_channel())
                .lease_keep_alive(ReceiverStream::new(outgoing))
                .await?;
            let mut renewal = Renewal {
                requests,
                responses: responses.into_inner(),
            };
            renewal.receive().await?;
            self.renewals.push(Mutex::new(renewal));
        }
        Ok(())
    }

    /// Updates a key as Kubernetes does. If another client was faster, it tries again, and both
    /// count as one operation.
    async fn compare_and_put(&self, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        let known = &self.revisions[parts(&key)?.1 as usize];
        loop {
            let target_union = Some(TargetUnion::ModRevision(known.load(Ordering::Relaxed)));
            let compare = Compare {
                key: key.clone(),
                target: CompareTarget::Mod.into(),
                target_union,
                ..Compare::default()
            };
            let read = Op::RequestRange(RangeRequest {
                key: key.clone(),
                ..RangeRequest::default()
            });
            let txn = TxnRequest {
                compare: vec![compare],
                failure: vec![RequestOp {
                    request: Some(read),
                }],
                ..etcd::all_of([etcd::put(key.clone(), value.clone())])
            };
            let mut response = KvClient::new(self.next_channel())
                .txn(txn)
                .await?
                .into_inner();
            if response.succeeded {
                known.fetch_max(
                    response
                        .header
                        .context("the response has no header")?
                        .revision,
                    Ordering::Relaxed,
                );
                return Ok(());
            }
            let Some(OpResponse::ResponseRange(found)) =
                response.responses.pop().and_then(|op| op.response)
            else {
                anyhow::bail!("a failed transaction did not read the key");
            };
            known.fetch_max(
                found.kvs.first().context("a key is missing")?.mod_revision,
                Ordering::Relaxed,
            );
        }
    }
}

impl Target for Load {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> anyhow::Result<()> {
        match self.kind {
            Kind::Kubernetes if key != watchers::LAST_KEY => {
                let number = parts(&key)?.1 as usize;
                let object = edited(&self.originals[number % self.originals.len()], &value);
                self.compare_and_put(key, object).await
            }
            Kind::WholeValues if key != watchers::LAST_KEY => {
                self.compare_and_put(key, scrambled(&value)).await
            }
            Kind::Txn => self.compare_and_put(key, value).await,
            Kind::Renewal => {
                let mut renewal = self.renewals[client].lock().await;
                renewal.requests.send(renewal_of(client)).await?;
                renewal.receive().await
            }
            Kind::Empty => Ok(HealthClient::new(self.next_channel())
                .check(HealthCheckRequest::default())
                .await
                .map(drop)?),
            _ => Ok(KvClient::new(self.next_channel())
                .put(etcd::put(key, value))
                .await
                .map(drop)?),
        }
    }

    async fn get(&self, _: usize, first: Bytes) -> anyhow::Result<Option<usize>> {
        let mut request = RangeRequest::default();
        let mut expected = 1;
        if self.kind == Kind::Page {
            // The range ends with the page. etcd would walk a longer one to count it.
            let (prefix, number) = parts(&first)?;
            (request.range_end, request.limit, expected) =
                (key(prefix, number + PAGE_KEYS), PAGE_KEYS as i64, PAGE_KEYS);
        }
        let pairs = KvClient::new(self.next_channel())
            .range(RangeRequest {
                key: first,
                ..request
            })
            .await?
            .into_inner()
            .kvs;
        ensure!(
            pairs.len() as u64 == expected,
            "{} of {expected} keys were read",
            pairs.len()
        );
        Ok(pairs.last().map(|pair| pair.value.len()))
    }
}

impl Watchable for Load {
    /// A short round of one client has few puts.
    const TIME_EVERY: u64 = 3;

    async fn watch(
        &self,
        count: usize,
        inbox: &Inbox,
    ) -> anyhow::Result<JoinSet<anyhow::Result<Inbox>>> {
        let with_previous = self.kind.has_objects();
        let credentials = self.server.credentials();
        etcd::watch_all(
            &credentials,
            self.server.nodes(),
            count,
            inbox,
            with_previous,
        )
        .await
    }
}
