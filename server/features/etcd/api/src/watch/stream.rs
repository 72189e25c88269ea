//! One watch stream: its requests, its watchers, and the order of its responses.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use calamus_engine::limits::tuned;
use calamus_memory::{Account, OwnBody, Reservation};
use calamus_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use calamus_proto::etcd::mvccpb::Event;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::batch::Batch;
use super::hub::Candidate;
use super::mailbox::{Mail, Mailbox, Round, Run};
use super::outlet::{Outlet, Way};
use super::pass::{Order, Wanted};
use super::subscription::{Subscription, Token};
use crate::error::Refusal;
use crate::front::Etcd;
use crate::host::Permit;
use crate::span::Span;

/// Up to so many new changes go out as one response for each revision, as etcd sends them. More
/// share one.
const SEPARATE_CHANGES: usize = 8;
/// Larger changes share a response too.
const SEPARATE_BYTES: usize = 128 << 10;
/// A round with so many letters is *crowded*. Each response costs the client and the node far more
/// than an event within it. So such a round has one response for each letter, and the next one waits
/// a moment, in which its letters grow.
const CROWDED_LETTERS: usize = 16;
const PAUSE_PER_LETTER: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// A stream lets other tasks run after so many requests, because a client may send thousands at once.
const REQUESTS_PER_TURN: u64 = 16;
const MAX_WATCHERS: usize = 100_000;
/// What a watcher takes without its keys.
const WATCHER_BYTES: usize = 768;
/// The key and the range's end of a watcher together. No stored key has half of that.
const MAX_SPAN_BYTES: usize = 4 << 10;
/// The `watch_id` of a response that concerns no watcher, or all of them.
const NO_ID: i64 = -1;
const NO_MEMORY: &str = "this node has no memory for another watcher of this client or database; \
                         watch ranges instead of single keys, or raise --memory-mib";

pub(crate) type Responses = ReceiverStream<Result<WatchResponse, Status>>;

type Requests = BoxStream<'static, Result<WatchRequest, Status>>;

/// Serves a stream of whole responses until they are dropped. The end of `requests` ends no
/// watcher.
pub(crate) fn start(
    etcd: &Etcd,
    permit: Permit,
    requires_leader: bool,
    requests: Requests,
) -> Responses {
    let (sender, responses) = mpsc::channel(SEPARATE_CHANGES);
    spawn(
        Outlet::new(etcd, Account::default(), Way::Whole(sender)),
        permit,
        requires_leader,
        requests,
    );
    ReceiverStream::new(responses)
}

/// Like [`start`], within the memory of `account`.
pub(crate) fn start_paced(
    etcd: &Etcd,
    permit: Permit,
    account: Account,
    requires_leader: bool,
    requests: Requests,
) -> OwnBody {
    let (way, body) = Way::paced();
    spawn(
        Outlet::new(etcd, account, way),
        permit,
        requires_leader,
        requests,
    );
    body
}

fn spawn(out: Outlet, permit: Permit, requires_leader: bool, requests: Requests) {
    let etcd = out.etcd.clone();
    let client = out.way.clone();
    etcd.hub().new_stream(&out.mailbox);
    let mut stream = WatchStream {
        etcd: etcd.clone(),
        permit,
        mailbox: out.mailbox.clone(),
        out,
        watchers: BTreeMap::new(),
        watcher_bytes: 0,
        watcher_memory: Reservation::default(),
        tokens: HashMap::new(),
        behind: Vec::new(),
        has_order: false,
        paused_until: None,
        next_id: 0,
        handled: 0,
        progress: None,
    };
    tokio::spawn(async move {
        let status = tokio::select! {
            () = client.closed() => return,
            status = etcd.stream_end(requires_leader) => status,
            Err(status) = stream.run(requests) => status,
        };
        drop(stream);
        client.fail(status).await;
    });
}

