//! One pass over the log, for many watchers that are behind.
//!
//! A watcher *boards* when the pass reaches the revision that it needs, and then gets each matching
//! change. An order *closes* before a revision for which it has no space. So the batch of each
//! watcher holds whole revisions without a gap, from its own revision to the last one of its order.
//!
//! A pass can continue in a later snapshot, or after a read that has failed.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_engine::limits::tuned;
use calamus_memory::{Account, FREE_BYTES, Reservation};
use calamus_replication::layer::LayerError;

use super::batch::{Batch, RESPONSE_BYTES, reserve_cache};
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
/// A pass cannot end within a revision. So each time that it has visited so many watchers of changes
/// within one, half of the watchers of a change leave it, and wait for a later pass.
pub(super) const REFERENCES_PER_REVISION: usize = PASS_BYTES / REFERENCE_BYTES;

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
    /// The pass has begun after the watcher's revision, has ended before it, or had no time for it.
    NotReached,
    Compacted {
        oldest: i64,
    },
    /// The watcher has ended since it was ordered.
    Ended,
}

/// A watcher, by its place among the orders.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Whether a watcher has left the pass within a revision.
    has_left: bool,
    /// The last revision that it gets, once it has closed.
    through: Option<i64>,
}

pub(super) struct Pass {
    orders: Arc<[Arc<Order>]>,
    loads: Vec<Load>,
    oldest: i64,
    /// The next change to read.
    next: Position,
    /// The revision of the last change that was read, or 0.
    revision: i64,
    /// The revision of the last snapshot.
    present: i64,
    /// The watchers that have yet to board, with their revisions. The next one is last.
    waiting: Vec<(i64, Seat)>,
    /// The watchers that have boarded, by their numbers in `index`.
    boarded: Vec<Seat>,
    index: SpanIndex,
    /// The orders that have a watcher on board, and have not closed.
    open_orders: usize,
    /// The numbers of the watchers that want the change at which the pass is.
    matching: Vec<u64>,
    /// Those of the watchers whose filters leave that change out.
    filtering: Vec<u64>,
    work_bytes: usize,
    /// The visits of watchers within this revision, since watchers last left.
    references: usize,
}

impl Pass {
    /// A pass from the revision of the first watcher that is not compacted.
    pub fn new(orders: Arc<[Arc<Order>]>, state: &State) -> Pass {
        let oldest = state.oldest();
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
        waiting.sort_unstable_by_key(|waiter| Reverse(*waiter));
        Pass {
            orders,
            loads,
            oldest,
            next: Position::start_of(first.unwrap_or(state.revision + 1)),
            revision: 0,
            present: state.revision,
            waiting,
            boarded: Vec::new(),
            index: SpanIndex::default(),
            open_orders: 0,
            matching: Vec::new(),
            filtering: Vec::new(),
            work_bytes: 0,
            references: 0,
        }
    }

    /// The revision of the last snapshot that it has read.
    pub fn present(&self) -> i64 {
        self.present
    }

    pub fn has_reached_present(&self) -> bool {
        self.next.revision > self.present
    }

