//! Kubernetes' updates and their watcher, and puts beside watchers that they do not match.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_harness::Node;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::calamus;

/// A prime above any number of keys, so that steps of this size visit them all, out of order.
const STRIDE: u64 = 2_654_435_761;
/// The most that etcd's API allows by default.
const PUTS_A_TRANSACTION: usize = 128;
const BYTES_A_TRANSACTION: usize = 256 << 10;
const WATCHERS_A_STREAM: u64 = 10_000;
const IDLE_PREFIX: &str = "/registry/configmaps/namespace-";
/// The text of an object repeats these words, as the names of its fields do.
const WORDS: [&str; 6] = [
    "name",
    "image",
    "f:status",
    "containers",
    "lastTransitionTime",
    "kubernetes.io/",
];

pub async fn connect(node: &Node) -> Result<Channel> {
    Ok(calamus::endpoint(node.address())?.connect().await?)
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..PutRequest::default()
    }
}

/// Writes until a few writes have succeeded. Valgrind translates code when it first runs, so on a
/// busy machine the first ones may time out.
pub async fn warm_up(channel: &Channel) -> Result<()> {
    let put = put("/warm-up".into(), vec![7; super::LARGE_BYTES].into());
    let txn = TxnRequest {
        success: vec![operation(Request::RequestPut(put))],
        ..TxnRequest::default()
    };
    let mut kv = KvClient::new(channel.clone());
    let mut successes = 0;
    let mut failures = 0;
    while successes < 3 {
        match kv.txn(txn.clone()).await {
            Ok(_) => successes += 1,
            Err(status) if status.code() == Code::Unavailable && failures < 10 => failures += 1,
            Err(status) => return Err(status.into()),
        }
    }
    Ok(())
}

/// The objects of one size.
pub struct Objects {
    prefix: String,
    template: Vec<u8>,
    /// The revision of each object's last change.
    revisions: Vec<Cell<i64>>,
    updates: u64,
}

impl Objects {
    pub async fn create(channel: &Channel, value_bytes: usize, keys: u64) -> Result<Objects> {
        let mut random = SmallRng::seed_from_u64(1);
        let mut template = Vec::new();
        while template.len() < value_bytes {
            let word = WORDS[random.random_range(0..WORDS.len())];
            template.extend(format!("{word}:{:x},", random.random::<u32>()).bytes());
        }
        template.truncate(value_bytes);
        let mut objects = Objects {
            prefix: format!("/registry/objects-of-{value_bytes}/"),
            template,
            revisions: Vec::new(),
            updates: 0,
        };

        let mut kv = KvClient::new(channel.clone());
        let numbers: Vec<u64> = (0..keys).collect();
        for numbers in numbers.chunks(PUTS_A_TRANSACTION.min(BYTES_A_TRANSACTION / value_bytes)) {
            let mut txn = TxnRequest::default();
            for &number in numbers {
                let put = put(objects.key(number), objects.value(0));
                txn.success.push(operation(Request::RequestPut(put)));
            }
            let header = kv.txn(txn).await?.into_inner().header;
            let revision = header.context("the answer has no header")?.revision;
            let revisions = numbers.iter().map(|_| Cell::new(revision));
            objects.revisions.extend(revisions);
        }
        Ok(objects)
    }

    fn key(&self, number: u64) -> Bytes {
        let namespace = number / 100;
        format!("{}namespace-{namespace:05}/object-{number:08}", self.prefix).into()
    }

    /// Two versions differ in three places. The text between the last two moves by a few bytes, and
    /// the length stays the same.
    fn value(&self, revision: i64) -> Bytes {
        let stamp = format!("{:08}", revision % 100_000_000);
        let quarter = self.template.len() / 4;
        let shift = revision as usize % 4;
        let mut value = self.template.clone();
        value.copy_within(2 * quarter..3 * quarter, 2 * quarter + shift);
        for start in [quarter, 2 * quarter, 3 * quarter] {
            value[start..][..stamp.len()].copy_from_slice(stamp.as_bytes());
        }
        value.into()
    }

    /// Sends so many updates. Each client has objects of its own, so all compares hold.
    pub async fn update(&mut self, channel: &Channel, clients: u64, updates: u64) -> Result<()> {
        let keys = self.revisions.len() as u64;
        let turns = self.updates..self.updates + updates;
        self.updates = turns.end;
        let objects = &*self;
        let client = async |client| {
            let mut kv = KvClient::new(channel.clone());
            for turn in turns.clone().filter(|turn| turn % keys % clients == client) {
                objects
                    .update_one(&mut kv, turn % keys * STRIDE % keys)
                    .await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..clients).map(client)).await?;
        Ok(())
    }

