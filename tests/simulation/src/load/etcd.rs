//! Puts, reads and a watch through etcd's API, each on a random node.
//!
//! Every put has a value of its own and makes one revision. The watch must deliver all revisions in
//! order, and its events must explain every answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::{PATIENCE, insist, is_ending};
use crate::cluster::{cluster, wait_until};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// The revision of an empty database.
const FIRST_REVISION: i64 = 1;
const CALL_LIMIT: Duration = Duration::from_millis(1500);

/// An answer says that at this revision, the key had this value.
#[derive(Debug)]
struct Answer {
    revision: i64,
    key: Bytes,
    value: Option<Bytes>,
    /// Whether the revision is the one that wrote the value.
    is_put: bool,
}

#[derive(Default)]
struct Records {
    channels: BTreeMap<String, Channel>,
    answers: Vec<Answer>,
    /// The key and the value of each revision that the watch has delivered.
    events: BTreeMap<i64, (Bytes, Bytes)>,
    /// The highest revision that any client has seen.
    newest: i64,
    values_so_far: u64,
}

impl Records {
    fn any_node(&mut self) -> Channel {
        self.channel_to(one_of(&cluster().addresses()))
    }

    fn channel_to(&mut self, address: String) -> Channel {
        let channel = self.channels.entry(address).or_insert_with_key(|address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            endpoint.expect("it is an address").connect_lazy()
        });
        channel.clone()
    }

    fn last_watched(&self) -> i64 {
        let last = self.events.last_key_value();
        last.map_or(FIRST_REVISION, |(revision, _)| *revision)
    }
}

pub async fn run() {
    let records = Mutex::new(Records::default());
    let call_and_wait = async {
        tokio::join!(call(&records), call(&records));
        call_each_node(&records).await;
        let has_all = || {
            let records = records.lock();
            records.last_watched() >= records.newest
        };
        wait_until(
            "etcd's watch has delivered the last revision",
            PATIENCE,
            has_all,
        )
        .await;
    };
    let watch_for_ever = async {
        loop {
            watch(&records).await;
            sleep(time_between(50.0, 200.0)).await;
        }
    };
    tokio::select! {
        () = call_and_wait => {}
        () = watch_for_ever => {}
    }
    compare(&records.lock());
}

async fn call(records: &Mutex<Records>) {
    while !is_ending() {
        let node = records.lock().any_node();
        // Among faults, a call may get no answer.
        let _ = call_once(records, node, rand::random()).await;
        sleep(time_between(100.0, 500.0)).await;
    }
}

/// In a healthy cluster, each node must answer a put and a read.
async fn call_each_node(records: &Mutex<Records>) {
    for address in cluster().addresses() {
        // An old connection may lead to a machine that has lost its power since.
        records.lock().channels.remove(&address);
        let node = records.lock().channel_to(address);
        for is_put in [true, false] {
            insist("a call of etcd's API", || {
                call_once(records, node.clone(), is_put)
            })
            .await;
        }
    }
}

async fn call_once(
    records: &Mutex<Records>,
    node: Channel,
    is_put: bool,
) -> Result<(), &'static str> {
    let key = Bytes::from(one_of(&KEYS));
    let node = KvClient::new(node);
    let seen_before = records.lock().newest;
    let answer = if is_put {
        records.lock().values_so_far += 1;
        // The history stores the long values as deltas, or in parts before a short one.
        let width = if rand::random() { 1200 } else { 0 };
        let value = Bytes::from(format!("{:<width$}", records.lock().values_so_far));
        timeout(CALL_LIMIT, put(node, key, value)).await
    } else {
        timeout(CALL_LIMIT, get(node, key)).await
    };
    let answer = answer.ok().flatten().ok_or("it has no answer")?;
    require!(
        answer.revision >= seen_before + i64::from(answer.is_put),
        "etcd's API has answered {answer:?} after revision {seen_before} was seen"
    );
    let mut records = records.lock();
    records.newest = records.newest.max(answer.revision);
    records.answers.push(answer);
    Ok(())
}

async fn put(mut node: KvClient<Channel>, key: Bytes, value: Bytes) -> Option<Answer> {
    let request = PutRequest {
        key: key.clone(),
        value: value.clone(),
        ..PutRequest::default()
    };
    let response = node.put(request).await.ok()?.into_inner();
    Some(Answer {
        revision: response.header.expect("it has a header").revision,
        key,
        value: Some(value),
        is_put: true,
    })
}

async fn get(mut node: KvClient<Channel>, key: Bytes) -> Option<Answer> {
    let request = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    let response = node.range(request).await.ok()?.into_inner();
    Some(Answer {
        revision: response.header.expect("it has a header").revision,
        key,
        value: response.kvs.first().map(|pair| pair.value.clone()),
        is_put: false,
    })
}

/// Continues the watch on one node, until that fails or is silent.
async fn watch(records: &Mutex<Records>) -> Option<()> {
    let create = WatchCreateRequest {
        key: "a".into(),
        range_end: "z".into(),
        start_revision: records.lock().last_watched() + 1,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut node = WatchClient::new(records.lock().any_node());
    let opened = timeout(CALL_LIMIT, node.watch(requests)).await.ok()?.ok()?;
    let mut responses = opened.into_inner();
    loop {
        let response = timeout(CALL_LIMIT, responses.next()).await.ok()??.ok()?;
        require!(
            !response.canceled,
            "etcd's watch was cancelled: {response:?}"
        );
        let mut records = records.lock();
        for event in response.events {
            let pair = event.kv.expect("each event has its key");
            let last = records.last_watched();
            require!(
                pair.mod_revision == last + 1,
                "etcd's watch has delivered revision {} after {last}",
                pair.mod_revision
            );
            records.newest = records.newest.max(pair.mod_revision);
            records
                .events
                .insert(pair.mod_revision, (pair.key, pair.value));
        }
    }
}

fn compare(records: &Records) {
    let mut values = BTreeSet::new();
    for (_, value) in records.events.values() {
        require!(
            values.insert(value),
            "the put of {value:?} through etcd's API ran twice"
        );
    }
    for answer in &records.answers {
        let mut earlier = records.events.range(..=answer.revision).rev();
        let written = earlier.find(|(_, (key, _))| *key == answer.key);
        let value = written.map(|(_, (_, value))| value);
        let is_own_revision = written.is_some_and(|(revision, _)| *revision == answer.revision);
        require!(
            value == answer.value.as_ref() && (is_own_revision || !answer.is_put),
            "etcd's API has answered {answer:?}, but its watch has delivered {written:?}"
        );
    }
    trace::count("etcd's revisions", records.events.len() as u64);
}
