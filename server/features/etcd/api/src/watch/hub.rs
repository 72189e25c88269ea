//! Reads each new change once, and hands it to the watchers that have caught up.
//!
//! A change that no watcher matches costs one lookup in the index, and its values are not decoded.
//! That is sound because no watcher joins for a revision that is being read.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use calamus_disk::FailPoints;
use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_replication::layer::LayerError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::Status;

use super::batch::RESPONSE_BYTES;
use super::event::SharedChange;
use super::index::{Group, SpanIndex};
use super::mailbox::{Mail, Mailbox, Round, Run};
use super::subscription::{Subscription, Token};
use crate::front::Etcd;
use crate::store::{Change, Position, State, View};

/// What the hub reads at once. A revision of four times that is not held in memory: its watchers
/// get it from the replay.
const READ_BYTES: usize = RESPONSE_BYTES;

struct Joined {
    subscription: Arc<Subscription>,
    /// It needs no earlier revision.
    from: i64,
    mailbox: Arc<Mailbox>,
}

#[derive(Default)]
struct Watchers {
    /// The next change to read. It has a meaning only while there are watchers.
    next: Position,
    /// The newest revision that the read in progress may include.
    reading_through: Option<i64>,
    all: HashMap<Token, Joined>,
    index: SpanIndex,
}

#[derive(Default)]
pub(crate) struct Hub {
    watchers: Mutex<Watchers>,
    /// The mailbox of each open stream, by its address.
    pub(super) mailboxes: Mutex<HashMap<usize, Arc<Mailbox>>>,
    /// Signals that `next` has changed.
    moved: watch::Sender<()>,
    first_joined: Notify,
    tokens: AtomicU64,
    count: AtomicUsize,
}

/// A watcher that wants to join the hub.
pub(super) struct Candidate<'a> {
    pub subscription: &'a Arc<Subscription>,
    pub mailbox: &'a Arc<Mailbox>,
    /// The revision of a snapshot.
    pub seen: i64,
    /// The revision that the watcher needs next, which is above `seen`.
    pub from: i64,
}

/// The result of reading the log.
pub(super) enum Read {
    /// The watched changes of whole revisions, or of a part of a large one, and the position after
    /// them.
    Changes {
        changes: Vec<Change>,
        next: Position,
        is_part: bool,
    },
    /// The log no longer has the position, or cannot be read.
    Gap,
}

impl Hub {
    pub(super) fn new_stream(&self, mailbox: &Arc<Mailbox>) {
        let address = Arc::as_ptr(mailbox).addr();
        self.mailboxes.lock().insert(address, mailbox.clone());
    }

    pub(super) fn end_stream(&self, mailbox: &Arc<Mailbox>) {
        self.mailboxes.lock().remove(&Arc::as_ptr(mailbox).addr());
    }

    /// Visits every stream, so that the streams need not share a counter.
    pub fn pending_events(&self) -> usize {
        let mailboxes: Vec<_> = self.mailboxes.lock().values().cloned().collect();
        mailboxes
            .iter()
            .map(|mailbox| mailbox.pending_events())
            .sum()
    }