    /// As the API server does: it compares the revision and puts, and otherwise gets the object.
    async fn update_one(&self, kv: &mut KvClient<Channel>, number: u64) -> Result<()> {
        let key = self.key(number);
        let revision = &self.revisions[number as usize];
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision.get())),
            ..Compare::default()
        };
        let put = put(key.clone(), self.value(revision.get()));
        let get = RangeRequest {
            key,
            ..RangeRequest::default()
        };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![operation(Request::RequestPut(put))],
            failure: vec![operation(Request::RequestRange(get))],
        };
        let answer = kv.txn(txn).await?.into_inner();
        ensure!(answer.succeeded, "the compare of object {number} failed");
        revision.set(answer.header.context("the answer has no header")?.revision);
        Ok(())
    }
}

/// A watch stream.
pub struct Watcher {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watcher {
    /// Watches the changes of all objects after their creation.
    pub async fn start(channel: &Channel, objects: &Objects) -> Result<Watcher> {
        let created = objects.revisions.last().map_or(0, Cell::get);
        let mut watcher = Watcher::open(channel).await?;
        watcher.ask(&objects.prefix, created + 1)?;
        watcher.created().await?;
        Ok(watcher)
    }

    async fn open(channel: &Channel) -> Result<Watcher> {
        let (requests, queued) = mpsc::unbounded_channel();
        let responses = WatchClient::new(channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .watch(UnboundedReceiverStream::new(queued))
            .await?
            .into_inner();
        Ok(Watcher {
            requests,
            responses,
        })
    }

    /// Asks for the events of a prefix that ends with a slash, and for their previous values.
    fn ask(&self, prefix: &str, start_revision: i64) -> Result<()> {
        let create = WatchCreateRequest {
            key: prefix.to_owned().into(),
            range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
            start_revision,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        Ok(self.requests.send(WatchRequest { request_union })?)
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        let response = self.responses.message().await?;
        let response = response.context("the watch has ended")?;
        let reason = &response.cancel_reason;
        ensure!(!response.canceled, "a watcher was cancelled: {reason}");
        Ok(response)
    }

    async fn created(&mut self) -> Result<()> {
        ensure!(self.next().await?.created, "an idle watcher got an event");
        Ok(())
    }

    /// Waits for exactly so many events.
    pub async fn receive(&mut self, events: u64) -> Result<()> {
        let mut received = 0;
        while received < events {
            received += self.next().await?.events.len() as u64;
        }
        ensure!(received == events, "{received} events instead of {events}");
        Ok(())
    }
}

/// Watchers of different prefixes, in which nothing changes.
pub struct IdleWatchers {
    channel: Channel,
    streams: Vec<Watcher>,
    count: u64,
}

fn idle_prefix(number: u64) -> String {
    format!("{IDLE_PREFIX}{number:08}/")
}

impl IdleWatchers {
    pub fn new(channel: &Channel) -> IdleWatchers {
        IdleWatchers {
            channel: channel.clone(),
            streams: Vec::new(),
            count: 0,
        }
    }

    pub async fn grow_to(&mut self, count: u64) -> Result<()> {
        while self.count < count {
            let numbers = self.count..count.min(self.count + WATCHERS_A_STREAM);
            self.count = numbers.end;
            let mut stream = Watcher::open(&self.channel).await?;
            for number in numbers.clone() {
                stream.ask(&idle_prefix(number), 0)?;
            }
            for _ in numbers {
                stream.created().await?;
            }
            self.streams.push(stream);
        }
        Ok(())
    }

    /// Fails unless the last watcher gets an event in its range, and had none before.
    pub async fn verify(&mut self) -> Result<()> {
        let key = Bytes::from(idle_prefix(self.count - 1) + "object");
        let mut kv = KvClient::new(self.channel.clone());
        kv.put(put(key.clone(), Bytes::new())).await?;
        let stream = self.streams.last_mut().context("there is no watcher")?;
        let events = stream.next().await?.events;
        let first = events.first().and_then(|event| event.kv.as_ref());
        ensure!(
            first.is_some_and(|pair| pair.key == key),
            "an idle watcher got a wrong response"
        );
        Ok(())
    }
}

/// Puts keys that sort between the prefixes of so many idle watchers, one after the other.
pub async fn put_between_ranges(channel: &Channel, watchers: u64, puts: u64) -> Result<()> {
    /// So few that the warm-up creates them all, and each load only overwrites.
    const KEYS: u64 = 16;
    let mut kv = KvClient::new(channel.clone());
    let value = Bytes::from(vec![7; super::SMALL_BYTES]);
    for turn in 0..puts {
        let neighbour = turn % KEYS * watchers / KEYS;
        let key = format!("{IDLE_PREFIX}{neighbour:08}-unwatched/object");
        kv.put(put(key.into(), value.clone())).await?;
    }
    Ok(())
}
