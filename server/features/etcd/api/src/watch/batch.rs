//! The events of one watcher in some whole revisions.
//!
//! A batch knows the encoded size of its events, and where they are in the log. It keeps only the
//! first few in a cache, and may drop even those. So a response of any size can be sent piece by
//! piece.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_memory::{Account, FREE_BYTES, Reservation};
use calamus_proto::etcd::mvccpb::Event;
use calamus_replication::layer::LayerError;

use super::event::SharedChange;
use super::subscription::Subscription;
use crate::store::{Change, Position, State, View};

/// A response holds about this much, unless one revision is larger.
pub(super) const RESPONSE_BYTES: usize = 1 << 20;
/// The size of a cache while the client keeps up, and the node has the memory.
const CACHE_BYTES: usize = 2 << 20;
/// What an event counts towards a fragment beyond its bytes.
const FRAGMENT_MARGIN_BYTES: usize = 64;

/// Makes `memory` cover a cache if that needs no wait, and returns the size that the cache may have.
pub(super) fn reserve_cache(account: &Account, memory: &mut Reservation) -> usize {
    // A translated response gets one reservation for all, and must hold no other while it waits for
    // that.
    if !account.is_translated() && account.try_cover(memory, CACHE_BYTES) {
        tuned("etcd.cache_bytes", CACHE_BYTES)
    } else {
        FREE_BYTES
    }
}

/// The events of one response.
#[derive(Clone, Copy, Default)]
pub(super) struct Fragment {
    pub events: usize,
    pub encoded_bytes: usize,
}

/// The next few changes of a batch, without a gap.
#[derive(Default)]
pub(super) struct Cache {
    changes: VecDeque<Arc<SharedChange>>,
    bytes: usize,
    /// The memory of the first change that did not fit. The cache takes no later one.
    pub missing_bytes: Option<usize>,
}

