//! When a replica looks for a parent, and whom it asks.
//!
//! | the parent | the replica |
//! | --- | --- |
//! | is gone or silent, is fed by this replica, or is too deep | leaves it, and searches at once |
//! | reaches no leader | keeps it, and searches later: the further down, the later |
//! | still lacks what a neighbour had a second ago | asks that neighbour |
//!
//! So the top of a subtree repairs it, and the replicas below keep their parents. The last row is
//! the rule of Plumtree (Leitão, Pereira and Rodrigues, "Epidemic Broadcast Trees", SRDS 2007),
//! applied to a stream.
//!
//! A search asks the neighbours first, and the members last. A node without a free slot names its
//! children, so a search descends to a free slot by a random way.

use std::collections::VecDeque;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::neighbours::{Gossip, Neighbours};
use super::{Action, Address, BEAT, MAX_DEPTH, Standing};

const SILENCE_LIMIT: Duration = Duration::from_millis(1500);
/// How long a parent may be cut off, or behind a neighbour.
const PATIENCE: Duration = Duration::from_secs(1);
/// The next candidate is asked if the last has not answered in this time.
const HEDGE: Duration = Duration::from_millis(150);
/// The pause after a search in vain doubles between these two.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
const MOST_ASKED: usize = 48;
/// How many are taken from the reserve, and from one list of referrals.
const SAMPLE: usize = 3;
/// A search ends when this many nodes lack the next frame, unless the parents are fixed.
const ENOUGH_PURGED: usize = 4;
/// After this many searches in vain, a replica is seeded although it has a parent that is cut off.
const SEARCHES_BEFORE_SEED: u32 = 3;

/// Where a replica may find its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parents {
    /// Anywhere. It has neighbours.
    ByGossip,
    /// Wherever it is referred to. It has no neighbours, because they could not call it.
    ByReferral,
    /// Only among its sources.
    Fixed,
}

struct Parent {
    address: Address,
    standing: Standing,
    silent_at: Duration,
}

#[derive(Default)]
struct Search {
    candidates: VecDeque<Address>,
    asked: Vec<Address>,
    unanswered: Vec<Address>,
    purged: Vec<Address>,
    next_ask: Duration,
}

/// A neighbour that was ahead of the parent.
struct Rival {
    address: Address,
    entries: u64,
    since: Duration,
}

/// One replica's part of the tree. Times count from any fixed moment.
pub struct Overlay {
    own: Address,
    parents: Parents,
    /// The addresses that the operator has given, and the members and stand-by nodes.
    sources: Vec<Address>,
    roots: Vec<Address>,
    neighbours: Neighbours,
    parent: Option<Parent>,
    /// The node that the next search asks first. The parent of the last parent has a free slot if
    /// that one has died. The source of a copy keeps the frames after it.
    first_choice: Option<Address>,
    rival: Option<Rival>,
    search: Option<Search>,
    next_search: Duration,
    searches_in_vain: u32,
    actions: Vec<Action>,
    random: SmallRng,
}

impl Overlay {
    pub fn new(own: Address, parents: Parents, sources: Vec<Address>, seed: u64) -> Overlay {
        let mut random = SmallRng::seed_from_u64(seed);
        Overlay {
            neighbours: Neighbours::new(own.clone(), random.random()),
            own,
            parents,
            sources,
            roots: Vec::new(),
            parent: None,
            first_choice: None,
            rival: None,
            search: None,
            next_search: Duration::ZERO,
            searches_in_vain: 0,
            actions: Vec::new(),
            random,
        }
    }

    /// Replaces the addresses of the members and the stand-by nodes.
    pub fn set_roots(&mut self, roots: Vec<Address>) {
        self.roots = roots;
    }

    pub fn parent(&self) -> Option<&Address> {
        self.parent.as_ref().map(|parent| &parent.address)
    }

    pub fn is_neighbour(&self, address: &Address) -> bool {
        self.neighbours.active.contains_key(address)
    }

    pub fn count_neighbours(&self) -> usize {
        self.neighbours.active.len()
    }

    /// The standing of this replica, if it has that many entries.
    pub fn standing(&self, entries: u64) -> Standing {
        let above = self
            .parent
            .iter()
            .flat_map(|parent| parent.standing.path.iter());
        Standing {
            path: above.chain([&self.own]).cloned().collect(),
            is_rooted: self.is_rooted(),
            entries,
        }
    }