/// The events of `span` from a revision on, for this crate's own use. It ends if that revision is
/// compacted.
pub(crate) fn changes_of(
    etcd: &Etcd,
    span: &Span,
    from: i64,
) -> impl Stream<Item = Result<Vec<Event>, Status>> + use<> {
    let key = span.start.clone();
    let range_end = span.range_end();
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision: from,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let responses = start(
        etcd,
        Permit::default(),
        false,
        futures::stream::iter([Ok(request)]).boxed(),
    );
    let responses = tokio_stream::StreamExt::take_while(responses, |response| {
        !response.as_ref().is_ok_and(|ok| ok.canceled)
    });
    tokio_stream::StreamExt::filter_map(responses, |response| match response {
        Ok(response) => (!response.events.is_empty()).then_some(Ok(response.events)),
        Err(status) => Some(Err(status)),
    })
}

struct Watcher {
    subscription: Arc<Subscription>,
    id: i64,
    start_revision: i64,
    wants_progress: bool,
    memory_bytes: usize,
    /// It has been sent everything below this revision. While it is joined, the hub may be further.
    next: i64,
    is_joined: bool,
    /// It has had no event since the last periodic progress.
    is_idle: bool,
}

impl Watcher {
    /// Whether progress may name a revision that the hub has completed.
    fn has_reached(&self, revision: i64) -> bool {
        self.is_joined && self.next - 1 <= revision && self.start_revision <= revision
    }
}

/// The memory of a watcher, with its entries in the hub.
fn memory_of(request: &WatchCreateRequest) -> usize {
    WATCHER_BYTES + 2 * request.key.len() + request.range_end.len()
}

struct WatchStream {
    etcd: Etcd,
    permit: Permit,
    out: Outlet,
    watchers: BTreeMap<Token, Watcher>,
    watcher_bytes: usize,
    watcher_memory: Reservation,
    tokens: HashMap<i64, Token>,
    /// The watchers for the next order, from the one that has waited longest.
    behind: Vec<Token>,
    /// The replay has an order of this stream, or its mail has not all been delivered.
    has_order: bool,
    /// The end of the pause after a crowded round.
    paused_until: Option<Instant>,
    mailbox: Arc<Mailbox>,
    next_id: i64,
    /// The number of requests so far.
    handled: u64,
    /// The client has asked for progress when the node had this revision.
    progress: Option<i64>,
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.etcd.hub().end_stream(&self.mailbox);
        for watcher in self.watchers.values() {
            self.etcd.hub().end_watcher(&watcher.subscription);
        }
    }
}

