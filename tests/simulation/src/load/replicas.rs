//! Writers, and a reader on each node. No read may miss a write that was acknowledged before the
//! age that it claims. `sites::rescue` looks for the writes that the database lacks at the end.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_client::{Client, Op, Options, ScanOptions, Txn};
use calamus_proto::MAX_AGE_METADATA;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Consistency, GetRequest, ReadPoint};
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use super::{PATIENCE, is_ending};
use crate::cluster::Member;
use crate::kernel;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

pub const TREE: &str = "numbered";
const READ_LIMIT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Acknowledged {
    pub key: String,
    at: Duration,
    pub txn_id: u64,
    pub timeline: u64,
}

static ACKNOWLEDGED: Mutex<Vec<Acknowledged>> = Mutex::new(Vec::new());
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// Writes until the run ends, and then once more: the client must have followed its cluster.
pub async fn write(client: Client) {
    while !is_ending() {
        let _ = write_once(&client).await;
        sleep(time_between(30.0, 300.0)).await;
    }
    if let Err(error) = write_once(&client).await {
        trace::fail(format!("a client has not followed its cluster: {error}"));
    }
}

/// Like [`write()`], with a client that connects among the faults.
pub async fn write_to(addresses: Vec<String>) {
    loop {
        match Client::connect(&addresses, Options::default()).await {
            Ok(client) => return write(client).await,
            Err(_) => sleep(time_between(30.0, 300.0)).await,
        }
    }
}

async fn write_once(client: &Client) -> Result<(), String> {
    let write = put(client).await?;
    ACKNOWLEDGED.lock().push(write);
    Ok(())
}

/// Writes a key that no database has had.
pub async fn put(client: &Client) -> Result<Acknowledged, String> {
    let key = format!("write {}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
    let put = Txn::new().then(Op::put(TREE, &key, "")).idempotent();
    let done = client.txn(put).await.map_err(|error| error.to_string())?;
    Ok(Acknowledged {
        key,
        at: kernel::now(),
        txn_id: done.txn_id,
        timeline: done.timeline,
    })
}

pub fn channel_to(node: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address()));
    endpoint.expect("an address").connect_lazy()
}

pub async fn read(node: &'static Member) {
    let mut channel = channel_to(node);
    while !is_ending() {
        let allowed_ms = one_of(&[None, Some(0), Some(300), Some(2000)]);
        let read = read_once(node, channel.clone(), allowed_ms);
        if timeout(READ_LIMIT, read).await.is_err() {
            channel = channel_to(node);
        }
        sleep(time_between(100.0, 600.0)).await;
    }
}

/// Once all other members are fenced, a linearizable read has the one `timeline`, or is refused.
pub async fn read_last(node: &Member, timeline: u64, must_answer: bool) {
    let name = &node.name;
    let deadline = kernel::now() + PATIENCE;
    loop {
        let read = read_once(node, channel_to(node), Some(0));
        if let Ok(Some(point)) = timeout(READ_LIMIT, read).await {
            require!(
                point.timeline == timeline,
                "{name} serves a timeline that has ended"
            );
            return;
        }
        if !must_answer {
            return;
        }
        require!(
            kernel::now() < deadline,
            "{name} answers no linearizable read"
        );
        sleep(time_between(100.0, 600.0)).await;
    }
}

/// Reads with this limit of age, or else locally. Returns `None` if the read fails.
async fn read_once(node: &Member, channel: Channel, allowed_ms: Option<u64>) -> Option<ReadPoint> {
    let mut request = Request::new(GetRequest {
        tree: TREE.to_owned(),
        key: "any".into(),
        ..GetRequest::default()
    });
    match allowed_ms {
        None => request.get_mut().set_consistency(Consistency::Local),
        Some(0) => {}
        Some(millis) => {
            request
                .metadata_mut()
                .insert(MAX_AGE_METADATA, u64::into(millis));
        }
    }
    let began = kernel::now();
    let process = node.state().process;
    let answer = KvClient::new(channel).get(request).await.ok()?;
    let point = answer.into_inner().read_point.expect("each read has one");
    if let Some(millis) = allowed_ms {
        check_age(&point, began, Duration::from_millis(millis));
    }
    // A member only estimates the age of a local read.
    let is_replica = node.role().is_some_and(|role| role.is_replica);
    if is_replica && node.state().process == process {
        check_age(&point, began, Duration::from_micros(point.age_micros));
        trace::count("reads on replicas", 1);
    }
    Some(point)
}

fn check_age(point: &ReadPoint, began: Duration, age: Duration) {
    let due = began.saturating_sub(age);
    let acknowledged = ACKNOWLEDGED.lock();
    let newest = acknowledged
        .iter()
        .filter(|write| write.at < due && write.timeline == point.timeline)
        .max_by_key(|write| write.txn_id);
    if let Some(write) = newest {
        require!(
            point.txn_id >= write.txn_id,
            "a read on {} at {began:?} claims an age of {age:?} and has txn {}, but txn {} was acknowledged at {:?}",
            point.node,
            point.txn_id,
            write.txn_id,
            write.at
        );
    }
}

/// The acknowledged writes that the cluster lacks.
pub async fn missing_writes(client: &Client) -> Vec<Acknowledged> {
    let writes = ACKNOWLEDGED.lock().clone();
    missing_among(client, writes).await
}

/// Those of `writes` that the client's database lacks.
pub async fn missing_among(client: &Client, mut writes: Vec<Acknowledged>) -> Vec<Acknowledged> {
    let scan = async {
        client
            .scan(TREE, ScanOptions::default())
            .await?
            .try_collect::<Vec<_>>()
            .await
    };
    let entries = scan
        .await
        .unwrap_or_else(|error| trace::fail(format!("the writes cannot be read: {error}")));
    let present: BTreeSet<_> = entries.into_iter().map(|entry| entry.key).collect();
    writes.retain(|write| !present.contains(write.key.as_bytes()));
    writes
}
