//! One watch stream: its requests, its watchers, and the order of its responses.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use calamus_proto::etcd::mvccpb::Event;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::hub::{Mail, Mailbox, Token};
use crate::error::Refusal;
use crate::front::Etcd;
use crate::host::Permit;
use crate::span::Span;
use crate::store::{Change, Position};

/// A watcher that is behind gets about this much in one response, and reads at most sixteen times as much for it.
const RESPONSE_BYTES: usize = 1 << 20;
/// Up to so many new changes go out as one response for each revision, as etcd sends them. More share one.
const SEPARATE_CHANGES: usize = 8;
const MAX_WATCHERS: usize = 100_000;
/// The key and the range's end of a watcher together. No stored key has half of that.
const MAX_SPAN_BYTES: usize = 4 << 10;
/// The `watch_id` of a response that concerns no watcher, or all of them.
const NO_ID: i64 = -1;

pub(crate) type Responses = ReceiverStream<Result<WatchResponse, Status>>;

/// Serves a stream until its responses are dropped. The end of `requests` ends no watcher.
pub(crate) fn start(
    etcd: &Etcd,
    permit: Permit,
    requires_leader: bool,
    requests: BoxStream<'static, Result<WatchRequest, Status>>,
) -> Responses {
    let (out, responses) = mpsc::channel(SEPARATE_CHANGES);
    let (watchers, tokens, behind, mailbox) = Default::default();
    let (etcd, client) = (etcd.clone(), out.clone());
    let mut stream =
        WatchStream { etcd: etcd.clone(), permit, out, watchers, tokens, behind, mailbox, next_id: 0, progress: None };
    tokio::spawn(async move {
        let status = tokio::select! {
            () = client.closed() => return,
            status = etcd.stream_end(requires_leader) => status,
            Err(status) = stream.run(requests) => status,
        };
        drop(stream);
        let _ = client.send(Err(status)).await;
    });
    ReceiverStream::new(responses)
}

/// The events of `span` from a revision on, for this crate's own use. It ends if that revision is compacted.
pub(crate) fn changes_of(
    etcd: &Etcd,
    span: &Span,
    from: i64,
) -> impl Stream<Item = Result<Vec<Event>, Status>> + use<> {
    let (key, range_end) = (span.start.clone(), span.range_end());
    let create = WatchCreateRequest { key, range_end, start_revision: from, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let responses = start(etcd, Permit::default(), false, futures::stream::iter([Ok(request)]).boxed());
    let responses =
        tokio_stream::StreamExt::take_while(responses, |response| !response.as_ref().is_ok_and(|ok| ok.canceled));
    tokio_stream::StreamExt::filter_map(responses, |response| match response {
        Ok(response) => (!response.events.is_empty()).then_some(Ok(response.events)),
        Err(status) => Some(Err(status)),
    })
}

struct Watcher {
    request: WatchCreateRequest,
    id: i64,
    span: Span,
    /// It has been sent everything below this revision. While it is joined, the hub may be further.
    next: i64,
    is_joined: bool,
    /// It has had no event since the last periodic progress.
    is_idle: bool,
}

impl Watcher {
    fn wants(&self, change: &Change) -> bool {
        let filter = if change.new.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        !self.request.filters.contains(&filter.into())
    }

    /// Whether progress may name a revision that the hub has completed.
    fn has_reached(&self, revision: i64) -> bool {
        self.is_joined && self.next - 1 <= revision && self.request.start_revision <= revision
    }
}

struct WatchStream {
    etcd: Etcd,
    permit: Permit,
    out: mpsc::Sender<Result<WatchResponse, Status>>,
    watchers: BTreeMap<Token, Watcher>,
    tokens: HashMap<i64, Token>,
    behind: VecDeque<Token>,
    mailbox: Arc<Mailbox>,
    next_id: i64,
    /// The client has asked for progress when the node had this revision.
    progress: Option<i64>,
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.watchers.keys().for_each(|token| self.etcd.hub().end_watcher(*token));
    }
}

