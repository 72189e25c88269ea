//! No response names a revision whose events its watcher still lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, ImportStep, Version, Versions};
use calamus_proto::etcd::mvccpb::KeyValue;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::stream::Responses;
use crate::layer::Command;
use crate::rig::{Rig, delete_prefix, put};
use crate::{Options, Permit};

/// The types of events. A filter has the number of the type that it drops.
const PUT: i32 = 0;
const DELETE: i32 = 1;

/// An event: its revision, its type and its key.
type Seen = (i64, i32, String);

struct Watcher {
    request: WatchCreateRequest,
    seen: Vec<Seen>,
    /// The newest revision of a header.
    told: i64,
}

/// One stream, whose responses it checks against the writes.
struct Client {
    requests: UnboundedSender<RequestUnion>,
    responses: Responses,
    asked: BTreeMap<i64, WatchCreateRequest>,
    watchers: BTreeMap<i64, Watcher>,
    history: Vec<Seen>,
    keys: BTreeSet<String>,
    revision: i64,
}

impl Watcher {
    fn check(&mut self, history: &[Seen], revision: i64) {
        let request = &self.request;
        let owed = history.iter().filter(|(at, kind, key)| {
            (request.start_revision..=revision).contains(at)
                && !request.filters.contains(kind)
                && key.as_bytes().starts_with(&request.key)
        });
        let last = self.seen.last();
        assert!(
            owed.eq(&self.seen),
            "revision {revision} after {last:?}, for {request:?}"
        );
        self.told = revision;
    }
}

impl Client {
    fn open(rig: &Rig) -> Client {
        let (requests, sent) = unbounded();
        let sent = sent.map(|request| WatchRequest {
            request_union: Some(request),
        });
        Client {
            requests,
            responses: super::start(&rig.etcd, Permit::default(), false, sent.map(Ok).boxed()),
            asked: BTreeMap::new(),
            watchers: BTreeMap::new(),
            history: Vec::new(),
            keys: BTreeSet::new(),
            revision: 1,
        }
    }

    fn send(&self, request: RequestUnion) {
        self.requests.unbounded_send(request).unwrap();
    }

    fn create(&mut self, request: WatchCreateRequest) {
        self.asked.insert(request.watch_id, request.clone());
        self.send(RequestUnion::CreateRequest(request));
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    async fn put(&mut self, rig: &Rig, prefix: &str, count: usize, value_bytes: usize) {
        let keys: Vec<String> = (0..count).map(|n| format!("{prefix}{n}")).collect();
        self.revision = rig.call(put(&keys, value_bytes)).await.unwrap();
        for key in keys {
            self.keys.insert(key.clone());
            self.history.push((self.revision, PUT, key));
        }
    }

    async fn delete(&mut self, rig: &Rig, prefix: &str) {
        self.revision = rig.call(delete_prefix(prefix)).await.unwrap();
        for key in self.keys.iter().filter(|key| key.starts_with(prefix)) {
            self.history.push((self.revision, DELETE, key.clone()));
        }
        self.keys.retain(|key| !key.starts_with(prefix));
    }

    async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(Duration::from_secs(120), self.responses.next());
        next.await.expect("the stream is silent").unwrap().unwrap()
    }

    /// Reads until each watcher has ended, starts in the future, or was told the newest revision.
    async fn read_all(&mut self) {
        let newest = self.revision;
        let waits = |one: &Watcher| one.request.start_revision <= newest && one.told < newest;
        while !self.asked.is_empty() || self.watchers.values().any(waits) {
            let response = self.next().await;
            self.check(response);
        }
    }

