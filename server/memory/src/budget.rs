//! The lanes and their queues.
//!
//! One lock guards all counts. Dropping a call or a reservation takes that lock, so neither is
//! dropped under it.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::account::{Call, Reservation};
use crate::shares::{Shares, TenantId, Waiter};
use crate::sizes::{Lane, Sizes};

/// The time between two searches for stalled calls.
const ROUND: Duration = Duration::from_secs(1);
/// A call waits at most so many rounds for the pace of other databases. It is refused after 20.
const PACED_ROUNDS: u64 = 12;
/// A tight budget grants this fraction of each lane.
const TIGHT_DIVISOR: usize = 8;
/// The database of the clients that [`Budget::client`] makes.
const FIRST_TENANT: TenantId = 0;

/// Some bytes of one lane.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Claim {
    pub lane: Lane,
    pub bytes: usize,
}

/// The memory for the calls of all clients of a node.
pub struct Budget {
    pub(crate) sizes: Sizes,
    /// The answers that a database may have under way in a lane, whatever the others have.
    least_answers: usize,
    pub(crate) state: Mutex<State>,
    last_tenant: AtomicU64,
    refused: AtomicU64,
    /// The sum of all [`WorkMemory`](crate::WorkMemory).
    pub(crate) work_bytes: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct State {
    pub lanes: [LaneState; 3],
    /// The calls that hold anything, by their address.
    pub holders: HashMap<usize, Holder>,
    /// The number of finished searches.
    pub round: u64,
    waits: u64,
    pub cuts: u64,
    /// See [`Budget::set_tight`].
    is_tight: bool,
    shortages: u64,
}

#[derive(Default)]
pub(crate) struct LaneState {
    pub used_bytes: usize,
    pub shares: Shares,
    /// The lane counts as short while the round is below this.
    pub short_until: u64,
    /// A database lacks its fair share while the round is below this.
    pub denies_share_until: u64,
}

pub(crate) struct Holder {
    pub call: Weak<Call>,
    pub tenant: TenantId,
    pub parts: [Part; 3],
    /// The call's progress at the last search.
    pub moves: u64,
    pub idle_rounds: u32,
}

/// What one call holds of one lane.
#[derive(Clone, Copy, Default)]
pub(crate) struct Part {
    pub bytes: usize,
    pub since_round: u64,
    /// It counts among the recent calls of its database.
    pub is_recent: bool,
}

/// Why a claim cannot be granted now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// Its client has its share.
    Client,
    /// Its database has more answers under way than the others.
    Pace,
    /// The lane is too full.
    Lane,
}

/// One database. Each lane is divided between databases first, and then between their clients.
#[derive(Clone)]
pub struct Tenant {
    budget: Arc<Budget>,
    id: TenantId,
}

impl Tenant {
    /// A new client of this database, which holds nothing.
    #[must_use]
    pub fn client(&self) -> Arc<Client> {
        Arc::new(Client {
            budget: self.budget.clone(),
            tenant: self.id,
            lanes: Default::default(),
        })
    }
}

/// A user or an address in one database. Its calls share a part of each lane.
pub struct Client {
    pub(crate) budget: Arc<Budget>,
    tenant: TenantId,
    lanes: [ClientLane; 3],
}

/// These change only under the budget's lock.
#[derive(Default)]
pub(crate) struct ClientLane {
    /// A reservation above the share counts as the share. So it is granted when the client has
    /// nothing else.
    counted_bytes: AtomicUsize,
    pub waiters: AtomicUsize,
    pub short_until: AtomicU64,
}

