//! A watcher moves between its stream, the replay and the hub.
//!
//! The background task does not run here. The tests take each step of the hub and of the replay
//! themselves, so they choose how far each of them is behind the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::hub::Read;
use super::mailbox::MAIL_LIFE;
use super::stream::Responses;
use crate::layer::Command;
use crate::rig::{Rig, put};
use crate::store::{Budget, State};
use crate::{Options, Permit};

const NO_ID: i64 = -1;
const NEVER: Duration = Duration::from_secs(86_400);

struct Watcher {
    key: &'static str,
    /// The first revision that it needs.
    start: i64,
    seen: Vec<i64>,
    /// The newest revision of a header.
    told: i64,
}

impl Watcher {
    /// Checks that it has exactly its events up to the revision of a header.
    fn tell(&mut self, revision: i64, writes: &[(i64, &str)]) {
        assert!(revision >= self.told, "{revision} follows {}", self.told);
        self.told = revision;
        let mut owed = Vec::new();
        for (at, key) in writes {
            if *key == self.key && (self.start..=revision).contains(at) {
                owed.push(*at);
            }
        }
        assert_eq!(self.seen, owed, "from {} to {revision}", self.start);
    }
}

/// One stream, whose responses it checks against the writes.
struct Bed {
    rig: Rig,
    requests: UnboundedSender<RequestUnion>,
    responses: Responses,
    watchers: BTreeMap<i64, Watcher>,
    last_id: i64,
    writes: Vec<(i64, &'static str)>,
    revision: i64,
    /// The revision of each response without events, by its `watch_id`.
    progress: BTreeMap<i64, Vec<i64>>,
    /// What the hub has read, and has yet to hand out.
    reading: Option<Read>,
    /// All mail is stale at this time.
    later: Instant,
}

impl Bed {
    async fn start(progress_interval: Duration) -> Bed {
        let options = Options {
            progress_interval,
            ..Options::default()
        };
        let rig = Rig::start(options, true).await;
        let (requests, sent) = unbounded();
        let sent = sent.map(|request| WatchRequest {
            request_union: Some(request),
        });
        Bed {
            responses: super::start(&rig.etcd, Permit::default(), false, sent.map(Ok).boxed()),
            rig,
            requests,
            watchers: BTreeMap::new(),
            last_id: 0,
            writes: Vec::new(),
            revision: 1,
            progress: BTreeMap::new(),
            reading: None,
            later: Instant::now(),
        }
    }

    async fn stop(self) {
        self.rig.etcd.node().shutdown(false).await.unwrap();
    }

    async fn put(&mut self, keys: &[&'static str]) {
        self.revision = self.rig.call(put(keys, 1)).await.unwrap();
        for key in keys {
            self.writes.push((self.revision, key));
        }
    }

    fn send(&self, request: RequestUnion) {
        self.requests.unbounded_send(request).unwrap();
    }

    /// Creates a watcher, and returns its id.
    async fn watch(&mut self, key: &'static str, start_revision: i64) -> i64 {
        self.last_id += 1;
        let mut start = start_revision;
        if start == 0 {
            start = self.revision + 1;
        }
        let watcher = Watcher {
            key,
            start,
            seen: Vec::new(),
            told: 0,
        };
        self.send(RequestUnion::CreateRequest(WatchCreateRequest {
            watch_id: self.last_id,
            key: key.into(),
            start_revision,
            progress_notify: true,
            ..WatchCreateRequest::default()
        }));
        let created = self.next_creation().await;
        assert_eq!(created.watch_id, self.last_id);
        assert_eq!(created.header.unwrap().revision, self.revision);
        self.watchers.insert(self.last_id, watcher);
        self.last_id
    }

    async fn cancel(&mut self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        // The stream refuses this watcher once it has handled the cancellation.
        self.send(RequestUnion::CreateRequest(WatchCreateRequest {
            start_revision: -1,
            ..WatchCreateRequest::default()
        }));
        assert!(self.next_creation().await.canceled);
        assert!(!self.watchers.contains_key(&watch_id));
    }

    /// Lets the stream deliver its mail and place its order. Any cancellation does that.
    async fn deliver(&mut self) {
        self.cancel(i64::MAX).await;
    }

    async fn ask_for_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        self.deliver().await;
    }

    fn take_progress(&mut self, id: i64) -> Vec<i64> {
        self.progress.remove(&id).unwrap_or_default()
    }

    async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(Duration::from_secs(120), self.responses.next());
        next.await.expect("the stream is silent").unwrap().unwrap()
    }

    async fn next_creation(&mut self) -> WatchResponse {
        loop {
            let response = self.next().await;
            if response.created {
                return response;
            }
            self.check(response);
        }
    }

