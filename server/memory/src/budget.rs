//! The lanes, their queues, and the search for stalled calls.
//!
//! One lock guards all counts. Dropping a call or a reservation takes that lock, so neither is
//! dropped under it.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::account::{Call, Reservation};
use crate::sizes::{Lane, Sizes};

/// The time between two searches for stalled calls.
const ROUND: Duration = Duration::from_secs(1);
/// A call has stalled once it has waited for its client in so many rounds, without any progress.
pub(crate) const STALLED_ROUNDS: u32 = 5;

/// Some bytes of one lane.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Claim {
    pub lane: Lane,
    pub bytes: usize,
}

/// The memory for the calls of all clients of a node.
pub struct Budget {
    pub(crate) sizes: Sizes,
    state: Mutex<State>,
    refused: AtomicU64,
    /// The sum of all [`WorkMemory`](crate::WorkMemory).
    pub(crate) work_bytes: AtomicUsize,
}

#[derive(Default)]
struct State {
    lanes: [LaneState; 3],
    /// The calls that hold anything, by their address.
    holders: HashMap<usize, Holder>,
    /// The number of finished searches.
    round: u64,
    waits: u64,
    cuts: u64,
}

#[derive(Default)]
struct LaneState {
    used_bytes: usize,
    waiters: VecDeque<Waiter>,
    /// A waiter fits its client's share, but not the lane. Nothing passes it.
    is_blocked: bool,
    /// The lane counts as short while the round is below this.
    short_until: u64,
}

struct Waiter {
    call: Arc<Call>,
    bytes: usize,
    turn: oneshot::Sender<Reservation>,
}

struct Holder {
    call: Weak<Call>,
    bytes: [usize; 3],
    /// The call's progress at the last search.
    moves: u64,
    idle_rounds: u32,
}

/// A user or an address. Its calls share a part of each lane.
pub struct Client {
    pub(crate) budget: Arc<Budget>,
    lanes: [ClientLane; 3],
}

/// These change only under the budget's lock.
#[derive(Default)]
struct ClientLane {
    /// A reservation above the share counts as the share. So it is granted when the client has
    /// nothing else.
    counted_bytes: AtomicUsize,
    waiters: AtomicUsize,
    short_until: AtomicU64,
}

impl Client {
    fn lane(&self, lane: Lane) -> &ClientLane {
        &self.lanes[lane as usize]
    }

    /// Whether its unread answers exceed its limit. Only answers without a reservation can cause
    /// that.
    #[must_use]
    pub fn is_overdrawn(&self) -> bool {
        let small = self.lane(Lane::Small).counted_bytes.load(Relaxed);
        let large = self.lane(Lane::Large).counted_bytes.load(Relaxed);
        small + large > self.budget.sizes.client_answers
    }
}

/// The state of a budget, for the metrics.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Figures {
    /// One entry for each lane.
    pub lanes: Vec<LaneFigures>,
    /// How often a call has had to wait.
    pub waits: u64,
    /// The calls that were refused.
    pub refused: u64,
    /// The stalled calls whose connections were closed.
    pub cuts: u64,
}

/// The state of one lane.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LaneFigures {
    /// The lane.
    pub lane: Lane,
    /// Its size.
    pub capacity_bytes: usize,
    /// What is reserved, or waits to be sent.
    pub used_bytes: usize,
    /// The calls that wait for it now.
    pub waiting: usize,
}

impl Budget {
    /// A budget of `total_bytes`, of which the answers of one client may take
    /// `client_answer_bytes`.
    #[must_use]
    pub fn new(total_bytes: usize, client_answer_bytes: usize) -> Arc<Budget> {
        let sizes = Sizes::new(total_bytes, client_answer_bytes);
        Arc::new(Budget {
            sizes,
            state: Mutex::default(),
            refused: AtomicU64::new(0),
            work_bytes: AtomicUsize::new(0),
        })
    }

