//! A writer, and a reader on each node. No read may miss a write that was acknowledged before the
//! age that it claims. Each acknowledged write ends in the database or in a file of lost ones.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_client::{Client, Op, ScanOptions, Txn};
use calamus_disk::OpenMode;
use calamus_proto::MAX_AGE_METADATA;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Consistency, GetRequest, ReadPoint};
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use super::is_ending;
use crate::cluster::{Member, cluster};
use crate::kernel;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const TREE: &str = "numbered";
const FIRST_TIMELINE: u64 = 1;

struct Acknowledged {
    key: String,
    at: Duration,
    txn_id: u64,
    timeline: u64,
}

static ACKNOWLEDGED: Mutex<Vec<Acknowledged>> = Mutex::new(Vec::new());

/// Writes until the run ends, and then once more: the client must have followed its cluster.
pub async fn write(client: Client) {
    for number in 0.. {
        let is_last = is_ending();
        let key = format!("write {number}");
        match client
            .txn(Txn::new().then(Op::put(TREE, &key, "")).idempotent())
            .await
        {
            Ok(done) => ACKNOWLEDGED.lock().push(Acknowledged {
                key,
                at: kernel::now(),
                txn_id: done.txn_id,
                timeline: done.timeline,
            }),
            Err(error) => {
                require!(!is_last, "a client has not followed its cluster: {error}");
            }
        }
        if is_last {
            return;
        }
        sleep(time_between(30.0, 300.0)).await;
    }
}

pub async fn read(node: &'static Member) {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address())).expect("an address");
    let mut channel = endpoint.connect_lazy();
    while !is_ending() {
        if timeout(Duration::from_secs(2), read_once(channel.clone()))
            .await
            .is_err()
        {
            channel = endpoint.connect_lazy();
        }
        sleep(time_between(100.0, 600.0)).await;
    }
}

async fn read_once(channel: Channel) {
    let mut request = Request::new(GetRequest {
        tree: TREE.to_owned(),
        key: "any".into(),
        ..GetRequest::default()
    });
    let allowed_ms = one_of(&[None, Some(0), Some(300), Some(2000)]);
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
    let Ok(answer) = KvClient::new(channel).get(request).await else {
        return;
    };
    let point = answer.into_inner().read_point.unwrap_or_default();
    if let Some(millis) = allowed_ms {
        check_age(&point, began, Duration::from_millis(millis));
    }
    // A member only estimates the age of a local read.
    let is_always_replica = cluster().machines.iter().any(|node| {
        node.name == point.node
            && node
                .state()
                .replica_flags
                .as_ref()
                .is_some_and(|flags| !flags.contains("--standby"))
    });
    if is_always_replica {
        check_age(&point, began, Duration::from_micros(point.age_micros));
        trace::count("reads on replicas", 1);
    }
}

fn check_age(point: &ReadPoint, began: Duration, age: Duration) {
    let due = began.saturating_sub(age);
    let acknowledged = ACKNOWLEDGED.lock();
    let newest = acknowledged
        .iter()
        .rfind(|write| write.at < due && write.timeline == point.timeline);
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

/// The keys in a node's files of lost transactions.
pub fn saved_keys(node: &Member) -> Vec<String> {
    let directory = node.state().directory();
    let mut keys = Vec::new();
    for path in directory.lost_files().expect("the disk works") {
        let file = directory
            .disk
            .open(&path, OpenMode::Read)
            .expect("it is listed");
        let mut text = vec![0; file.len().expect("the disk works") as usize];
        file.read_exact_at(&mut text, 0).expect("the disk works");
        for line in serde_json::Deserializer::from_slice(&text).into_iter::<serde_json::Value>() {
            keys.extend(
                line.expect("the file is JSON")["key"]
                    .as_str()
                    .map(str::to_owned),
            );
        }
    }
    keys
}

/// `saved` is `None` if a node has kept its old database, because it could not save everything.
pub async fn check_writes(client: &Client, saved: Option<BTreeSet<String>>) {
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
    for write in ACKNOWLEDGED.lock().iter() {
        if present.contains(write.key.as_bytes()) {
            continue;
        }
        let is_saved = saved
            .as_ref()
            .is_none_or(|saved| saved.contains(&write.key));
        require!(
            write.timeline == FIRST_TIMELINE && is_saved,
            "the acknowledged txn {} is gone",
            write.txn_id
        );
        trace::count("writes that a promotion has lost, and a node has kept", 1);
    }
}