    fn is_rooted(&self) -> bool {
        self.parent
            .as_ref()
            .is_some_and(|parent| parent.standing.is_rooted)
    }

    fn depth(&self) -> u32 {
        self.parent
            .as_ref()
            .map_or(0, |parent| parent.standing.path.len() as u32)
    }

    /// Takes what the last calls have decided.
    pub fn take_actions(&mut self) -> Vec<Action> {
        self.actions.append(&mut self.neighbours.actions);
        std::mem::take(&mut self.actions)
    }

    /// When [`Self::tick`] is due next: within one beat.
    pub fn next_tick(&self, now: Duration) -> Duration {
        let mut next = now + BEAT;
        if let Some(parent) = &self.parent {
            next = next.min(parent.silent_at);
        }
        match &self.search {
            Some(search) => next.min(search.next_ask),
            None if self.is_rooted() => next,
            None => next.min(self.next_search),
        }
    }

    pub fn tick(&mut self, now: Duration) {
        if self.parents == Parents::ByGossip {
            self.neighbours.tick(now);
        }
        if self
            .parent
            .as_ref()
            .is_some_and(|parent| parent.silent_at <= now)
        {
            self.leave_parent(now);
        }
        match &self.search {
            Some(search) if search.next_ask <= now => self.ask_next(now),
            None if !self.is_rooted() && self.next_search <= now => {
                let candidates = self.candidates();
                self.begin_search(candidates, now);
            }
            _ => {}
        }
    }

    /// Records a sign of life of the parent. Its next one may take `extra` longer than usual.
    pub fn hear_parent(&mut self, now: Duration, extra: Duration) {
        if let Some(parent) = &mut self.parent {
            parent.silent_at = now + SILENCE_LIMIT + extra;
        }
    }

    /// Records the standing in the parent's beacon.
    pub fn hear_beacon(&mut self, standing: Standing, now: Duration) {
        if !self.may_follow(&standing) {
            return self.leave_parent(now);
        }
        let Some(parent) = &mut self.parent else {
            return;
        };
        let has_changed = parent.standing.is_rooted != standing.is_rooted;
        self.rival
            .take_if(|rival| rival.entries <= standing.entries);
        parent.standing = standing;
        if has_changed {
            self.settle(now);
        }
        if self.search.is_none()
            && let Some(rival) = self.rival.take_if(|rival| rival.since + PATIENCE <= now)
        {
            self.begin_search(vec![rival.address], now);
        }
    }

    fn may_follow(&self, standing: &Standing) -> bool {
        !standing.path.contains(&self.own) && standing.path.len() <= MAX_DEPTH
    }

    /// Ends the search. If the parent is cut off, those above get time to mend that.
    fn settle(&mut self, now: Duration) {
        self.search = None;
        self.searches_in_vain = 0;
        self.next_search = now + PATIENCE * self.depth().pow(2);
    }

    /// Gives up the parent, for example because its stream has ended.
    pub fn leave_parent(&mut self, now: Duration) {
        if let Some(parent) = self.parent.take() {
            self.actions.push(Action::LeaveParent);
            self.first_choice = parent.standing.path.iter().nth_back(1).cloned();
            self.neighbours.forget(&parent.address);
        }
        self.rival = None;
        self.search = None;
        // The short pause bounds the rate at which a faulty parent is tried again.
        self.next_search = now + FIRST_PAUSE.mul_f32(self.random.random());
    }

    /// Records that a copy from `source` is installed.
    pub fn seeded_by(&mut self, source: Address) {
        self.first_choice = Some(source);
    }

    /// Records a message of the replica at the end of `standing.path`.
    pub fn hear_gossip(&mut self, standing: Standing, gossip: Gossip, now: Duration) {
        let Some(from) = standing.path.last().cloned() else {
            return;
        };
        if self.parents != Parents::ByGossip {
            return;
        }
        if let Some(parent) = &self.parent
            && self.rival.is_none()
            && standing.is_rooted
            && standing.entries > parent.standing.entries
            && !standing.path.contains(&parent.address)
        {
            self.rival = Some(Rival {
                address: from.clone(),
                entries: standing.entries,
                since: now,
            });
        }
        self.neighbours.receive(from, standing, gossip);
    }

    /// Records that a message has not reached a replica.
    pub fn send_failed(&mut self, address: &Address) {
        self.neighbours.forget(address);
    }