impl Client {
    pub(crate) fn lane(&self, lane: Lane) -> &ClientLane {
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
    /// The stalled or hoarding calls whose connections were closed.
    pub cuts: u64,
    /// How often the budget has become tight.
    pub shortages: u64,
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
    /// `client_answer_bytes`. Beside another database, one may have `least_answers` under way in each
    /// lane.
    #[must_use]
    pub fn new(
        total_bytes: usize,
        client_answer_bytes: usize,
        least_answers: usize,
    ) -> Arc<Budget> {
        let sizes = Sizes::new(total_bytes, client_answer_bytes);
        Arc::new(Budget {
            sizes,
            least_answers,
            state: Mutex::default(),
            last_tenant: AtomicU64::new(FIRST_TENANT),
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

    /// The database that the node's own work counts for.
    #[must_use]
    pub fn first_tenant(self: &Arc<Self>) -> Tenant {
        Tenant {
            budget: self.clone(),
            id: FIRST_TENANT,
        }
    }

    /// A further database.
    #[must_use]
    pub fn new_tenant(self: &Arc<Self>) -> Tenant {
        Tenant {
            budget: self.clone(),
            id: self.last_tenant.fetch_add(1, Relaxed) + 1,
        }
    }

    /// A new client of [`Self::first_tenant`].
    #[must_use]
    pub fn client(self: &Arc<Self>) -> Arc<Client> {
        self.first_tenant().client()
    }

    /// The current state.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let state = self.state.lock();
        let describe = |lane: Lane| {
            let all = &state.lanes[lane as usize];
            let shares = all.shares.by_tenant.values();
            LaneFigures {
                lane,
                capacity_bytes: self.sizes.capacity(lane),
                used_bytes: all.used_bytes,
                waiting: shares.map(|share| share.waiters.len()).sum(),
            }
        };
        let lanes = Lane::ALL.map(describe).to_vec();
        Figures {
            lanes,
            waits: state.waits,
            refused: self.refused.load(Relaxed),
            cuts: state.cuts,
            shortages: state.shortages,
        }
    }

    /// Says whether the process is about to run out of memory. Meanwhile each lane grants only a small
    /// part of its size, or a single claim.
    pub fn set_tight(&self, is_tight: bool) {
        let mut state = self.state.lock();
        let was_tight = std::mem::replace(&mut state.is_tight, is_tight);
        state.shortages += u64::from(is_tight && !was_tight);
        drop(state);
        if was_tight && !is_tight {
            for lane in Lane::ALL {
                self.serve(self.state.lock(), lane);
            }
        }
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    /// Whether the unread answers of all clients exceed their lanes and the spare part, and the
    /// database of `client` has at least its share of them.
    pub(crate) fn is_overdrawn(&self, client: &Client) -> bool {
        let state = self.state.lock();
        let small = &state.lanes[Lane::Small as usize];
        let large = &state.lanes[Lane::Large as usize];
        if small.used_bytes + large.used_bytes <= self.sizes.all_answers {
            return false;
        }
        let mut tenants: Vec<&TenantId> = small.shares.by_tenant.keys().collect();
        tenants.extend(large.shares.by_tenant.keys());
        tenants.sort_unstable();
        tenants.dedup();
        let own_bytes = small.shares.bytes_of(client.tenant) + large.shares.bytes_of(client.tenant);
        own_bytes >= self.sizes.all_answers / tenants.len()
    }

    /// Replaces the claim `old` of a call by `new`, if that fits now and passes no waiter.
    pub(crate) fn try_change(&self, call: &Arc<Call>, old: Claim, new: Claim) -> bool {
        let mut state = self.state.lock();
        let round = state.round;
        let tenant = call.client.tenant;
        let shares = &mut state.lanes[new.lane as usize].shares;
        shares.of(tenant).asked_round = Some(round);
        let is_behind_waiter = self.is_behind_waiter(shares, tenant, new);

        let kept_bytes = if old.lane == new.lane { old.bytes } else { 0 };
        let own = call.client.lane(new.lane);
        let mut obstacle = Some(Obstacle::Client);
        if own.waiters.load(Relaxed) == 0 {
            obstacle = self.obstacle(&mut state, call, kept_bytes, new, round);
        }
        if obstacle.is_none() && is_behind_waiter {
            obstacle = Some(Obstacle::Lane);
        }
        match obstacle {
            Some(Obstacle::Client) => own.short_until.store(round + 1, Relaxed),
            Some(Obstacle::Lane) => state.lanes[new.lane as usize].short_until = round + 1,
            Some(Obstacle::Pace) | None => {}
        }
        if obstacle.is_some() {
            return false;
        }
        self.grant(&mut state, call, new);
        self.remove(&mut state, call, old);
        if old.bytes > kept_bytes {
            self.serve(state, old.lane);
        }
        true
    }

    /// A request cannot wait, so within its fair share it passes the waiters of other databases.
    fn is_behind_waiter(&self, shares: &mut Shares, tenant: TenantId, claim: Claim) -> bool {
        let fair_bytes = shares.fair_bytes(self.sizes.capacity(claim.lane));
        let own = shares.of(tenant);
        if claim.lane == Lane::Requests && own.bytes + claim.bytes <= fair_bytes {
            return own.is_blocked;
        }
        shares.has_waiter_before(tenant)
    }

    /// What keeps `claim` from replacing `kept_bytes` of its call. Notes if that denies a database
    /// its fair share. The call has waited since `since_round`.
    fn obstacle(
        &self,
        state: &mut State,
        call: &Arc<Call>,
        kept_bytes: usize,
        claim: Claim,
        since_round: u64,
    ) -> Option<Obstacle> {
        if !self.fits_share(&call.client, kept_bytes, claim) {
            return Some(Obstacle::Client);
        }
        let tenant = call.client.tenant;
        let all = &mut state.lanes[claim.lane as usize];
        let is_new_answer = kept_bytes == 0 && claim.lane != Lane::Requests;
        let is_paced = is_new_answer && state.round < since_round + PACED_ROUNDS;
        if is_paced && all.shares.is_ahead(tenant, self.least_answers, state.round) {
            return Some(Obstacle::Pace);
        }

        let capacity = self.sizes.capacity(claim.lane);
        let held_bytes = all.shares.bytes_of(tenant) - kept_bytes;
        let is_modest = all.shares.is_modest(held_bytes, claim.bytes, capacity);
        let wanted_bytes = all.used_bytes - kept_bytes + claim.bytes;
        let mut limit = all.shares.limit(claim.lane, is_modest, capacity);
        if state.is_tight && all.used_bytes > kept_bytes {
            limit /= TIGHT_DIVISOR;
        }
        if wanted_bytes <= limit {
            return None;
        }
        if is_modest {
            all.denies_share_until = state.round + 1;
        }
        Some(Obstacle::Lane)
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
        self.enqueue(call, claim, turn);
        granted
            .await
            .expect("a waiter leaves the queue only with its reservation")
    }

    fn enqueue(&self, call: &Arc<Call>, claim: Claim, turn: oneshot::Sender<Reservation>) {
        let mut state = self.state.lock();
        state.waits += 1;
        let waiter = Waiter {
            call: call.clone(),
            bytes: claim.bytes,
            arrival: state.waits,
            since_round: state.round,
            turn,
        };
        call.client.lane(claim.lane).waiters.fetch_add(1, Relaxed);
        let shares = &mut state.lanes[claim.lane as usize].shares;
        shares.of(call.client.tenant).waiters.push_back(waiter);
        self.serve(state, claim.lane);
    }

    /// Grants what fits to the waiters of a lane, and removes those that have given up. The database
    /// that holds least comes first. If its next waiter does not fit the lane, nothing passes it.
    pub(crate) fn serve(&self, mut state: MutexGuard<'_, State>, lane: Lane) {
        let mut gone = Vec::new();
        let mut scans = Vec::new();
        for (tenant, share) in &mut state.lanes[lane as usize].shares.by_tenant {
            share.is_blocked = false;
            for waiter in std::mem::take(&mut share.waiters) {
                if waiter.turn.is_closed() {
                    waiter.call.client.lane(lane).waiters.fetch_sub(1, Relaxed);
                    gone.push(waiter);
                } else {
                    share.waiters.push_back(waiter);
                }
            }
            if !share.waiters.is_empty() {
                scans.push(Scan::of(*tenant));
            }
        }

        let mut granted = Vec::new();
        while let Some(chosen) = next_scan(&scans, &state.lanes[lane as usize].shares) {
            let scan = &mut scans[chosen];
            let share = state.lanes[lane as usize].shares.of(scan.tenant);
            let waiter = share.waiters.remove(scan.place).expect("it was chosen");
            let claim = Claim {
                lane,
                bytes: waiter.bytes,
            };
            let client = Arc::as_ptr(&waiter.call.client);
            let is_passed = scan.passed.contains(&client);
            let mut obstacle = Some(Obstacle::Client);
            if !is_passed {
                obstacle = self.obstacle(&mut state, &waiter.call, 0, claim, waiter.since_round);
            }
            let Some(obstacle) = obstacle else {
                waiter.call.client.lane(lane).waiters.fetch_sub(1, Relaxed);
                self.grant(&mut state, &waiter.call, claim);
                granted.push(waiter);
                continue;
            };

            let share = state.lanes[lane as usize].shares.of(scan.tenant);
            share.waiters.insert(scan.place, waiter);
            match obstacle {
                Obstacle::Client => {
                    if !is_passed {
                        scan.passed.push(client);
                    }
                    scan.place += 1;
                }
                Obstacle::Pace => scan.place = share.waiters.len(),
                Obstacle::Lane => {
                    share.is_blocked = true;
                    break;
                }
            }
        }
        drop(state);

        for waiter in granted {
            let claim = Claim {
                lane,
                bytes: waiter.bytes,
            };
            // If the waiter has just given up, dropping the reservation returns it.
            drop(waiter.turn.send(Reservation::granted(waiter.call, claim)));
        }
    }

    fn fits_share(&self, client: &Client, kept_bytes: usize, claim: Claim) -> bool {
        let share = self.sizes.share(claim.lane);
        let others = client.lane(claim.lane).counted_bytes.load(Relaxed) - kept_bytes.min(share);
        others + claim.bytes.min(share) <= share
    }

    /// Adds a claim that its call has asked for.
    fn grant(&self, state: &mut State, call: &Arc<Call>, claim: Claim) {
        self.add(state, call, claim);
        let Some(holder) = state.holders.get_mut(&Arc::as_ptr(call).addr()) else {
            return;
        };
        let part = &mut holder.parts[claim.lane as usize];
        let share = state.lanes[claim.lane as usize].shares.of(holder.tenant);
        share.asked_round = Some(state.round);
        let is_first = claim.bytes > 0 && part.bytes == claim.bytes;
        if is_first {
            part.is_recent = true;
            share.recent_calls += 1;
        }
    }

    fn add(&self, state: &mut State, call: &Arc<Call>, Claim { lane, bytes }: Claim) {
        if bytes == 0 {
            return;
        }
        let all = &mut state.lanes[lane as usize];
        all.used_bytes += bytes;
        all.shares.of(call.client.tenant).bytes += bytes;
        call.client
            .lane(lane)
            .counted_bytes
            .fetch_add(bytes.min(self.sizes.share(lane)), Relaxed);
        let new_holder = || Holder {
            call: Arc::downgrade(call),
            tenant: call.client.tenant,
            parts: Default::default(),
            moves: 0,
            idle_rounds: 0,
        };
        let holder = state
            .holders
            .entry(Arc::as_ptr(call).addr())
            .or_insert_with(new_holder);
        let part = &mut holder.parts[lane as usize];
        if part.bytes == 0 {
            part.since_round = state.round;
        }
        part.bytes += bytes;
    }

    fn remove(&self, state: &mut State, call: &Call, Claim { lane, bytes }: Claim) {
        if bytes == 0 {
            return;
        }
        let all = &mut state.lanes[lane as usize];
        all.used_bytes -= bytes;
        let share = all.shares.of(call.client.tenant);
        share.bytes -= bytes;
        call.client
            .lane(lane)
            .counted_bytes
            .fetch_sub(bytes.min(self.sizes.share(lane)), Relaxed);
        let address = std::ptr::from_ref(call).addr();
        let holder = state
            .holders
            .get_mut(&address)
            .expect("the claim was added");
        let part = &mut holder.parts[lane as usize];
        part.bytes -= bytes;
        if part.bytes == 0 && part.is_recent {
            part.is_recent = false;
            share.recent_calls -= 1;
        }
        if holder.parts.iter().all(|part| part.bytes == 0) {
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
}

/// How far the waiters of one database have been looked at.
struct Scan {
    tenant: TenantId,
    /// The place of the next one in their queue.
    place: usize,
    /// The clients that have an earlier waiter.
    passed: Vec<*const Client>,
}

impl Scan {
    fn of(tenant: TenantId) -> Scan {
        Scan {
            tenant,
            place: 0,
            passed: Vec::new(),
        }
    }
}

/// The place in `scans` of the database that holds least. Among equal ones, the earliest waiter
/// decides.
fn next_scan(scans: &[Scan], shares: &Shares) -> Option<usize> {
    let ranks = scans.iter().enumerate().filter_map(|(index, scan)| {
        let share = &shares.by_tenant[&scan.tenant];
        let waiter = share.waiters.get(scan.place)?;
        Some((share.bytes, waiter.arrival, index))
    });
    ranks.min().map(|(_, _, index)| index)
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
