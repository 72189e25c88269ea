//! One pass over the log, for many watchers that are behind.
//!
//! A watcher *boards* when the pass reaches the revision that it needs, and then gets each matching
//! change. An order *closes* before a revision for which it has no space. So the batch of each
//! watcher holds whole revisions without a gap, from its own revision to the last one of its order.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_memory::{Account, FREE_BYTES, Reservation};
use calamus_replication::layer::LayerError;

use super::RESPONSE_BYTES;
use super::batch::{Batch, reserve_cache};
use super::event::SharedChange;
use super::index::SpanIndex;
use super::mailbox::Mailbox;
use super::subscription::Subscription;
use crate::store::{Change, Position, State, View};

/// A pass ends at the first revision after so much work, which is counted in bytes of changes.
const PASS_BYTES: usize = 16 << 20;
/// With more work, it moves to a thread of its own.
const SHORT_PASS_BYTES: usize = 512 << 10;
/// The work for a change beyond its bytes, and for a watcher.
const CHANGE_BYTES: usize = 64;
const WATCHER_BYTES: usize = 2 << 10;
/// The work and the memory for adding a change to one more batch.
const REFERENCE_BYTES: usize = 16;

/// The watchers of one stream that are behind.
pub(super) struct Order {
    pub mailbox: Arc<Mailbox>,
    pub account: Account,
    pub watchers: Vec<Wanted>,
}

pub(super) struct Wanted {
    pub subscription: Arc<Subscription>,
    /// The revision that it needs next.
    pub from: i64,
}

pub(super) enum Outcome {
    Read(Box<Batch>),
    /// The pass has begun after the watcher's revision, or has ended before it.
    NotReached,
    Compacted {
        oldest: i64,
    },
    /// The watcher has ended since it was ordered.
    Ended,
}

pub(super) struct Passed {
    /// For each order, the outcomes of its watchers. `None` if the pass has reached none of them.
    pub outcomes: Vec<Option<Vec<Outcome>>>,
    /// The revision of the snapshot.
    pub seen: i64,
    pub has_reached_present: bool,
}

/// A watcher, by its place among the orders.
#[derive(Clone, Copy)]
struct Seat {
    order: usize,
    watcher: usize,
}

/// What a pass has gathered for one order.
#[derive(Default)]
struct Load {
    outcomes: Vec<Outcome>,
    /// The memory of its cached changes. Each counts once, however many watchers get it.
    bytes: usize,
    memory: Reservation,
    /// The newest change that it has got, and whether its batches cache that.
    newest: Option<(Position, bool)>,
    has_boarded: bool,
    /// The last revision that it gets, once it has closed.
    through: Option<i64>,
}

struct Pass<'a> {
    orders: &'a [Arc<Order>],
    loads: Vec<Load>,
    oldest: i64,
    /// The watchers that have yet to board, with their revisions. The next one is last.
    waiting: Vec<(i64, Seat)>,
    /// The members of `index`, by their numbers.
    boarded: Vec<Seat>,
    index: SpanIndex,
    /// The orders that have a watcher on board, and have not closed.
    open_orders: usize,
    /// The watchers that want the change at which the pass is.
    matching: Vec<Seat>,
    work_bytes: usize,
}