    /// Reads on, up to the revision of `state` or until the pass is full. After an error, it must be
    /// called again before [`Self::finish`].
    pub fn advance(&mut self, view: &View<'_, ReadTxn>, state: &State) -> Result<(), LayerError> {
        let from = self.next;
        if !view.has_changes_from(state, from)? {
            // Only a later snapshot can lack them. The next pass tells the watchers.
            return Ok(());
        }
        let has_many_to_board = self.waiting.len() * WATCHER_BYTES > SHORT_PASS_BYTES;
        if self.boarded.is_empty() && has_many_to_board {
            view.may_take_long()?;
        }
        self.present = state.revision;
        let short_until_bytes = self.work_bytes + SHORT_PASS_BYTES;
        let mut end = state.revision + 1;
        let pass = RefCell::new(&mut *self);
        let needs_values = |change: &Change| pass.borrow_mut().find_watchers(change);
        view.changes(from, needs_values, |change| {
            let mut pass = pass.borrow_mut();
            let revision = change.at.revision;
            if revision >= end || pass.ends_before(revision) {
                end = end.min(revision);
                return Ok(ControlFlow::Break(()));
            }
            pass.hand_out(change);
            if pass.work_bytes > short_until_bytes {
                view.may_take_long()?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.next = self.next.max(Position::start_of(end));
        Ok(())
    }

    /// Each pass reads at least one revision.
    fn ends_before(&self, revision: i64) -> bool {
        let is_between_revisions = self.revision > 0 && revision > self.revision;
        let is_full =
            self.open_orders == 0 || self.work_bytes >= tuned("etcd.pass_bytes", PASS_BYTES);
        is_between_revisions && is_full
    }

    fn board_up_to(&mut self, revision: i64) {
        while let Some((_, seat)) = self.waiting.pop_if(|(from, _)| *from <= revision) {
            let subscription = subscription_of(&self.orders, seat);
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
        self.filtering.clear();
        let mut closed = Vec::new();
        for group in self.index.groups_with(&change.key) {
            for member in self.index.members_of(group) {
                let seat = self.boarded[member as usize];
                self.work_bytes += REFERENCE_BYTES;
                if self.loads[seat.order].through.is_some() {
                    closed.push(member);
                } else if subscription_of(&self.orders, seat).wants_kind(change) {
                    self.matching.push(member);
                } else {
                    self.filtering.push(member);
                }
            }
        }
        for member in closed {
            self.unlist(member);
        }
        !self.matching.is_empty()
    }

    fn unlist(&mut self, member: u64) {
        let subscription = subscription_of(&self.orders, self.boarded[member as usize]);
        self.index.remove(&subscription.span, member);
    }

    /// Gives the change of the last [`Self::find_watchers`] to its watchers.
    fn hand_out(&mut self, change: Change) {
        let at = change.at;
        if at.revision > self.revision {
            self.revision = at.revision;
            self.references = 0;
        }
        self.next = Position {
            revision: at.revision,
            sub: at.sub + 1,
        };
        self.work_bytes += change.bytes() + CHANGE_BYTES;
        let visited = self.matching.len() + self.filtering.len();
        if visited > 1 && self.references >= tuned("etcd.references", REFERENCES_PER_REVISION) {
            self.leave_half_behind();
        }
        self.references += visited;
        if self.matching.is_empty() {
            return;
        }

        let shared = Arc::new(SharedChange::new(change));
        for member in &self.matching {
            let seat = self.boarded[*member as usize];
            let load = &mut self.loads[seat.order];
            if load.through.is_some() {
                continue;
            }
            let Some(is_cached) = load.make_space(&shared, &self.orders[seat.order].account) else {
                load.through = Some(at.revision - 1);
                self.open_orders -= 1;
                continue;
            };
            let Outcome::Read(batch) = &mut load.outcomes[seat.watcher] else {
                unreachable!("the watcher is on board");
            };
            let cache_bytes = if is_cached { usize::MAX } else { 0 };
            batch.add(&shared, cache_bytes);
        }
    }

    /// Drops the batches of this change's watchers that have boarded last. The first one always stays.
    fn leave_half_behind(&mut self) {
        self.references = 0;
        let mut visited = [self.matching.as_slice(), &self.filtering].concat();
        visited.sort_unstable();
        let leaving = visited.split_off(visited.len().div_ceil(2));
        self.matching.retain(|member| *member < leaving[0]);
        for member in leaving {
            self.unlist(member);
            let seat = self.boarded[member as usize];
            let load = &mut self.loads[seat.order];
            load.outcomes[seat.watcher] = Outcome::NotReached;
            load.has_left = true;
        }
    }

    /// For each order, the outcomes of its watchers. `None` if the pass has not reached the one
    /// that has waited longest, so that the order keeps its place. An order that was too much for
    /// the pass gives way to the others.
    pub fn finish(mut self) -> Vec<Option<Vec<Outcome>>> {
        if self.has_reached_present() {
            self.board_up_to(i64::MAX);
        }
        let present = self.present;
        let through = present.min(self.next.revision - 1);
        let loads = self.loads.into_iter().zip(self.orders.iter());
        loads
            .map(|(load, order)| load.finish(order, through, present))
            .collect()
    }
}

fn subscription_of(orders: &[Arc<Order>], seat: Seat) -> &Arc<Subscription> {
    &orders[seat.order].watchers[seat.watcher].subscription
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
        let is_full = self.bytes >= tuned("etcd.response_bytes", RESPONSE_BYTES);
        if has_earlier_revision && (!fits || is_full) {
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
        let can_be_read =
            |outcome: &&Outcome| matches!(outcome, Outcome::Read(_) | Outcome::NotReached);
        let first = self.outcomes.iter().find(can_be_read);
        if !self.has_left && matches!(first, Some(Outcome::NotReached)) {
            return None;
        }
        Some(self.outcomes)
    }
}
