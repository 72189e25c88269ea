//! Checks the responses of one watch stream against the model's history.
//!
//! A response must hold exactly the watcher's events up to the revision of its last one. That
//! single rule finds events that are missed, doubled, out of order or wrong, and revisions that are
//! split.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;

use crate::allowances::Allowances;
use crate::api::*;
use crate::model::Store;
use crate::show::{Counts, brief, difference};

/// What the check of one server needs and records.
#[derive(Default)]
pub struct Judge {
    pub allowances: Allowances,
    pub counts: Counts,
}

struct Watcher {
    request: WatchCreateRequest,
    span: Span,
    /// The first revision that is neither delivered nor covered by progress.
    next: i64,
    /// The node knew of this revision when it got the request.
    known_revision: i64,
    /// The node knew of this compaction when it got the request.
    known_compacted: i64,
    fragments: Vec<Event>,
    cancelling: bool,
}

/// The watchers of one stream.
#[derive(Default)]
pub struct Ledger {
    /// Asked for and not yet answered, in order.
    pending: VecDeque<Watcher>,
    watchers: BTreeMap<i64, Watcher>,
    /// Ended by compaction. A server may still answer their cancellation.
    compacted: BTreeSet<i64>,
    /// Where the server's search for a free id begins.
    pub next_id: i64,
    /// The newest revision of an answer to a progress request.
    pub progress: i64,
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

impl Ledger {
    /// Notes a request. `current` says that the node has all of the model's history.
    pub fn create(&mut self, store: &Store, request: WatchCreateRequest, current: bool) {
        let key = if request.key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            request.key.clone()
        };
        self.pending.push_back(Watcher {
            span: Span::new(&key, &request.range_end),
            next: request.start_revision,
            known_revision: if current { store.revision() } else { 1 },
            known_compacted: if current { store.compacted() } else { -1 },
            fragments: Vec::new(),
            cancelling: false,
            request,
        });
    }

    /// Notes a cancellation. Returns whether the watcher exists.
    pub fn cancel(&mut self, id: i64) -> bool {
        self.watchers
            .get_mut(&id)
            .map(|watcher| watcher.cancelling = true)
            .is_some()
    }

    pub fn ids(&self) -> Vec<i64> {
        self.watchers
            .iter()
            .filter(|(_, watcher)| !watcher.cancelling)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether all creations and cancellations are answered.
    pub fn is_answered(&self) -> bool {
        self.pending.is_empty() && self.watchers.values().all(|watcher| !watcher.cancelling)
    }

    /// Whether the watcher has all its events, or has ended.
    pub fn is_served(&self, store: &Store, id: i64) -> bool {
        let served = |watcher: &Watcher| {
            !watcher.is_too_old() && watcher.owed(store, i64::MAX).next().is_none()
        };
        self.watchers.get(&id).is_none_or(served)
    }

    pub fn is_all_served(&self, store: &Store) -> bool {
        self.is_answered() && self.watchers.keys().all(|id| self.is_served(store, *id))
    }

    /// Whether a server must answer a progress request once it has caught up.
    pub fn is_owed_progress(&self, store: &Store) -> bool {
        let begun = |watcher: &Watcher| watcher.request.start_revision <= store.revision();
        !self.watchers.is_empty()
            && self.watchers.values().all(begun)
            && self.progress < store.revision()
    }

    /// The requests with which a client goes on after it has lost the stream.
    pub fn resumptions(self) -> Vec<WatchCreateRequest> {
        let living = self
            .watchers
            .into_values()
            .chain(self.pending)
            .filter(|watcher| !watcher.cancelling);
        living
            .map(|watcher| WatchCreateRequest {
                start_revision: watcher.next,
                watch_id: 0,
                ..watcher.request
            })
            .collect()
    }

    /// Describes what the watchers still wait for.
    pub fn debts(&self, store: &Store) -> String {
        let waiting = self
            .watchers
            .iter()
            .filter(|(id, watcher)| watcher.cancelling || !self.is_served(store, **id));
        let waiting: Vec<_> = waiting
            .map(|(id, one)| (id, &one.request, one.owed(store, i64::MAX).next()))
            .collect();
        format!(
            "{} creations unanswered, progress at {}, owed: {}",
            self.pending.len(),
            self.progress,
            brief(&waiting)
        )
    }

    /// Checks a response. The model must hold everything that the server has committed.
    pub fn receive(
        &mut self,
        store: &Store,
        judge: &mut Judge,
        response: &WatchResponse,
    ) -> anyhow::Result<()> {
        let watcher = if response.created {
            self.pending.front()
        } else {
            self.watchers.get(&response.watch_id)
        };
        let watcher = watcher.map(|watcher| (watcher.request.clone(), watcher.next));
        self.check(store, judge, response).with_context(|| {
            let revision = store.revision();
            let compacted = store.compacted();
            format!(
                "a wrong watch response at revision {revision}, compacted {compacted}\nwatcher \
                 and its next revision: {}\nresponse: {}",
                brief(&watcher),
                brief(response)
            )
        })
    }

    fn check(
        &mut self,
        store: &Store,
        judge: &mut Judge,
        response: &WatchResponse,
    ) -> anyhow::Result<()> {
        let id = response.watch_id;
        let at = revision_of(response.header);
        ensure!(
            at <= store.revision(),
            "the header names a revision that does not exist"
        );
        ensure!(
            response.events.is_empty() || !(response.created || response.canceled),
            "events are out of place"
        );
        if response.created {
            return self.created(judge, response);
        }
        if id == -1 {
            ensure!(
                response.events.is_empty() && !response.canceled,
                "the response names no watcher"
            );
            judge.counts.add("progress answers", 1);
            self.progress = self.progress.max(at);
            return self
                .watchers
                .values_mut()
                .try_for_each(|watcher| watcher.progress(store, at));
        }
        if response.canceled && self.compacted.remove(&id) {
            return Ok(());
        }
        let watcher = self.watchers.get_mut(&id).context("no such watcher")?;
        if response.canceled {
            let compacted = response.compact_revision;
            if compacted == 0 {
                ensure!(
                    watcher.cancelling && response.cancel_reason.is_empty(),
                    "the watcher ended without a request"
                );
            } else {
                ensure!(
                    store.was_compacted_at(compacted) && compacted >= watcher.known_compacted,
                    "no such compaction"
                );
                ensure!(
                    watcher.next < compacted,
                    "the watcher needs nothing that is compacted"
                );
                let late = watcher.next >= watcher.known_compacted && watcher.known_revision > 1;
                judge.counts.add(
                    if late {
                        "watchers overtaken by compaction"
                    } else {
                        "watchers from the compacted"
                    },
                    1,
                );
                self.compacted.insert(id);
            }
            self.watchers.remove(&id);
            return Ok(());
        }
        ensure!(
            response.compact_revision == 0,
            "a compacted watcher must be cancelled"
        );
        if response.events.is_empty() {
            ensure!(
                watcher.request.progress_notify,
                "the watcher did not ask for progress"
            );
            judge.counts.add("progress notices", 1);
            return watcher.progress(store, at);
        }
        watcher.events(store, judge, response)
    }

    fn created(&mut self, judge: &mut Judge, response: &WatchResponse) -> anyhow::Result<()> {
        let mut watcher = self
            .pending
            .pop_front()
            .context("a watcher was created without a request")?;
        let at = revision_of(response.header);
        let given = watcher.request.watch_id;
        ensure!(
            at >= watcher.known_revision,
            "the revision went back from {}",
            watcher.known_revision
        );
        let Span { key, end } = &watcher.span;
        let refusal = if watcher.request.start_revision < 0 {
            Some(Refusal::compacted().text)
        } else if !matches!(end[..], [] | [0]) && key >= end {
            Some("mvcc: watcher range is empty".to_owned())
        } else {
            let used = given != 0 && self.watchers.contains_key(&given);
            used.then(|| "mvcc: duplicate watch ID provided on the WatchStream".to_owned())
        };
        let mut expected = WatchResponse {
            header: response.header,
            created: true,
            ..WatchResponse::default()
        };
        if let Some(reason) = refusal {
            (expected.watch_id, expected.canceled, expected.cancel_reason) = (-1, true, reason);
            judge.counts.add("watchers refused", 1);
        } else {
            expected.watch_id = given;
            if given == 0 {
                while self.watchers.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                expected.watch_id = self.next_id;
                self.next_id += 1;
            }
            if watcher.next == 0 {
                (watcher.next, watcher.request.start_revision) = (at + 1, at + 1);
            }
            judge.counts.add("watchers", 1);
            self.watchers.insert(expected.watch_id, watcher);
        }
        ensure!(*response == expected, "{}", difference(&expected, response));
        Ok(())
    }
}

impl Watcher {
    /// Whether the only right response is a cancellation.
    fn is_too_old(&self) -> bool {
        self.next < self.known_compacted
    }

