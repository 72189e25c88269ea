//! Streams of watchers that lag, stall and resume.
//!
//! The revision in the header of a response claims that its watcher has all events up to there. So each
//! response is recorded with the revisions that it covers, and must have exactly their events. That
//! holds for progress and for a cancellation too.

use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use calamus_proto::etcd::mvccpb::Event;
use futures::channel::mpsc::{self, UnboundedSender};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::model::pair_of;
use super::{FIRST_REVISION, Load, all_keys, check_error, draw_span};
use crate::load::is_ending;
use crate::load::nodes::{CALL_LIMIT, any_address, endpoint_of};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

/// The `watch_id` of a response that concerns no watcher, or all of them.
const NO_ID: i64 = -1;
/// The windows of HTTP/2. With the small one, a client that stalls soon holds up its node.
const SMALL_WINDOW_BYTES: u32 = 2048;
const LARGE_WINDOW_BYTES: u32 = 1 << 20;

/// What a watcher has got for the revisions after `after`, up to `through`.
pub struct Delivery {
    pub watcher: WatchCreateRequest,
    pub after: i64,
    pub through: i64,
    pub events: Vec<Event>,
    /// The highest compaction that had been sent by then.
    pub perhaps_compacted: i64,
}

#[derive(Default)]
struct Watcher {
    request: WatchCreateRequest,
    /// It has all revisions up to this one. `None` until a watcher from the present is created.
    position: Option<i64>,
    is_created: bool,
    /// The events of an incomplete response.
    fragments: Vec<Event>,
}

impl Watcher {
    fn draw(load: &Load) -> Watcher {
        let (key, range_end) = draw_span();
        let filters: &[FilterType] =
            one_of(&[&[][..], &[], &[FilterType::Noput], &[FilterType::Nodelete]]);
        let past = load.records.lock().draw_past_revision();
        Watcher {
            request: WatchCreateRequest {
                key,
                range_end,
                filters: filters.iter().copied().map(i32::from).collect(),
                prev_kv: rand::random(),
                fragment: rand::random(),
                progress_notify: rand::random(),
                ..WatchCreateRequest::default()
            },
            position: one_of(&[None, Some(past - 1), Some(past)]),
            ..Watcher::default()
        }
    }
}

/// Some watchers, which move together from node to node.
pub struct Stream<'a> {
    load: &'a Load,
    /// `None` for the recorder's stream, which does nothing but follow.
    number: Option<usize>,
    watchers: Vec<Watcher>,
    last_id: i64,
    requests: Option<UnboundedSender<WatchRequest>>,
}

impl<'a> Stream<'a> {
    fn new(load: &'a Load, number: Option<usize>, watchers: Vec<Watcher>) -> Self {
        Stream {
            load,
            number,
            watchers,
            last_id: 0,
            requests: None,
        }
    }

    pub fn of_recorder(load: &'a Load) -> Self {
        let (key, range_end) = all_keys();
        let recorder = Watcher {
            request: WatchCreateRequest {
                key,
                range_end,
                prev_kv: true,
                ..WatchCreateRequest::default()
            },
            position: Some(FIRST_REVISION),
            ..Watcher::default()
        };
        Stream::new(load, None, vec![recorder])
    }

    pub fn draw(load: &'a Load, number: usize) -> Self {
        let watchers = (0..rand::random_range(1..=4)).map(|_| Watcher::draw(load));
        Stream::new(load, Some(number), watchers.collect())
    }

    /// Never returns.
    pub async fn follow(mut self) {
        loop {
            self.follow_one_node().await;
            self.requests = None;
            let may_lag = self.number.is_some() && !is_ending();
            sleep(time_between(50.0, if may_lag { 2500.0 } else { 200.0 })).await;
        }
    }

    /// Returns when the stream fails or is silent, or the client leaves it.
    async fn follow_one_node(&mut self) -> Option<()> {
        let (requests, outgoing) = mpsc::unbounded();
        self.requests = Some(requests);
        for place in 0..self.watchers.len() {
            self.create(place);
        }
        let has_small_window = self.number.is_some() && !is_ending() && rand::random();
        let window_bytes = if has_small_window {
            SMALL_WINDOW_BYTES
        } else {
            LARGE_WINDOW_BYTES
        };
        let endpoint = endpoint_of(&any_address()).initial_stream_window_size(window_bytes);
        let mut node = WatchClient::new(endpoint.connect_lazy());
        let opened = timeout(CALL_LIMIT, node.watch(outgoing)).await.ok()?;
        let mut responses = opened.ok()?.into_inner();

        let mut heard_at = Instant::now();
        let mut next_action = heard_at + time_between(100.0, 800.0);
        while !(has_small_window && is_ending()) {
            tokio::select! {
                response = responses.message() => {
                    self.take(response.inspect_err(check_error).ok()??)?;
                    heard_at = Instant::now();
                }
                () = sleep_until(heard_at + CALL_LIMIT) => return None,
                () = sleep_until(next_action), if self.number.is_some() => {
                    let stall = self.act()?;
                    sleep(stall).await;
                    heard_at += stall;
                    next_action = Instant::now() + time_between(100.0, 800.0);
                }
            }
        }
        None
    }