    /// Starts the task that closes the connections of stalled calls. It ends with the budget.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn start(self: &Arc<Self>) {
        let budget = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(ROUND).await;
                let Some(budget) = budget.upgrade() else {
                    return;
                };
                budget.cut_stalled();
            }
        });
    }

    /// A new client, which holds nothing.
    #[must_use]
    pub fn client(self: &Arc<Self>) -> Arc<Client> {
        Arc::new(Client {
            budget: self.clone(),
            lanes: Default::default(),
        })
    }

    /// The current state.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let state = self.state.lock();
        let describe = |lane: Lane| LaneFigures {
            lane,
            capacity_bytes: self.sizes.capacity(lane),
            used_bytes: state.lanes[lane as usize].used_bytes,
            waiting: state.lanes[lane as usize].waiters.len(),
        };
        let lanes = Lane::ALL.map(describe).to_vec();
        Figures {
            lanes,
            waits: state.waits,
            refused: self.refused.load(Relaxed),
            cuts: state.cuts,
        }
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    /// Whether the unread answers of all clients exceed their lanes and the spare part.
    pub(crate) fn is_overdrawn(&self) -> bool {
        let state = self.state.lock();
        let small = state.lanes[Lane::Small as usize].used_bytes;
        let large = state.lanes[Lane::Large as usize].used_bytes;
        small + large > self.sizes.all_answers
    }

    /// Replaces the claim `old` of a call by `new`, if that fits now and passes no waiter.
    pub(crate) fn try_change(&self, call: &Arc<Call>, old: Claim, new: Claim) -> bool {
        let mut state = self.state.lock();
        let short_until = state.round + 1;
        let kept_bytes = if old.lane == new.lane { old.bytes } else { 0 };
        let own = call.client.lane(new.lane);
        if own.waiters.load(Relaxed) > 0 || !self.fits_share(&call.client, kept_bytes, new) {
            own.short_until.store(short_until, Relaxed);
            return false;
        }
        let lane = &mut state.lanes[new.lane as usize];
        let wanted_bytes = lane.used_bytes - kept_bytes + new.bytes;
        if lane.is_blocked || wanted_bytes > self.sizes.capacity(new.lane) {
            lane.short_until = short_until;
            return false;
        }
        self.add(&mut state, call, new);
        self.remove(&mut state, call, old);
        if old.bytes > kept_bytes {
            self.serve(state, old.lane);
        }
        true
    }

    /// Changes the size of a claim whether or not that fits.
    pub(crate) fn resize(&self, call: &Arc<Call>, old: Claim, bytes: usize) {
        let mut state = self.state.lock();
        let new = Claim {
            lane: old.lane,
            bytes,
        };
        self.add(&mut state, call, new);
        self.remove(&mut state, call, old);
        self.serve(state, old.lane);
    }

    pub(crate) fn release(&self, call: &Call, claim: Claim) {
        if claim.bytes > 0 {
            let mut state = self.state.lock();
            self.remove(&mut state, call, claim);
            self.serve(state, claim.lane);
        }
    }

    /// Waits for a claim that fits its lane. The caller may give up at any time.
    pub(crate) async fn wait(&self, call: &Arc<Call>, claim: Claim) -> Reservation {
        if self.try_change(call, Claim::default(), claim) {
            return Reservation::granted(call.clone(), claim);
        }
        // It is declared first, so that it runs after the receiver is dropped.
        let _leave = Leave {
            budget: self,
            lane: claim.lane,
        };
        let (turn, granted) = oneshot::channel();
        let waiter = Waiter {
            call: call.clone(),
            bytes: claim.bytes,
            turn,
        };
        self.enqueue(claim.lane, waiter);
        granted
            .await
            .expect("a waiter leaves the queue only with its reservation")
    }

    fn enqueue(&self, lane: Lane, waiter: Waiter) {
        let mut state = self.state.lock();
        state.waits += 1;
        waiter.call.client.lane(lane).waiters.fetch_add(1, Relaxed);
        state.lanes[lane as usize].waiters.push_back(waiter);
        self.serve(state, lane);
    }

    /// Grants what fits to the waiters of a lane, and removes those that have given up.
    fn serve(&self, mut state: MutexGuard<'_, State>, lane: Lane) {
        let waiters = std::mem::take(&mut state.lanes[lane as usize].waiters);
        let mut granted = Vec::new();
        let mut gone = Vec::new();
        let mut is_blocked = false;
        // The clients that have an earlier waiter.
        let mut passed: Vec<*const Client> = Vec::new();
        for waiter in waiters {
            let client = &waiter.call.client;
            let claim = Claim {
                lane,
                bytes: waiter.bytes,
            };
            if waiter.turn.is_closed() {
                client.lane(lane).waiters.fetch_sub(1, Relaxed);
                gone.push(waiter);
                continue;
            }
            if !is_blocked && !passed.contains(&Arc::as_ptr(client)) {
                let wanted_bytes = state.lanes[lane as usize].used_bytes + claim.bytes;
                if !self.fits_share(client, 0, claim) {
                    passed.push(Arc::as_ptr(client));
                } else if wanted_bytes > self.sizes.capacity(lane) {
                    is_blocked = true;
                } else {
                    client.lane(lane).waiters.fetch_sub(1, Relaxed);
                    self.add(&mut state, &waiter.call, claim);
                    granted.push(waiter);
                    continue;
                }
            }
            state.lanes[lane as usize].waiters.push_back(waiter);
        }
        state.lanes[lane as usize].is_blocked = is_blocked;
        drop(state);

        for Waiter { call, bytes, turn } in granted {
            // If the waiter has just given up, dropping the reservation returns it.
            drop(turn.send(Reservation::granted(call, Claim { lane, bytes })));
        }
    }

    fn fits_share(&self, client: &Client, kept_bytes: usize, claim: Claim) -> bool {
        let share = self.sizes.share(claim.lane);
        let others = client.lane(claim.lane).counted_bytes.load(Relaxed) - kept_bytes.min(share);
        others + claim.bytes.min(share) <= share
    }

    fn add(&self, state: &mut State, call: &Arc<Call>, Claim { lane, bytes }: Claim) {
        if bytes == 0 {
            return;
        }
        state.lanes[lane as usize].used_bytes += bytes;
        call.client
            .lane(lane)
            .counted_bytes
            .fetch_add(bytes.min(self.sizes.share(lane)), Relaxed);
        let new_holder = || Holder {
            call: Arc::downgrade(call),
            bytes: [0; 3],
            moves: 0,
            idle_rounds: 0,
        };
        let holder = state
            .holders
            .entry(Arc::as_ptr(call).addr())
            .or_insert_with(new_holder);
        holder.bytes[lane as usize] += bytes;
    }

    fn remove(&self, state: &mut State, call: &Call, Claim { lane, bytes }: Claim) {
        if bytes == 0 {
            return;
        }
        state.lanes[lane as usize].used_bytes -= bytes;
        call.client
            .lane(lane)
            .counted_bytes
            .fetch_sub(bytes.min(self.sizes.share(lane)), Relaxed);
        let address = std::ptr::from_ref(call).addr();
        let holder = state
            .holders
            .get_mut(&address)
            .expect("the claim was added");
        holder.bytes[lane as usize] -= bytes;
        if holder.bytes == [0; 3] {
            state.holders.remove(&address);
        }
    }

    /// Marks the answers of the node, or else those of one client, as short in this round.
    pub(crate) fn note_overdraft(&self, client: &Client) {
        let mut state = self.state.lock();
        let short_until = state.round + 1;
        if client.is_overdrawn() {
            client
                .lane(Lane::Small)
                .short_until
                .store(short_until, Relaxed);
        } else {
            state.lanes[Lane::Small as usize].short_until = short_until;
        }
    }

    /// One round: closes the connection of each stalled call whose memory another call needs.
    pub(crate) fn cut_stalled(&self) {
        let mut calls = Vec::new();
        let mut guard = self.state.lock();
        let State {
            lanes,
            holders,
            round,
            ..
        } = &mut *guard;
        for holder in holders.values_mut() {
            let Some(call) = holder.call.upgrade() else {
                continue;
            };
            let moves = call.moves.load(Relaxed);
            let is_idle = moves == holder.moves && call.waits_for_client();
            holder.moves = moves;
            holder.idle_rounds = if is_idle { holder.idle_rounds + 1 } else { 0 };

            let is_needed = |lane: Lane| {
                let all = &lanes[lane as usize];
                let own = call.client.lane(lane);
                let is_lane_short = all.is_blocked || *round < all.short_until;
                let is_share_short =
                    own.waiters.load(Relaxed) > 0 || *round < own.short_until.load(Relaxed);
                holder.bytes[lane as usize] > 0 && (is_lane_short || is_share_short)
            };
            let is_needed = Lane::ALL.into_iter().any(is_needed) || call.client.is_overdrawn();
            let must_end = is_needed && holder.idle_rounds >= STALLED_ROUNDS;
            calls.push((call, must_end));
        }
        *round += 1;
        drop(guard);

        let mut cuts = 0;
        for (call, must_end) in calls {
            if !must_end {
                continue;
            }
            let is_cut = call.link.cut();
            if is_cut {
                cuts += 1;
            }
        }
        if cuts > 0 {
            self.state.lock().cuts += cuts;
            tracing::warn!(
                calls = cuts,
                "closing the connections of clients that neither read nor send, because others \
                 wait for their memory"
            );
        }
    }
}

/// Lets the next waiters go on when one gives up.
struct Leave<'a> {
    budget: &'a Budget,
    lane: Lane,
}

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.budget.serve(self.budget.state.lock(), self.lane);
    }
}