    /// Waits until a whole periodic report has begun and ended. The watcher `id` is in each.
    async fn await_report(&mut self, id: i64) {
        self.deliver().await;
        self.take_progress(id);
        let two_reports = async {
            while self.progress.get(&id).map_or(0, Vec::len) < 2 {
                let response = self.next().await;
                self.check(response);
            }
        };
        let reported = tokio::time::timeout(Duration::from_secs(120), two_reports).await;
        reported.expect("the reports leave the watcher out");
    }

    fn check(&mut self, response: WatchResponse) {
        let id = response.watch_id;
        let revision = response.header.unwrap().revision;
        assert!(revision <= self.revision);
        if response.events.is_empty() && !response.canceled {
            self.progress.entry(id).or_default().push(revision);
        }
        if id == NO_ID {
            for watcher in self.watchers.values_mut() {
                assert!(revision + 1 >= watcher.start, "it would resume too early");
                watcher.tell(revision, &self.writes);
            }
            return;
        }
        let watcher = self.watchers.get_mut(&id).unwrap();
        for event in response.events {
            watcher.seen.push(event.kv.unwrap().mod_revision);
        }
        if response.compact_revision > 0 {
            assert!(watcher.start.max(watcher.told + 1) < response.compact_revision);
        } else {
            let least = (watcher.start - 1).min(self.revision);
            assert!(revision >= least || response.canceled, "{revision}");
            watcher.tell(revision, &self.writes);
        }
        if response.canceled {
            self.watchers.remove(&id);
        }
    }

    /// Lets the hub read up to so many revisions, unless it is reading. It refuses watchers of
    /// `unseen` further ones, as it does if its snapshot is newer than theirs.
    fn begin_read(&mut self, revisions: i64, unseen: i64) {
        if self.reading.is_some() {
            return;
        }
        let hub = self.rig.etcd.hub();
        let Some(from) = hub.next_to_read() else {
            return;
        };
        let snapshot = self.rig.etcd.applied().unwrap();
        let state = State {
            revision: self.revision.min(from.revision + revisions - 1),
            ..snapshot.state.clone()
        };
        assert!(hub.begin_read(from, state.revision + unseen));
        let budget = Budget::unlimited();
        self.reading = Some(hub.read(&snapshot.view(&budget), &state, from).unwrap());
    }

    fn hand_out(&mut self) {
        if let Some(read) = self.reading.take() {
            self.rig.etcd.hub().hand_out(read);
        }
    }

    /// The stream cannot run meanwhile, so its letters grow by a run for each revision.
    fn read_each(&mut self, revisions: i64) {
        self.hand_out();
        for _ in 0..revisions {
            self.begin_read(1, 0);
            self.hand_out();
        }
    }

    async fn replay(&self) {
        let etcd = &self.rig.etcd;
        etcd.replay().serve_with_one_pass(etcd).await;
    }

    fn set_aside(&mut self) {
        self.later = self.later.max(Instant::now()) + MAIL_LIFE;
        let hub = self.rig.etcd.hub();
        let mailboxes: Vec<_> = hub.mailboxes.lock().values().cloned().collect();
        hub.set_aside_stale(&mailboxes[0], self.later);
    }

    /// Gives each watcher all of its events. None may start after the newest revision.
    async fn catch_up(&mut self) {
        for _ in 0..self.watchers.len() + 2 {
            self.hand_out();
            self.begin_read(self.revision, 0);
            self.hand_out();
            self.deliver().await;
            self.replay().await;
        }
        self.ask_for_progress().await;
        assert_eq!(self.take_progress(NO_ID).last(), Some(&self.revision));
        assert_eq!(self.rig.etcd.hub().behind(), 0);
    }
}

#[tokio::test]
async fn no_order_of_the_steps_loses_or_repeats_an_event() {
    for seed in 0..3 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut bed = Bed::start(NEVER).await;
        for step in 1..=400 {
            let key = ["a", "b"][random.random_range(0..2)];
            match random.random_range(0..20) {
                0..3 => bed.put(&[key]).await,
                3 => bed.put(&["a", "b"]).await,
                4..6 if bed.watchers.len() < 5 => {
                    let start = bed.revision + random.random_range(-4..3);
                    bed.watch(key, start.max(0)).await;
                }
                4..7 => {
                    let id = bed.last_id - random.random_range(0..8);
                    bed.cancel(id).await;
                }
                7..9 => bed.begin_read(random.random_range(1..4), random.random_range(0..2)),
                9..11 => bed.hand_out(),
                11..13 => bed.read_each(3),
                13..16 => bed.replay().await,
                16 => bed.ask_for_progress().await,
                _ => bed.deliver().await,
            }
            if random.random_ratio(1, 3) {
                bed.set_aside();
            }
            if step == 300 {
                let compact = Command::Compact(bed.revision - 1);
                bed.rig.call(compact).await.unwrap();
            }
            if step % 100 == 0 {
                bed.put(&["a"]).await;
                bed.put(&["b"]).await;
                bed.catch_up().await;
            }
        }
        bed.stop().await;
    }
}