impl Cache {
    fn add(&mut self, shared: &Arc<SharedChange>, limit_bytes: usize) {
        let bytes = shared.memory_bytes();
        if self.missing_bytes.is_none() && self.bytes + bytes <= limit_bytes {
            self.changes.push_back(shared.clone());
            self.bytes += bytes;
        } else {
            self.missing_bytes.get_or_insert(bytes);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

pub(super) struct Batch {
    subscription: Arc<Subscription>,
    /// Only the events of later revisions can have their previous values.
    oldest: i64,
    /// The watcher has all revisions up to this one once the batch is sent.
    pub through: i64,
    /// The responses before the last.
    pub fragments: Vec<Fragment>,
    pub last: Fragment,
    cache: Cache,
    /// It covers the cache, and perhaps those of the stream's other batches.
    memory: Option<Arc<Reservation>>,
    /// No unsent event is before this position.
    next: Position,
    /// The position of the last event, unless the batch is empty.
    newest: Position,
    /// How much of the next event has been sent.
    sent_bytes: usize,
}

impl Batch {
    pub fn new(subscription: Arc<Subscription>, oldest: i64) -> Batch {
        Batch {
            subscription,
            oldest,
            through: 0,
            fragments: Vec::new(),
            last: Fragment::default(),
            cache: Cache::default(),
            memory: None,
            next: Position::default(),
            newest: Position::default(),
            sent_bytes: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.last.events == 0
    }

    pub fn events(&self) -> usize {
        let earlier: usize = self.fragments.iter().map(|fragment| fragment.events).sum();
        earlier + self.last.events
    }

    fn wants_previous(&self, shared: &SharedChange) -> bool {
        self.subscription.wants_previous && shared.revision() > self.oldest
    }

    /// Adds the next change of the watcher's span, unless its filters drop that. The cache grows up
    /// to `cache_bytes`.
    pub fn add(&mut self, shared: &Arc<SharedChange>, cache_bytes: usize) {
        if !self.subscription.wants_kind(&shared.change) {
            return;
        }
        debug_assert!(
            self.is_empty() || self.newest < shared.change.at,
            "events are in the order of the log"
        );
        self.newest = shared.change.at;
        if self.is_empty() {
            self.next = shared.change.at;
        }
        let size = shared.encoded_bytes(self.wants_previous(shared));
        let weight =
            self.last.encoded_bytes + size + (self.last.events + 1) * FRAGMENT_MARGIN_BYTES;
        let limit = self.subscription.fragment_bytes;
        if self.last.events > 0 && limit.is_some_and(|limit| weight >= limit) {
            self.fragments.push(std::mem::take(&mut self.last));
        }
        self.last.events += 1;
        self.last.encoded_bytes += size;
        self.cache.add(shared, cache_bytes);
    }

    /// Whether a watcher that needs the revision `from` next would get no event twice from this
    /// unsent batch, and none beyond [`Self::through`].
    pub fn continues_at(&self, from: i64) -> bool {
        if self.is_empty() {
            return self.through >= from - 1;
        }
        from <= self.next.revision && self.newest.revision <= self.through
    }

    /// Whether exactly the events that were added have been taken.
    pub fn is_sent(&self) -> bool {
        self.cache.is_empty() && (self.is_empty() || self.next > self.newest)
    }
    /// Keeps a reservation for as long as the cache.
    pub fn keep(&mut self, memory: Arc<Reservation>) {
        self.memory = Some(memory);
    }

    pub fn drop_cache(&mut self) {
        self.cache = Cache::default();
        self.memory = None;
    }

    /// Keeps as much of the reservation as the cache needs.
    pub fn set_cache(&mut self, cache: Cache, mut memory: Reservation) {
        memory.shrink(cache.bytes);
        self.cache = cache;
        self.keep(Arc::new(memory));
    }

    /// Returns a function that reads the next changes again, up to `limit_bytes`. That gives `None`
    /// if they are compacted.
    pub fn reader(
        &self,
        limit_bytes: usize,
    ) -> impl Fn(&View<'_, ReadTxn>, &State) -> Result<Option<Cache>, LayerError> + use<> {
        let subscription = self.subscription.clone();
        let next = self.next;
        let through = self.through;
        move |view, state| {
            if !view.has_changes_from(state, next)? {
                return Ok(None);
            }
            let mut cache = Cache::default();
            let wants = |change: &Change| subscription.wants(change);
            view.changes(next, wants, |change| {
                if change.at.revision > through || cache.missing_bytes.is_some() {
                    return Ok(ControlFlow::Break(()));
                }
                if subscription.wants(&change) {
                    cache.add(&Arc::new(SharedChange::new(change)), limit_bytes);
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(Some(cache))
        }
    }

    /// Takes the next event whole, if it is in the cache.
    pub fn pop(&mut self) -> Option<Event> {
        let shared = self.cache.changes.front()?;
        let event = shared.change.to_event(self.wants_previous(shared));
        self.advance();
        Some(event)
    }

    fn advance(&mut self) {
        let sent = self
            .cache
            .changes
            .pop_front()
            .expect("the caller has seen it");
        let at = sent.change.at;
        self.next = Position {
            revision: at.revision,
            sub: at.sub + 1,
        };
        self.sent_bytes = 0;
    }

    /// Encodes cached events until `piece` has `length` bytes. It may stop within an event.
    pub fn fill(&mut self, piece: &mut Vec<u8>, length: usize) {
        while piece.len() < length
            && let Some(shared) = self.cache.changes.front()
        {
            let mut skipped = self.sent_bytes;
            let mut size = 0;
            for segment in shared.segments(self.wants_previous(shared)) {
                let start = skipped.min(segment.len());
                let count = (segment.len() - start).min(length - piece.len());
                piece.extend_from_slice(&segment[start..start + count]);
                skipped -= start;
                self.sent_bytes += count;
                size += segment.len();
            }
            if self.sent_bytes == size {
                self.advance();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_proto::etcd::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;
    use crate::span::Span;
    use crate::store::Record;

    #[test]
    fn pieces_of_any_size_add_up_to_the_announced_response() {
        let record = |length: usize| Record {
            value: vec![7; length].into(),
            version: 3,
            lease: 9,
            ..Record::default()
        };
        let shapes = [
            (Some(300), None),
            (Some(0), Some(20_000)),
            (None, Some(5)),
            (Some(1), Some(0)),
            (Some(4), None),
        ];
        let changes = shapes
            .into_iter()
            .zip(2..)
            .map(|((new, previous), revision)| Change {
                at: Position::start_of(revision),
                key: "key".into(),
                new: new.map(record),
                previous: previous.map(record),
            });
        let changes: Vec<Change> = changes.collect();
        let share = |change: &Change| Arc::new(SharedChange::new(change.clone()));
        let shared: Vec<_> = changes.iter().map(share).collect();

        let sizes = [1, 7, 333, 1 << 20];
        let cases = sizes.map(|size| [(size, true), (size, false)]);
        for (piece_bytes, wants_previous) in cases.concat() {
            let to_event = |change: &Change| change.to_event(wants_previous);
            let expected: Vec<Event> = changes.iter().map(to_event).collect();
            let mut subscription = Subscription::new(0, Span::ALL);
            subscription.wants_previous = wants_previous;
            let mut batch = Batch::new(Arc::new(subscription), 0);
            for change in &shared {
                batch.add(change, usize::MAX);
            }
            let mut encoded = Vec::new();
            while !batch.cache.is_empty() {
                let mut piece = Vec::new();
                batch.fill(&mut piece, piece_bytes);
                encoded.extend(piece);
            }
            assert_eq!(encoded.len(), batch.last.encoded_bytes);
            assert_eq!(
                WatchResponse::decode(&encoded[..]).unwrap().events,
                expected
            );
        }
    }
}