/// Reads from the revision of the first watcher that is not compacted.
pub(super) fn read(
    view: &View<'_, ReadTxn>,
    state: &State,
    orders: &[Arc<Order>],
) -> Result<Passed, LayerError> {
    let watchers: usize = orders.iter().map(|order| order.watchers.len()).sum();
    if watchers * WATCHER_BYTES > SHORT_PASS_BYTES {
        view.may_take_long()?;
    }
    let present = state.revision;
    let pass = RefCell::new(Pass::new(orders, state.oldest()));
    let first = pass.borrow().waiting.last().map(|(from, _)| *from);
    let mut through = present;
    if let Some(first) = first {
        let mut revision = 0;
        let needs_values = |change: &Change| pass.borrow_mut().find_watchers(change);
        view.changes(Position::start_of(first), needs_values, |change| {
            let pass = &mut *pass.borrow_mut();
            // Each pass reads at least one revision.
            let may_end = revision > 0 && change.at.revision > revision;
            revision = change.at.revision;
            if revision > present || (may_end && pass.is_done()) {
                through = present.min(revision - 1);
                return Ok(ControlFlow::Break(()));
            }
            pass.hand_out(change);
            if pass.work_bytes > SHORT_PASS_BYTES {
                view.may_take_long()?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }

    let mut pass = pass.into_inner();
    let has_reached_present = through == present;
    if has_reached_present {
        pass.board_up_to(i64::MAX);
    }
    Ok(Passed {
        outcomes: pass.finish(through, present),
        seen: present,
        has_reached_present,
    })
}

impl<'a> Pass<'a> {
    fn new(orders: &'a [Arc<Order>], oldest: i64) -> Pass<'a> {
        let mut loads = Vec::with_capacity(orders.len());
        let mut waiting = Vec::new();
        let mut first = None;
        for (order, placed) in orders.iter().enumerate() {
            let mut load = Load::default();
            for (watcher, wanted) in placed.watchers.iter().enumerate() {
                if wanted.subscription.has_ended() {
                    load.outcomes.push(Outcome::Ended);
                    continue;
                }
                if wanted.from < oldest {
                    load.outcomes.push(Outcome::Compacted { oldest });
                    continue;
                }
                load.outcomes.push(Outcome::NotReached);
                let start = *first.get_or_insert(wanted.from);
                if wanted.from >= start {
                    waiting.push((wanted.from, Seat { order, watcher }));
                }
            }
            loads.push(load);
        }
        waiting.sort_by_key(|(from, _)| Reverse(*from));
        Pass {
            orders,
            loads,
            oldest,
            waiting,
            boarded: Vec::new(),
            index: SpanIndex::default(),
            open_orders: 0,
            matching: Vec::new(),
            work_bytes: 0,
        }
    }

    fn subscription(&self, seat: Seat) -> &'a Arc<Subscription> {
        &self.orders[seat.order].watchers[seat.watcher].subscription
    }

    fn board_up_to(&mut self, revision: i64) {
        while let Some((_, seat)) = self.waiting.pop_if(|(from, _)| *from <= revision) {
            let subscription = self.subscription(seat);
            let load = &mut self.loads[seat.order];
            if load.through.is_some() {
                continue;
            }
            if !load.has_boarded {
                load.has_boarded = true;
                self.open_orders += 1;
            }
            // The revision before the compacted one is gone, as far as clients know.
            let batch = Batch::new(subscription.clone(), self.oldest);
            load.outcomes[seat.watcher] = Outcome::Read(Box::new(batch));
            let member = self.boarded.len() as u64;
            self.index.insert(&subscription.span, member);
            self.boarded.push(seat);
        }
    }

    /// Moves on to a change, and returns whether any watcher wants it.
    fn find_watchers(&mut self, change: &Change) -> bool {
        self.board_up_to(change.at.revision);
        self.matching.clear();
        for group in self.index.groups_with(&change.key) {
            for member in self.index.members_of(group) {
                let seat = self.boarded[member as usize];
                self.work_bytes += REFERENCE_BYTES;
                let is_open = self.loads[seat.order].through.is_none();
                if is_open && self.subscription(seat).wants_kind(change) {
                    self.matching.push(seat);
                }
            }
        }
        !self.matching.is_empty()
    }

    fn is_done(&self) -> bool {
        self.open_orders == 0 || self.work_bytes >= PASS_BYTES
    }

    /// Gives the change of the last [`Self::find_watchers`] to its watchers.
    fn hand_out(&mut self, change: Change) {
        self.work_bytes += change.bytes() + CHANGE_BYTES;
        if self.matching.is_empty() {
            return;
        }
        let shared = Arc::new(SharedChange::new(change));
        for seat in &self.matching {
            let load = &mut self.loads[seat.order];
            if load.through.is_some() {
                continue;
            }
            let Some(is_cached) = load.make_space(&shared, &self.orders[seat.order].account) else {
                load.through = Some(shared.revision() - 1);
                self.open_orders -= 1;
                continue;
            };
            let Outcome::Read(batch) = &mut load.outcomes[seat.watcher] else {
                unreachable!("the watcher has boarded");
            };
            let cache_bytes = if is_cached { usize::MAX } else { 0 };
            batch.add(&shared, cache_bytes);
        }
    }

    /// The pass has read all changes up to the revision `through`.
    fn finish(self, through: i64, present: i64) -> Vec<Option<Vec<Outcome>>> {
        let loads = self.loads.into_iter().zip(self.orders);
        loads
            .map(|(load, order)| load.finish(order, through, present))
            .collect()
    }
}

impl Load {
    /// Counts a change for one more watcher, and returns whether it may be cached. `None` if the order
    /// must close before its revision. A revision that has begun is completed, if need be without the
    /// cache.
    fn make_space(&mut self, shared: &SharedChange, account: &Account) -> Option<bool> {
        let at = shared.change.at;
        if let Some((newest, is_cached)) = self.newest
            && newest == at
        {
            self.bytes += usize::from(is_cached) * REFERENCE_BYTES;
            return Some(is_cached);
        }
        let needed_bytes = self.bytes + shared.memory_bytes();
        let has_gap = matches!(self.newest, Some((_, false)));
        let fits = !has_gap && self.covers(needed_bytes, account);
        let has_earlier_revision = self
            .newest
            .is_some_and(|(newest, _)| newest.revision < at.revision);
        if has_earlier_revision && (!fits || self.bytes >= RESPONSE_BYTES) {
            return None;
        }
        if fits {
            self.bytes = needed_bytes;
        }
        self.newest = Some((at, fits));
        Some(fits)
    }

    fn covers(&mut self, bytes: usize, account: &Account) -> bool {
        bytes <= FREE_BYTES || bytes <= reserve_cache(account, &mut self.memory)
    }

    fn finish(mut self, order: &Order, passed: i64, present: i64) -> Option<Vec<Outcome>> {
        let through = self.through.unwrap_or(passed);
        self.memory.shrink(self.bytes);
        let memory = Arc::new(self.memory);
        for (outcome, wanted) in self.outcomes.iter_mut().zip(&order.watchers) {
            let Outcome::Read(batch) = outcome else {
                continue;
            };
            if wanted.from > through && through < present {
                *outcome = Outcome::NotReached;
                continue;
            }
            // The watcher may start in the future.
            batch.through = through.max(wanted.from - 1);
            batch.keep(memory.clone());
        }
        let is_not_reached = |outcome: &Outcome| matches!(outcome, Outcome::NotReached);
        if self.outcomes.iter().all(is_not_reached) {
            return None;
        }
        Some(self.outcomes)
    }
}