impl WatchStream {
    async fn run(&mut self, requests: Requests) -> Result<(), Status> {
        let mut requests = pin!(requests.chain(futures::stream::pending()));
        let mailbox = self.mailbox.clone();
        let mut moved = self.etcd.hub().moved();
        let period = self.etcd.options().progress_interval;
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(request) = requests.next() => self.handle(request?).await?,
                () = next_round(&mailbox, self.paused_until) => self.deliver_round().await?,
                _ = ticks.tick() => self.report_idle().await?,
                Ok(()) = moved.changed(), if self.progress.is_some() => {}
            }
            self.report_progress().await?;
            self.place_order();
        }
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        self.permit.note_message();
        self.handled += 1;
        if self.handled.is_multiple_of(REQUESTS_PER_TURN) {
            tokio::task::yield_now().await;
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await?,
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress = Some(self.revision().await?);
            }
            None => {}
        }
        Ok(())
    }

    async fn revision(&self) -> Result<i64, Status> {
        Ok(self.etcd.snapshot(true).await?.state.revision)
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: self.etcd.header(revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    async fn send(&self, response: WatchResponse) -> Result<(), Status> {
        self.out.send(response).await
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        // A slice would keep the connection's whole buffer for as long as the watcher lives.
        request.key = Bytes::copy_from_slice(&request.key);
        request.range_end = Bytes::copy_from_slice(&request.range_end);
        let span = Span::new(&request.key, &request.range_end);

        let revision = self.revision().await?;
        if let Some(cancel_reason) = self.admit(&request, &span)? {
            let response = WatchResponse {
                created: true,
                canceled: true,
                cancel_reason,
                ..self.response(NO_ID, revision)
            };
            return self.send(response).await;
        }
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..)
                .find(|id| !self.tokens.contains_key(id))
                .expect("the watchers are limited");
            self.next_id = id + 1;
        }
        let subscription = Arc::new(self.subscribe(&request, span));
        let token = subscription.token;
        let next = if request.start_revision > 0 {
            request.start_revision
        } else {
            revision + 1
        };
        let candidate = Candidate {
            subscription: &subscription,
            mailbox: &self.mailbox,
            seen: revision,
            from: next,
        };
        let is_joined = next > revision && self.etcd.hub().join(candidate, |joined| joined);
        if !is_joined {
            self.behind.push(token);
        }
        self.tokens.insert(id, token);
        self.watchers.insert(
            token,
            Watcher {
                subscription,
                id,
                start_revision: request.start_revision,
                wants_progress: request.progress_notify,
                memory_bytes: memory_of(&request),
                next,
                is_joined,
                is_idle: true,
            },
        );
        self.send(WatchResponse {
            created: true,
            ..self.response(id, revision)
        })
        .await
    }

    fn subscribe(&self, request: &WatchCreateRequest, span: Span) -> Subscription {
        let mut subscription = Subscription::new(self.etcd.hub().new_watcher(), span);
        subscription.wants_puts = !request.filters.contains(&FilterType::Noput.into());
        subscription.wants_deletes = !request.filters.contains(&FilterType::Nodelete.into());
        subscription.wants_previous = request.prev_kv;
        if request.fragment {
            let fragment_bytes = self.etcd.options().max_request_bytes + (512 << 10);
            subscription.fragment_bytes = Some(tuned("etcd.fragment_bytes", fragment_bytes));
        }
        subscription
    }

    /// Reserves the memory of a new watcher, or returns the reason with which it is cancelled.
    fn admit(
        &mut self,
        request: &WatchCreateRequest,
        span: &Span,
    ) -> Result<Option<String>, Status> {
        let checked = self.permit.check(|rights| rights.reads(span));
        if request.start_revision < 0 {
            return Ok(Some(Status::from(Refusal::COMPACTED).message().to_owned()));
        }
        if let Err(status) = checked {
            let refusal = self.etcd.refusal_of_watcher(status)?;
            return Ok(Some(reason_of(&refusal)));
        }
        if request.key.len() + request.range_end.len() > MAX_SPAN_BYTES {
            return Ok(Some(reason_of(&Refusal::TOO_LARGE.into())));
        }
        if span.is_empty() {
            return Ok(Some("mvcc: watcher range is empty".to_owned()));
        }
        if request.watch_id != 0 && self.tokens.contains_key(&request.watch_id) {
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            return Ok(Some(reason.to_owned()));
        }
        if self.watchers.len() >= MAX_WATCHERS {
            let reason = format!("a stream has at most {MAX_WATCHERS} watchers");
            return Ok(Some(reason));
        }

        let watcher_bytes = self.watcher_bytes + memory_of(request);
        let account = &self.out.account;
        let covered = account.cover_lasting(&mut self.watcher_memory, watcher_bytes);
        if covered.is_err() {
            return Ok(Some(NO_MEMORY.to_owned()));
        }
        self.watcher_bytes = watcher_bytes;
        Ok(None)
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        let settled = self.settle().await?;
        let Some(token) = self.tokens.get(&id).copied() else {
            return Ok(());
        };
        let watcher = &self.watchers[&token];
        let mut reached = watcher.next - 1;
        if watcher.is_joined {
            reached = reached.max(settled);
        }
        // The watcher may start in the future.
        let response = self.response(id, reached.min(self.revision().await?));
        self.end(token, response).await
    }

    /// Ends a watcher with its last response.
    async fn end(&mut self, token: Token, response: WatchResponse) -> Result<(), Status> {
        if let Some(watcher) = self.watchers.remove(&token) {
            self.etcd.hub().end_watcher(&watcher.subscription);
            self.watcher_bytes -= watcher.memory_bytes;
            let account = &self.out.account;
            let shrunk = account.cover_lasting(&mut self.watcher_memory, self.watcher_bytes);
            debug_assert!(shrunk.is_ok(), "less always fits");
        }
        self.tokens.remove(&response.watch_id);
        assert_eq!(
            self.tokens.len(),
            self.watchers.len(),
            "each watcher has one id"
        );
        assert!(
            !self.watchers.is_empty() || self.watcher_bytes == 0,
            "each watcher returns its memory"
        );
        self.send(WatchResponse {
            canceled: true,
            ..response
        })
        .await
    }

    /// Asks the replay for the next part of the log, if any watcher is behind.
    fn place_order(&mut self) {
        if self.has_order || self.behind.is_empty() {
            return;
        }
        let mut watchers = Vec::new();
        for token in std::mem::take(&mut self.behind) {
            if let Some(watcher) = self.watchers.get(&token) {
                watchers.push(Wanted {
                    subscription: watcher.subscription.clone(),
                    from: watcher.next,
                });
            }
        }
        if watchers.is_empty() {
            return;
        }
        self.has_order = true;
        self.etcd.replay().place(Order {
            mailbox: self.mailbox.clone(),
            account: self.out.account.clone(),
            watchers,
        });
    }

    async fn deliver_round(&mut self) -> Result<(), Status> {
        let round = self.mailbox.round();
        self.paused_until = None;
        if round.letters >= CROWDED_LETTERS {
            let letters = u32::try_from(round.letters).unwrap_or(u32::MAX);
            let pause = (PAUSE_PER_LETTER * letters).min(LONGEST_PAUSE);
            self.paused_until = Some(Instant::now() + pause);
        }
        self.deliver(round).await
    }

    async fn deliver(&mut self, round: Round) -> Result<(), Status> {
        let is_crowded = round.letters >= CROWDED_LETTERS;
        while let Some(mail) = self.mailbox.pop(round) {
            match mail {
                Mail::Changes(token, runs) => self.send_changes(token, runs, is_crowded).await?,
                Mail::Replayed {
                    token,
                    from,
                    batch,
                    has_joined,
                } => {
                    self.assert_is_ordered_from(token, from);
                    self.note_place(token, has_joined);
                    self.send_events(token, *batch).await?;
                }
                Mail::Behind(token, next) => {
                    self.note_place(token, false);
                    if let Some(watcher) = self.watchers.get_mut(&token) {
                        debug_assert!(
                            next >= watcher.next,
                            "a watcher that falls behind gets no revision again"
                        );
                        watcher.next = next;
                    }
                }
                Mail::Compacted(token, oldest) => self.end_compacted(token, oldest).await?,
                Mail::OrderEnded(result) => {
                    result?;
                    self.has_order = false;
                }
            }
        }
        Ok(())
    }

    /// A result for any other revision would leave a gap, or repeat events.
    fn assert_is_ordered_from(&self, token: Token, from: i64) {
        let Some(watcher) = self.watchers.get(&token) else {
            return;
        };
        assert!(
            self.has_order && !watcher.is_joined,
            "a watcher has one source at a time"
        );
        assert_eq!(from, watcher.next, "a replay begins where its watcher is");
    }
    /// Notes that a watcher is joined, or else that it belongs into the next order.
    fn note_place(&mut self, token: Token, is_joined: bool) {
        let Some(watcher) = self.watchers.get_mut(&token) else {
            return;
        };
        watcher.is_joined = is_joined;
        if !is_joined {
            self.behind.push(token);
        }
    }

    async fn end_compacted(&mut self, token: Token, oldest: i64) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(&token) else {
            return Ok(());
        };
        assert!(
            watcher.next < oldest,
            "a watcher ends as compacted only if it needs such a revision"
        );
        let response = WatchResponse {
            compact_revision: oldest,
            ..self.response(watcher.id, 0)
        };
        self.end(token, response).await
    }

    async fn send_changes(
        &mut self,
        token: Token,
        runs: Vec<Run>,
        is_crowded: bool,
    ) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(&token) else {
            return Ok(());
        };
        assert!(
            watcher.is_joined,
            "only a joined watcher gets changes from the hub"
        );
        // Batches can give their changes up, so only a small mail is split: its later parts wait here.
        let is_split = !is_crowded && is_small(&runs);
        let batches = into_batches(&watcher.subscription, runs, is_split);
        let mut later_events: usize = batches.iter().map(Batch::events).sum();
        for batch in batches {
            later_events -= batch.events();
            self.mailbox.unsent.store(later_events, Relaxed);
            self.send_events(token, batch).await?;
        }
        Ok(())
    }

    /// Sends a batch, unless the watcher's user has lost the right to it.
    async fn send_events(&mut self, token: Token, batch: Batch) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get_mut(&token) else {
            return Ok(());
        };
        debug_assert!(
            batch.continues_at(watcher.next),
            "a watcher gets each revision once, and no header is below its events"
        );
        watcher.next = batch.through + 1;
        if batch.is_empty() {
            return Ok(());
        }
        watcher.is_idle = false;
        let id = watcher.id;
        let span = &watcher.subscription.span;
        if let Err(status) = self.permit.check(|rights| rights.reads(span)) {
            // The rights could not be read. A client resumes after an error, but a cancellation
            // is final.
            if status.code() == Code::Unavailable {
                return Err(status);
            }
            drop(batch);
            let response = WatchResponse {
                cancel_reason: reason_of(&status),
                ..self.response(id, 0)
            };
            return self.end(token, response).await;
        }
        let head = self.response(id, batch.through);
        self.out.send_batch(head, batch).await
    }

    /// Delivers the mail, and returns the revision up to which the joined watchers have everything.
    async fn settle(&mut self) -> Result<i64, Status> {
        let (round, revision) = self.etcd.hub().settle(&self.mailbox);
        self.deliver(round).await?;
        Ok(revision)
    }

    /// Answers a request for progress, as soon as all watchers have the revision at which it came.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let Some(asked) = self.progress else {
            return Ok(());
        };
        let revision = if self.watchers.is_empty() {
            asked
        } else {
            self.settle().await?
        };
        let starts_later = |watcher: &Watcher| watcher.start_revision > asked.max(revision);
        if self.watchers.values().any(starts_later) {
            // That could take for ever, so the client must ask again.
            self.progress = None;
            return Ok(());
        }
        let has_reached = |watcher: &Watcher| watcher.has_reached(revision);
        if revision >= asked && self.watchers.values().all(has_reached) {
            self.progress = None;
            self.send(self.response(NO_ID, revision)).await?;
        }
        Ok(())
    }

    async fn report_idle(&mut self) -> Result<(), Status> {
        let revision = self.settle().await?;
        let mut idle = Vec::new();
        for watcher in self.watchers.values_mut() {
            if !watcher.wants_progress {
                continue;
            }
            if watcher.is_idle && watcher.has_reached(revision) {
                idle.push(watcher.id);
            }
            watcher.is_idle = true;
        }
        for id in idle {
            self.send(self.response(id, revision)).await?;
        }
        Ok(())
    }
}