    fn wants(&self, event: &Event) -> bool {
        // Each filter has the number of the event type that it drops.
        !self.request.filters.contains(&event.r#type)
            && event
                .kv
                .as_ref()
                .is_some_and(|pair| self.span.contains(&pair.key))
    }

    fn owed<'a>(&self, store: &'a Store, last: i64) -> impl Iterator<Item = &'a Event> {
        store
            .events(self.next, last)
            .filter(|event| self.wants(event))
    }

    fn progress(&mut self, store: &Store, at: i64) -> anyhow::Result<()> {
        if let Some(event) = self.owed(store, at).next() {
            bail!(
                "progress overtook {}, watching {}",
                brief(event),
                brief(&self.request)
            );
        }
        if at < self.next - 1 || self.is_too_old() {
            bail!(
                "progress for a watcher that is at revision {}, watching {}",
                self.next,
                brief(&self.request)
            );
        }
        self.next = at + 1;
        Ok(())
    }

    fn events(
        &mut self,
        store: &Store,
        judge: &mut Judge,
        response: &WatchResponse,
    ) -> anyhow::Result<()> {
        ensure!(
            !self.is_too_old(),
            "events from before the compaction at {}",
            self.known_compacted
        );
        self.fragments.extend_from_slice(&response.events);
        if response.fragment {
            ensure!(
                self.request.fragment,
                "the watcher did not ask for fragments"
            );
            judge.counts.add("fragments", 1);
            return Ok(());
        }
        let got = std::mem::take(&mut self.fragments);
        let last = got.last().map_or(0, revision);
        ensure!(
            last <= revision_of(response.header),
            "an event is newer than the header"
        );
        let mut expected: Vec<Event> = self.owed(store, last).cloned().collect();
        for (expected, got) in expected.iter_mut().zip(&got) {
            // The previous pair is gone if the revision before the event is compacted. A later
            // compaction may come first.
            let before = revision(expected) - 1;
            let gone = before < self.known_compacted
                || (before < store.compacted() && got.prev_kv.is_none());
            if gone || !self.request.prev_kv {
                expected.prev_kv = None;
            }
        }
        if got != expected {
            bail!(
                "{} events for {}\n{}",
                got.len(),
                expected.len(),
                difference(&expected, &got)
            );
        }
        judge.counts.add("events", got.len());
        self.next = last + 1;
        Ok(())
    }
}