#[tokio::test]
async fn a_watcher_gets_again_what_was_set_aside_from_the_replay_and_from_the_hub() {
    let mut bed = Bed::start(NEVER).await;
    bed.put(&["a"]).await;
    let id = bed.watch("a", 2).await;
    bed.deliver().await;
    bed.replay().await;
    bed.set_aside();
    bed.catch_up().await;

    for _ in 0..3 {
        bed.put(&["a"]).await;
    }
    bed.read_each(3);
    bed.set_aside();
    bed.deliver().await;
    assert_eq!(bed.watchers[&id].seen, [2]);
    bed.catch_up().await;
    assert_eq!(bed.watchers[&id].seen, [2, 3, 4, 5]);
    bed.stop().await;
}

#[tokio::test]
async fn a_watcher_that_the_hub_refuses_continues_in_the_replay() {
    let mut bed = Bed::start(NEVER).await;
    bed.watch("b", 0).await;
    bed.put(&["a"]).await;
    bed.begin_read(1, 1);
    let ids = [bed.watch("a", 0).await, bed.watch("a", 2).await];
    for _ in 0..2 {
        bed.deliver().await;
        bed.replay().await;
    }
    bed.deliver().await;
    assert_eq!(bed.rig.etcd.hub().behind(), 2);
    bed.put(&["a"]).await;
    bed.catch_up().await;
    assert_eq!(bed.watchers[&ids[0]].seen, [3]);
    assert_eq!(bed.watchers[&ids[1]].seen, [2, 3]);
    bed.stop().await;
}

#[tokio::test]
async fn requested_progress_waits_for_the_hub_and_for_each_watcher() {
    let mut bed = Bed::start(NEVER).await;
    bed.watch("a", 0).await;
    bed.put(&["a"]).await;
    bed.put(&["b"]).await;
    bed.ask_for_progress().await;
    for expected in [vec![], vec![3]] {
        bed.read_each(1);
        bed.deliver().await;
        assert_eq!(bed.take_progress(NO_ID), expected);
    }

    bed.watch("b", 2).await;
    bed.ask_for_progress().await;
    assert!(bed.take_progress(NO_ID).is_empty());
    // The replay takes this watcher beyond the hub.
    bed.put(&["b"]).await;
    bed.replay().await;
    bed.deliver().await;
    assert!(bed.take_progress(NO_ID).is_empty());
    bed.read_each(1);
    bed.deliver().await;
    assert_eq!(bed.take_progress(NO_ID), [4]);
    bed.stop().await;
}

#[tokio::test]
async fn periodic_progress_leaves_out_a_watcher_that_is_behind_the_hub_or_beyond_it() {
    let mut bed = Bed::start(Duration::from_millis(5)).await;
    let idle = bed.watch("idle", 0).await;
    bed.put(&["a"]).await;
    bed.read_each(1);
    let behind = bed.watch("a", 2).await;
    bed.put(&["a"]).await;
    let newer = bed.watch("a", 0).await;
    let future = bed.watch("a", 9).await;
    bed.await_report(idle).await;
    bed.replay().await;
    for _ in 0..2 {
        bed.await_report(idle).await;
    }
    for id in [behind, newer, future] {
        assert!(bed.take_progress(id).is_empty(), "watcher {id}");
    }

    bed.read_each(1);
    bed.await_report(behind).await;
    assert_eq!(bed.take_progress(newer).last(), Some(&3));
    assert!(bed.take_progress(future).is_empty());
    bed.stop().await;
}

#[tokio::test]
async fn a_cancellation_names_the_last_revision_that_its_watcher_has_in_full() {
    let mut bed = Bed::start(NEVER).await;
    let joined = bed.watch("a", 0).await;
    for key in ["a", "a", "b", "a"] {
        bed.put(&[key]).await;
    }
    let behind = bed.watch("a", 3).await;
    let future = bed.watch("a", 9).await;
    bed.read_each(3);
    for (watch_id, expected) in [(joined, 4), (behind, 2), (future, 5)] {
        bed.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        while bed.watchers.contains_key(&watch_id) {
            let response = bed.next().await;
            if response.canceled {
                assert_eq!(response.header.unwrap().revision, expected);
            }
            bed.check(response);
        }
    }
    bed.stop().await;
}