    /// Records that a candidate offers a slot. Returns whether it is the parent now.
    pub fn welcomed(
        &mut self,
        address: Address,
        standing: Standing,
        referrals: Vec<Address>,
        now: Duration,
    ) -> bool {
        self.neighbours.learn_all(referrals);
        let is_awaited = self
            .search
            .as_ref()
            .is_some_and(|search| search.unanswered.contains(&address));
        if !is_awaited || !self.may_follow(&standing) {
            self.refused(&address, Vec::new(), false, now);
            return false;
        }
        self.neighbours
            .learn_all(standing.path.iter().skip(1).cloned().collect());
        self.parent = Some(Parent {
            address,
            standing,
            silent_at: now + SILENCE_LIMIT,
        });
        self.rival = None;
        self.settle(now);
        true
    }

    /// Records that a candidate has refused, or has not answered.
    pub fn refused(
        &mut self,
        address: &Address,
        mut referrals: Vec<Address>,
        has_purged: bool,
        now: Duration,
    ) {
        let Some(search) = &mut self.search else {
            return;
        };
        if !search.unanswered.contains(address) {
            return;
        }
        search.unanswered.retain(|other| other != address);
        if has_purged {
            search.purged.push(address.clone());
        }
        if self.parents != Parents::Fixed {
            referrals.shuffle(&mut self.random);
            for referral in referrals.into_iter().take(SAMPLE) {
                search.candidates.push_front(referral);
            }
        }
        self.ask_next(now);
    }

    fn candidates(&mut self) -> Vec<Address> {
        if self.parents == Parents::Fixed {
            return self.sources.clone();
        }
        let mut rooted: Vec<_> = self.neighbours.active.iter().collect();
        rooted.retain(|(_, standing)| standing.is_rooted && self.may_follow(standing));
        rooted.sort_by_key(|(_, standing)| standing.path.len());

        let mut candidates = Vec::from_iter(self.first_choice.take());
        candidates.extend(rooted.into_iter().map(|(address, _)| address.clone()));
        candidates.extend(self.neighbours.sample(SAMPLE));
        for known in [&mut self.sources, &mut self.roots] {
            known.shuffle(&mut self.random);
            candidates.extend_from_slice(known);
        }
        candidates
    }

    fn begin_search(&mut self, candidates: Vec<Address>, now: Duration) {
        let asked = self
            .parent()
            .into_iter()
            .chain([&self.own])
            .cloned()
            .collect();
        self.search = Some(Search {
            candidates: candidates.into(),
            asked,
            ..Search::default()
        });
        self.ask_next(now);
    }

    fn ask_next(&mut self, now: Duration) {
        let Some(search) = &mut self.search else {
            return;
        };
        search.next_ask = now + HEDGE;
        // Fixed sources keep their order, so the source of a copy may be the last of them.
        let needs_copy = self.parents != Parents::Fixed && search.purged.len() >= ENOUGH_PURGED;
        if search.asked.len() >= MOST_ASKED || needs_copy {
            search.candidates.clear();
        }
        search
            .candidates
            .retain(|candidate| !search.asked.contains(candidate));
        let Some(address) = search.candidates.pop_front() else {
            if search.unanswered.is_empty() {
                self.end_search_in_vain(now);
            }
            return;
        };
        search.asked.push(address.clone());
        search.unanswered.push(address.clone());
        self.actions.push(Action::Ask {
            address,
            insists: self.searches_in_vain > 0 || self.parents == Parents::Fixed,
            needs_root: self.parent.is_some(),
        });
    }

    fn end_search_in_vain(&mut self, now: Duration) {
        let mut purged = self.search.take().unwrap_or_default().purged;
        if self.is_rooted() {
            return;
        }
        self.searches_in_vain = self.searches_in_vain.saturating_add(1);
        let may_seed = self.parent.is_none() || self.searches_in_vain >= SEARCHES_BEFORE_SEED;
        if may_seed && !purged.is_empty() {
            self.leave_parent(now);
            // Referrals lead away from the members, which are to be spared.
            purged.reverse();
            purged.sort_by_key(|address| self.roots.contains(address));
            self.actions.push(Action::Seed { from: purged });
        }
        let doubled = FIRST_PAUSE * (1 << self.searches_in_vain.min(8));
        let pause = doubled.min(LONGEST_PAUSE) + 2 * PATIENCE * self.depth().pow(2);
        self.next_search = now + pause.mul_f32(self.random.random_range(0.5..1.0));
    }
}