/// Waits for the end of a pause, and then for mail.
async fn next_round(mailbox: &Mailbox, paused_until: Option<Instant>) {
    if let Some(end) = paused_until
        && Instant::now() < end
    {
        sleep_until(end).await;
    }
    mailbox.arrived.notified().await;
}

fn is_small(runs: &[Run]) -> bool {
    let changes: usize = runs.iter().map(|run| run.len()).sum();
    if changes > SEPARATE_CHANGES {
        return false;
    }
    let all = runs.iter().flat_map(|run| run.iter());
    let bytes: usize = all.map(|shared| shared.change.bytes()).sum();
    bytes <= SEPARATE_BYTES
}

/// One batch for each revision if the mail `is_split`, and otherwise one for all.
fn into_batches(subscription: &Arc<Subscription>, runs: Vec<Run>, is_split: bool) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut batch = Batch::new(subscription.clone(), 0);
    for shared in runs.iter().flat_map(|run| run.iter()) {
        if is_split && !batch.is_empty() && shared.revision() > batch.through {
            let next = Batch::new(subscription.clone(), 0);
            batches.push(std::mem::replace(&mut batch, next));
        }
        batch.through = shared.revision();
        batch.add(shared, usize::MAX);
    }
    batches.push(batch);
    batches
}

/// An error as Go prints it. etcd's client compares this text to decide whether it signs in again.
fn reason_of(status: &Status) -> String {
    format!(
        "rpc error: code = {:?} desc = {}",
        status.code(),
        status.message()
    )
}