    pub(super) fn new_watcher(&self) -> Token {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.tokens.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn end_watcher(&self, subscription: &Subscription) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        let mut watchers = self.watchers.lock();
        subscription.end();
        watchers.remove(subscription.token);
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// The watchers that have not joined.
    pub fn behind(&self) -> usize {
        self.count().saturating_sub(self.watchers.lock().all.len())
    }

    /// Takes over a watcher, unless the hub has begun the revision that it needs. `then` learns
    /// whether it has joined, and runs before the hub can send it any mail.
    pub(super) fn join<T>(&self, candidate: Candidate<'_>, then: impl FnOnce(bool) -> T) -> T {
        assert!(
            candidate.from > candidate.seen,
            "a watcher joins only once it has all of its snapshot"
        );
        let mut watchers = self.watchers.lock();
        if candidate.subscription.has_ended() {
            return then(false);
        }
        if watchers.all.is_empty() {
            watchers.next = Position::start_of(candidate.seen + 1);
            watchers.reading_through = None;
            self.first_joined.notify_one();
        }
        if watchers.has_begun(candidate.from) {
            return then(false);
        }
        let subscription = candidate.subscription;
        let joined = Joined {
            subscription: subscription.clone(),
            from: candidate.from,
            mailbox: candidate.mailbox.clone(),
        };
        let earlier = watchers.all.insert(subscription.token, joined);
        assert!(earlier.is_none(), "a watcher has one source at a time");
        watchers
            .index
            .insert(&subscription.span, subscription.token);
        then(true)
    }

    /// Whether it would refuse a watcher that needs this revision next.
    pub(super) fn has_begun(&self, revision: i64) -> bool {
        let watchers = self.watchers.lock();
        !watchers.all.is_empty() && watchers.has_begun(revision)
    }

    /// With the mail of the returned round, the joined watchers of a mailbox have all changes up to
    /// the returned revision, and none after it.
    pub(super) fn settle(&self, mailbox: &Mailbox) -> (Round, i64) {
        let watchers = self.watchers.lock();
        (mailbox.sealed_round(), watchers.next.revision - 1)
    }

    /// Gives up the changes in a mailbox whose client does not keep up.
    pub(super) fn set_aside_stale(&self, mailbox: &Mailbox, now: Instant) {
        if mailbox.has_stale_changes(now) {
            self.watchers.lock().set_aside(mailbox, now);
        }
    }

    pub(super) fn moved(&self) -> watch::Receiver<()> {
        self.moved.subscribe()
    }

    pub async fn run(&self, etcd: &Etcd) -> ! {
        let mut applied = etcd.node().applied();
        loop {
            applied.mark_unchanged();
            let Some(next) = self.next_to_read() else {
                self.first_joined.notified().await;
                continue;
            };
            match self.read_new(etcd, next).await {
                Ok(Some(read)) => {
                    self.hand_out(read);
                    tokio::task::yield_now().await;
                }
                Ok(None) => tokio::select! {
                    () = self.first_joined.notified() => {}
                    Ok(()) = applied.changed() => {}
                },
                // The replay meets the error too, and reports it to each stream.
                Err(_) => {
                    self.watchers.lock().dismiss_all();
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// `None` while there are no watchers.
    pub(super) fn next_to_read(&self) -> Option<Position> {
        let watchers = self.watchers.lock();
        if watchers.all.is_empty() {
            return None;
        }
        Some(watchers.next)
    }

    async fn read_new(&self, etcd: &Etcd, from: Position) -> Result<Option<Read>, Status> {
        let snapshot = etcd.load_applied().await?;
        if snapshot.state.revision < from.revision || snapshot.is_being_replaced() {
            return Ok(None);
        }
        if !self.begin_read(from, snapshot.state.revision) {
            return Ok(None);
        }
        let reader = etcd.clone();
        let read = etcd.read(snapshot, move |view, state| {
            reader.hub().read(view, state, from)
        });
        read.await.map(Some)
    }

    /// Returns `false` if all watchers have left since `from` was the next position, and another has
    /// joined.
    pub(super) fn begin_read(&self, from: Position, through: i64) -> bool {
        let mut watchers = self.watchers.lock();
        if watchers.next != from {
            return false;
        }
        watchers.reading_through = Some(through);
        true
    }

    fn is_watched(&self, change: &Change) -> bool {
        let watchers = self.watchers.lock();
        !watchers.index.groups_with(&change.key).is_empty()
    }

    pub(super) fn read(
        &self,
        view: &View<'_, ReadTxn>,
        state: &State,
        from: Position,
    ) -> Result<Read, LayerError> {
        // A watcher that has kept up is not compacted, as long as the sweep has left its changes.
        if !view.has_changes_from(state, from)? {
            return Ok(Read::Gap);
        }
        let mut changes = Vec::<Change>::new();
        let mut bytes = 0;
        let read_bytes = tuned("etcd.hub_bytes", READ_BYTES);
        let mut next = Position::start_of(state.revision + 1);
        let is_watched = Cell::new(false);
        let needs_values = |change: &Change| {
            is_watched.set(self.is_watched(change));
            is_watched.get()
        };
        view.changes(from, needs_values, |change| {
            let is_full = if change.at.sub == 0 {
                bytes >= read_bytes || from.sub > 0
            } else {
                bytes >= 4 * read_bytes
            };
            if is_full || change.at.revision > state.revision {
                next = next.min(change.at);
                return Ok(ControlFlow::Break(()));
            }
            bytes += change.bytes() + 64;
            if is_watched.get() {
                changes.push(change);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let is_broken = FailPoints::from_environment().is_set("etcd.hub_splits_revision");
        if next.sub > 0 && next.revision > from.revision {
            next.sub = 0;
            changes.retain(|change| change.at < next || is_broken);
        }
        Ok(Read::Changes {
            changes,
            next,
            is_part: from.sub > 0 || next.sub > 0,
        })
    }

    /// Ends the read that [`Self::begin_read`] has begun.
    pub(super) fn hand_out(&self, read: Read) {
        let watchers = &mut *self.watchers.lock();
        // All may have left meanwhile, and another may have joined.
        let Some(through) = watchers.reading_through.take() else {
            return;
        };
        let Read::Changes {
            changes,
            next,
            is_part,
        } = read
        else {
            watchers.dismiss_all();
            return;
        };

        let now = Instant::now();
        debug_assert!(
            watchers.next <= next && next <= Position::start_of(through + 1),
            "the hub never goes back, and reads no revision for which a watcher may have joined meanwhile"
        );
        debug_assert!(
            changes
                .first()
                .is_none_or(|first| first.at >= watchers.next)
                && changes.last().is_none_or(|last| last.at < next),
            "the hub hands out each change once"
        );
        debug_assert!(
            is_part || (watchers.next.sub == 0 && next.sub == 0),
            "the hub hands out only whole revisions"
        );
        for (group, changes) in watchers.by_group(changes) {
            let run = Run::from(changes);
            let bytes = run.iter().map(|shared| shared.change.bytes() + 64).sum();
            let tokens: Vec<Token> = watchers.index.members_of(group).collect();
            for token in tokens {
                let Some(needed) = watchers.needed_part(token, &run, now) else {
                    continue;
                };
                let mailbox = &watchers.all[&token].mailbox;
                let is_delivered = !is_part && mailbox.put_changes(token, needed, bytes, now);
                if !is_delivered {
                    watchers.dismiss(token);
                }
            }
        }
        watchers.next = next;
        self.moved.send_replace(());
    }
}

impl Watchers {
    fn has_begun(&self, revision: i64) -> bool {
        let is_being_read = self.reading_through.is_some_and(|last| revision <= last);
        is_being_read || self.next > Position::start_of(revision)
    }

    fn by_group(&self, changes: Vec<Change>) -> BTreeMap<Group, Vec<Arc<SharedChange>>> {
        let mut by_group = BTreeMap::<Group, Vec<_>>::new();
        for change in changes {
            let shared = Arc::new(SharedChange::new(change));
            for group in self.index.groups_with(&shared.change.key) {
                by_group.entry(group).or_default().push(shared.clone());
            }
        }
        by_group
    }

    /// The changes of `run` that a watcher needs. `None` if there are none, or if it has left the hub
    /// because its client does not read.
    fn needed_part(&mut self, token: Token, run: &Run, now: Instant) -> Option<Run> {
        let mailbox = &self.all.get(&token)?.mailbox;
        if mailbox.has_stale_changes(now) {
            self.set_aside(&mailbox.clone(), now);
        }
        let from = self.all.get(&token)?.from;
        match run.partition_point(|shared| shared.revision() < from) {
            0 => Some(run.clone()),
            skipped if skipped < run.len() => Some(Run::from(&run[skipped..])),
            _ => None,
        }
    }

    fn remove(&mut self, token: Token) -> Option<Joined> {
        let joined = self.all.remove(&token)?;
        self.index.remove(&joined.subscription.span, token);
        Some(joined)
    }

    /// Sets a watcher behind, at the revision that the hub has yet to complete.
    fn dismiss(&mut self, token: Token) {
        if let Some(joined) = self.remove(token) {
            let next = self.next.revision.max(joined.from);
            joined.mailbox.put(Mail::Behind(token, next));
        }
    }

    fn dismiss_all(&mut self) {
        let all: Vec<Token> = self.all.keys().copied().collect();
        for token in all {
            self.dismiss(token);
        }
    }

    fn set_aside(&mut self, mailbox: &Mailbox, now: Instant) {
        for token in mailbox.set_aside(now) {
            self.remove(token);
        }
    }
}