impl WatchStream {
    async fn run(&mut self, requests: BoxStream<'static, Result<WatchRequest, Status>>) -> Result<(), Status> {
        let mut requests = pin!(requests.chain(futures::stream::pending()));
        let (mailbox, mut moved, period) =
            (self.mailbox.clone(), self.etcd.hub().moved(), self.etcd.options().progress_interval);
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(request) = requests.next() => match request?.request_union {
                    Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
                    Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await?,
                    Some(RequestUnion::ProgressRequest(_)) => self.progress = Some(self.revision().await?),
                    None => {}
                },
                () = mailbox.arrived.notified() => self.deliver(mailbox.take()).await?,
                () = tokio::task::yield_now(), if !self.behind.is_empty() => self.catch_up().await?,
                _ = ticks.tick() => self.report_idle().await?,
                Ok(()) = moved.changed(), if self.progress.is_some() => {}
            }
            self.report_progress().await?;
        }
    }

    async fn revision(&self) -> Result<i64, Status> {
        Ok(self.etcd.snapshot(true).await?.state.revision)
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.etcd.header(revision), watch_id, ..WatchResponse::default() }
    }

    async fn send(&self, response: WatchResponse) -> Result<(), Status> {
        self.out.send(Ok(response)).await.map_err(|_| Status::cancelled("the client has gone"))
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        request.filters = [0, 1].into_iter().filter(|filter| request.filters.contains(filter)).collect();
        // A slice would keep the connection's whole buffer for as long as the watcher lives.
        (request.key, request.range_end) =
            (Bytes::copy_from_slice(&request.key), Bytes::copy_from_slice(&request.range_end));
        let (span, revision) = (Span::new(&request.key, &request.range_end), self.revision().await?);
        let refusal = match self.permit.check(|rights| rights.reads(&span)) {
            _ if request.start_revision < 0 => Status::from(Refusal::COMPACTED).message().to_owned(),
            Err(status) => reason_of(&self.etcd.refusal_of_watcher(status)?),
            Ok(_) if request.key.len() + request.range_end.len() > MAX_SPAN_BYTES => {
                reason_of(&Refusal::TOO_LARGE.into())
            }
            Ok(_) if span.is_empty() => "mvcc: watcher range is empty".to_owned(),
            Ok(_) if request.watch_id != 0 && self.tokens.contains_key(&request.watch_id) => {
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
            }
            Ok(_) if self.watchers.len() >= MAX_WATCHERS => format!("a stream has at most {MAX_WATCHERS} watchers"),
            Ok(_) => String::new(),
        };
        if !refusal.is_empty() {
            let response = self.response(NO_ID, revision);
            return self
                .send(WatchResponse { created: true, canceled: true, cancel_reason: refusal, ..response })
                .await;
        }
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.tokens.contains_key(id)).expect("the watchers are limited");
            self.next_id = id + 1;
        }
        let (token, next) = (
            self.etcd.hub().new_watcher(),
            if request.start_revision > 0 { request.start_revision } else { revision + 1 },
        );
        let is_joined = next > revision && self.etcd.hub().join(token, &span, (revision, next), &self.mailbox);
        self.behind.extend((!is_joined).then_some(token));
        self.tokens.insert(id, token);
        self.watchers.insert(token, Watcher { request, id, span, next, is_joined, is_idle: true });
        self.send(WatchResponse { created: true, ..self.response(id, revision) }).await
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        self.deliver(self.mailbox.take()).await?;
        let Some(token) = self.tokens.get(&id).copied() else { return Ok(()) };
        let response = self.response(id, self.revision().await?);
        self.end(token, response).await
    }

    /// Ends a watcher with its last response.
    async fn end(&mut self, token: Token, response: WatchResponse) -> Result<(), Status> {
        self.etcd.hub().end_watcher(token);
        self.watchers.remove(&token);
        self.tokens.remove(&response.watch_id);
        self.send(WatchResponse { canceled: true, ..response }).await
    }

    async fn deliver(&mut self, all: Vec<(Token, Mail)>) -> Result<(), Status> {
        for (token, mail) in all {
            let Some(watcher) = self.watchers.get_mut(&token) else { continue };
            let changes = match mail {
                Mail::Changes(changes) => changes,
                Mail::Behind(next) => {
                    (watcher.next, watcher.is_joined) = (next, false);
                    self.behind.push_back(token);
                    continue;
                }
            };
            let is_together =
                |a: &Arc<Change>, b: &Arc<Change>| changes.len() > SEPARATE_CHANGES || a.at.revision == b.at.revision;
            for part in changes.chunk_by(is_together) {
                let Some(watcher) = self.watchers.get(&token) else { break };
                let events = part.iter().filter(|change| watcher.wants(change));
                let events = events.map(|change| change.to_event(watcher.request.prev_kv)).collect();
                let through = part[part.len() - 1].at.revision;
                self.send_events(token, events, through, through).await?;
            }
        }
        Ok(())
    }

    /// Reads the next part of the log for the watcher whose turn it is.
    async fn catch_up(&mut self) -> Result<(), Status> {
        let Some((token, watcher)) =
            self.behind.pop_front().and_then(|token| Some((token, self.watchers.get(&token)?)))
        else {
            return Ok(());
        };
        let snapshot = self.etcd.snapshot(true).await?;
        let (current, oldest) = (snapshot.state.revision, snapshot.state.oldest());
        if watcher.next < oldest {
            let response = WatchResponse { compact_revision: oldest, ..self.response(watcher.id, 0) };
            return self.end(token, response).await;
        }
        let reader = Watcher { request: watcher.request.clone(), span: watcher.span.clone(), ..*watcher };
        let (events, through) = self
            .etcd
            .read(snapshot, move |view, _| {
                let (mut events, mut through, mut bytes, mut last) = (Vec::new(), current.max(reader.next - 1), 0, 0);
                view.changes(Position::start_of(reader.next), |change| {
                    let revision = change.at.revision;
                    if revision > current || revision > last && bytes >= 16 * RESPONSE_BYTES {
                        through = through.min(revision - 1);
                        return Ok(ControlFlow::Break(()));
                    }
                    let is_wanted = reader.span.contains(&change.key) && reader.wants(&change);
                    (last, bytes) = (revision, bytes + (change.bytes() + 64) * if is_wanted { 16 } else { 1 });
                    // The revision before the compacted one is gone, as far as clients know.
                    events.extend(is_wanted.then(|| change.to_event(reader.request.prev_kv && revision > oldest)));
                    Ok(ControlFlow::Continue(()))
                })?;
                Ok((events, through))
            })
            .await?;
        // Join before sending, or a busy hub would always be ahead.
        let watcher = self.watchers.get_mut(&token).expect("it was found");
        watcher.is_joined =
            through >= current && self.etcd.hub().join(token, &watcher.span, (current, through + 1), &self.mailbox);
        self.behind.extend((!watcher.is_joined).then_some(token));
        self.send_events(token, events, through, current).await
    }

    /// Sends all events of a watcher up to the revision `through`, unless its user has lost the right to them.
    async fn send_events(
        &mut self,
        token: Token,
        events: Vec<Event>,
        through: i64,
        revision: i64,
    ) -> Result<(), Status> {
        let watcher = self.watchers.get_mut(&token).expect("the caller has found it");
        watcher.next = through + 1;
        if events.is_empty() {
            return Ok(());
        }
        watcher.is_idle = false;
        let (id, limit) = (
            watcher.id,
            if watcher.request.fragment { self.etcd.options().max_request_bytes + (512 << 10) } else { usize::MAX },
        );
        if let Err(status) = self.permit.check(|rights| rights.reads(&watcher.span)) {
            return self.end(token, WatchResponse { cancel_reason: reason_of(&status), ..self.response(id, 0) }).await;
        }
        let (mut response, mut bytes) = (self.response(id, revision), 0);
        for event in events {
            let size = if limit < usize::MAX { event.encoded_len() + 64 } else { 0 };
            if bytes > 0 && bytes + size >= limit {
                let events = std::mem::take(&mut response.events);
                self.send(WatchResponse { fragment: true, events, ..response.clone() }).await?;
                bytes = 0;
            }
            bytes += size;
            response.events.push(event);
        }
        self.send(response).await
    }

    /// Delivers the mail, and returns the revision up to which the joined watchers have everything.
    async fn settle(&mut self) -> Result<i64, Status> {
        let (mail, revision) = self.etcd.hub().settle(&self.mailbox);
        self.deliver(mail).await.map(|()| revision)
    }

    /// Answers a request for progress, as soon as all watchers have the revision at which it came.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let Some(asked) = self.progress else { return Ok(()) };
        let revision = if self.watchers.is_empty() { asked } else { self.settle().await? };
        if self.watchers.values().any(|watcher| watcher.request.start_revision > asked.max(revision)) {
            // That could take for ever, so the client must ask again.
            self.progress = None;
        } else if revision >= asked && self.watchers.values().all(|watcher| watcher.has_reached(revision)) {
            self.progress = None;
            self.send(self.response(NO_ID, revision)).await?;
        }
        Ok(())
    }

    async fn report_idle(&mut self) -> Result<(), Status> {
        let revision = self.settle().await?;
        let asked = self.watchers.values_mut().filter(|watcher| watcher.request.progress_notify);
        let idle = asked.filter_map(|watcher| {
            (std::mem::replace(&mut watcher.is_idle, true) && watcher.has_reached(revision)).then_some(watcher.id)
        });
        for id in idle.collect::<Vec<_>>() {
            self.send(self.response(id, revision)).await?;
        }
        Ok(())
    }
}

/// An error as Go prints it. etcd's client compares this text to decide whether it signs in again.
fn reason_of(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