    /// Returns for how long the client reads nothing, or `None` if it leaves the node.
    fn act(&mut self) -> Option<Duration> {
        let action = if is_ending() {
            0
        } else {
            rand::random_range(0..10)
        };
        match action {
            0..4 => self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            4..7 => {
                let watcher = &self.watchers[rand::random_range(0..self.watchers.len())];
                let watch_id = watcher.request.watch_id;
                self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            }
            7..9 => return Some(time_between(300.0, 2500.0)),
            _ => return None,
        }
        Some(Duration::ZERO)
    }

    fn send(&self, request: RequestUnion) {
        let requests = self.requests.as_ref().expect("it has a stream");
        // If the stream has failed, its responses will say so.
        let _ = requests.unbounded_send(WatchRequest {
            request_union: Some(request),
        });
    }

    /// Starts a watcher after its position, with a new id.
    fn create(&mut self, place: usize) {
        self.last_id += 1;
        let watcher = &mut self.watchers[place];
        watcher.is_created = false;
        watcher.fragments.clear();
        watcher.request.watch_id = self.last_id;
        watcher.request.start_revision = watcher.position.map_or(0, |position| position + 1);
        let request = watcher.request.clone();
        self.send(RequestUnion::CreateRequest(request));
        // The answer must wait until this watcher has caught up.
        if self.number.is_some() && rand::random_bool(0.3) {
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
    }

    /// Returns `None` if the node has refused a watcher.
    fn take(&mut self, mut response: WatchResponse) -> Option<()> {
        if !response.cancel_reason.is_empty() {
            trace::note(format_args!("etcd's watcher is refused: {response:?}"));
            return None;
        }
        let revision = response.header.expect("it has a header").revision;
        self.load.records.lock().note_revision(revision);
        if response.watch_id == NO_ID {
            for place in 0..self.watchers.len() {
                if self.watchers[place].is_created {
                    self.advance(place, revision);
                }
            }
            trace::count("etcd's answers to requests for progress", 1);
            return Some(());
        }

        let mut ids = self.watchers.iter().map(|one| one.request.watch_id);
        let Some(place) = ids.position(|id| id == response.watch_id) else {
            trace::fail(format!(
                "etcd's watcher {} has ended, and is sent more",
                response.watch_id
            ));
        };
        let watcher = &mut self.watchers[place];
        watcher.fragments.append(&mut response.events);
        if response.created {
            watcher.is_created = true;
            watcher.position.get_or_insert(revision);
        } else if response.compact_revision > 0 {
            self.continue_after_compaction(place, response.compact_revision);
        } else if response.fragment {
            trace::count("etcd's fragments", 1);
        } else if response.canceled {
            require!(
                self.number.is_some(),
                "etcd's watch was cancelled: {response:?}"
            );
            self.advance(place, revision);
            self.watchers[place] = Watcher::draw(self.load);
            self.create(place);
        } else {
            self.advance(place, revision);
        }
        Some(())
    }

    fn continue_after_compaction(&mut self, place: usize, compacted: i64) {
        let watcher = &mut self.watchers[place];
        let needed = watcher.position.expect("it was created") + 1;
        let was_sent = self.load.records.lock().compactions.contains(&compacted);
        require!(
            was_sent && needed < compacted,
            "etcd's watcher needs revision {needed}, and is told of a compaction at {compacted}"
        );
        trace::count("etcd's watchers that were compacted", 1);
        watcher.position = Some(compacted - 1);
        self.create(place);
    }

    /// Records that the events which a watcher has collected are all up to `through`.
    fn advance(&mut self, place: usize, through: i64) {
        let watcher = &mut self.watchers[place];
        let after = watcher.position.expect("it was created");
        let events = std::mem::take(&mut watcher.fragments);
        for event in &events {
            let revision = pair_of(event).mod_revision;
            require!(
                after < revision && revision <= through,
                "etcd's watcher has got revision {revision} after {after}, in a response up to {through}"
            );
        }
        watcher.position = Some(after.max(through));

        let mut records = self.load.records.lock();
        let Some(number) = self.number else {
            for event in events {
                let revision = records.recorded.entry(pair_of(&event).mod_revision);
                let (_, recorded) = revision.or_insert_with(|| (Instant::now(), Vec::new()));
                recorded.push(event);
            }
            return;
        };
        if after < through {
            trace::count("etcd's events for further watchers", events.len() as u64);
            let delivery = Delivery {
                watcher: watcher.request.clone(),
                after,
                through,
                events,
                perhaps_compacted: records.perhaps_compacted(),
            };
            records.deliveries.push(delivery);
        }
        let positions = self.watchers.iter().map(|one| one.position);
        records.reached[number] = positions.min().flatten().unwrap_or_default();
    }
}