    fn check(&mut self, response: WatchResponse) {
        let id = response.watch_id;
        let revision = response.header.unwrap().revision;
        assert!(revision <= self.revision);
        if response.created {
            let mut request = self.asked.remove(&id).unwrap();
            if request.start_revision == 0 {
                request.start_revision = revision + 1;
            }
            let watcher = Watcher {
                request,
                seen: Vec::new(),
                told: 0,
            };
            self.watchers.insert(id, watcher);
            return;
        }
        if id == -1 {
            for watcher in self.watchers.values_mut() {
                watcher.check(&self.history, revision);
            }
            return;
        }

        let watcher = self.watchers.get_mut(&id).unwrap();
        for event in response.events {
            let pair = event.kv.unwrap();
            assert!(pair.mod_revision <= revision);
            let key = String::from_utf8(pair.key.into()).unwrap();
            watcher.seen.push((pair.mod_revision, event.r#type, key));
        }
        if response.compact_revision > 0 {
            assert_eq!(revision, 0);
        } else if !response.fragment {
            watcher.check(&self.history, revision);
        }
        if response.canceled {
            self.watchers.remove(&id);
        }
    }

    async fn act_at_random(&mut self, rig: &Rig, random: &mut SmallRng, step: i64) {
        let prefix = ["a", "b"][random.random_range(0..2)];
        match random.random_range(0..20) {
            0..4 => self.put(rig, prefix, 3, 200 << 10).await,
            4..7 => self.put(rig, prefix, 2, 600).await,
            7..9 => self.delete(rig, prefix).await,
            9..16 => {
                let start_revision = random.random_range(0..self.revision + 4);
                let mut request = watch(step, prefix, start_revision);
                request.fragment = random.random();
                request.prev_kv = random.random();
                if random.random_ratio(1, 3) {
                    request.filters.push(random.random_range(PUT..=DELETE));
                }
                self.create(request);
                if random.random_ratio(1, 3) {
                    self.cancel(step);
                }
            }
            16 => self.cancel(random.random_range(0..step)),
            17..19 => self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            _ => self.read_all().await,
        }
    }
}

fn watch(watch_id: i64, prefix: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        watch_id,
        key: prefix.to_owned().into(),
        range_end: format!("{prefix}~").into(),
        start_revision,
        progress_notify: true,
        ..WatchCreateRequest::default()
    }
}

async fn start(has_deltas: bool) -> Rig {
    let options = Options {
        progress_interval: Duration::from_millis(10),
        // Fragments then have 512 KiB.
        max_request_bytes: 0,
        ..Options::default()
    };
    Rig::start(options, has_deltas).await
}

#[tokio::test]
async fn a_watcher_has_exactly_its_events_up_to_the_revision_of_each_response() {
    for seed in 0..2 {
        println!("seed {seed}");
        let rig = start(seed % 2 == 1).await;
        let mut random = SmallRng::seed_from_u64(seed);
        let mut client = Client::open(&rig);
        rig.run(async {
            for step in 1..=60 {
                client.act_at_random(&rig, &mut random, step).await;
                if step == 20 {
                    // So many keys are deleted in parts.
                    client.put(&rig, "a", 600, 1).await;
                    client.delete(&rig, "a").await;
                }
                if step == 50 {
                    // A compaction under a half-sent response would end the stream.
                    client.read_all().await;
                    let compact = Command::Compact(client.revision / 3);
                    rig.call(compact).await.unwrap();
                }
            }
            client.read_all().await;
        })
        .await;
    }
}

#[tokio::test]
async fn streams_that_share_passes_and_have_crowded_rounds_miss_nothing() {
    for seed in 0..2 {
        println!("seed {seed}");
        let rig = start(seed % 2 == 1).await;
        let mut random = SmallRng::seed_from_u64(seed);
        let mut clients = [(); 3].map(|()| Client::open(&rig));
        rig.run(async {
            let mut watch_id = 0;
            for _ in 0..12 {
                let [writer, readers @ ..] = &mut clients;
                for _ in 0..4 {
                    let prefix = ["a", "ab", "b"][random.random_range(0..3)];
                    let value_bytes = [10, 600, 150 << 10][random.random_range(0..3)];
                    writer.put(&rig, prefix, 2, value_bytes).await;
                }
                for reader in readers {
                    reader.history = writer.history.clone();
                    reader.revision = writer.revision;
                }
                for client in &mut clients {
                    for _ in 0..3 {
                        watch_id += 1;
                        let prefix = ["a", "ab", "b", "c"][random.random_range(0..4)];
                        let start_revision = random.random_range(0..client.revision + 4);
                        client.create(watch(watch_id, prefix, start_revision));
                    }
                    client.cancel(random.random_range(0..=watch_id));
                    if random.random_ratio(1, 3) {
                        client.read_all().await;
                    }
                }
            }
            for client in &mut clients {
                client.read_all().await;
            }
        })
        .await;
    }
}

/// Imports one key for each of the revisions 2 to 9.
async fn import(rig: &Rig, compacted: i64, keep_revision: bool) {
    let mut versions = Versions::default();
    for revision in 2..=9 {
        let pair = KeyValue {
            key: format!("a{revision}").into(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        versions.versions.push(Version {
            kv: Some(pair),
            ..Version::default()
        });
    }
    let finish = Finish {
        revision: 9,
        compacted,
        keep_revision,
    };
    let begin = Step::Begin(Default::default());
    for step in [begin, Step::Versions(versions), Step::Finish(finish)] {
        let step = Some(step);
        let command = Command::Import(ImportStep { id: 1, step });
        rig.call(command).await.unwrap();
    }
}

#[tokio::test]
async fn a_watcher_does_not_continue_into_another_history() {
    for (was_used, compacted, keep_revision) in
        [(true, 0, true), (true, 0, false), (false, 7, true)]
    {
        let rig = start(false).await;
        let mut client = Client::open(&rig);
        rig.run(async {
            if was_used {
                client.put(&rig, "a", 1, 1).await;
                client.delete(&rig, "a").await;
            }
            client.create(WatchCreateRequest {
                progress_notify: false,
                ..watch(1, "a", 0)
            });
            assert!(client.next().await.created);
            import(&rig, compacted, keep_revision).await;
            let response = client.next().await;
            assert!(response.compact_revision > 0, "{response:?}");
        })
        .await;
    }
}
