//! The replicas that one replica knows, by HyParView: Leitão, Pereira and Rodrigues, "HyParView: a
//! membership protocol for reliable gossip-based broadcast", DSN 2007.
//!
//! A few *active* neighbours know each other, and announce their standing. A larger *passive*
//! reserve replaces those that fail. Random walks spread new replicas and mix the reserves. The
//! sizes are the paper's for 10,000 nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::relay::v1::gossip_request::Kind;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::{Action, Address, Standing};

const ACTIVE: usize = 5;
const PASSIVE: usize = 30;
/// The length of a walk, and the hop at which a new replica enters a reserve.
const WALK_HOPS: u32 = 6;
const PASSIVE_HOP: u32 = 3;
const SHUFFLED_ACTIVE: usize = 3;
const SHUFFLED_PASSIVE: usize = 4;

/// In each turn, a replica speaks to one neighbour.
const TURN: Duration = Duration::from_secs(2);
/// Once in this many turns it shuffles, and tries to fill its last active slots.
const SHUFFLE_TURNS: u32 = 30;

/// A message between replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gossip {
    pub kind: Kind,
    /// In a walk, the first has begun it.
    pub addresses: Vec<Address>,
    pub hops_left: u32,
}

impl From<Kind> for Gossip {
    fn from(kind: Kind) -> Gossip {
        Gossip {
            kind,
            addresses: Vec::new(),
            hops_left: 0,
        }
    }
}

pub(super) struct Neighbours {
    own: Address,
    /// Each with the standing that it has last announced.
    pub active: BTreeMap<Address, Standing>,
    pub passive: Vec<Address>,
    pub actions: Vec<Action>,
    has_joined: bool,
    turns: usize,
    next_turn: Duration,
    random: SmallRng,
}

impl Neighbours {
    pub fn new(own: Address, seed: u64) -> Neighbours {
        Neighbours {
            own,
            active: BTreeMap::new(),
            passive: Vec::new(),
            actions: Vec::new(),
            has_joined: false,
            turns: 0,
            next_turn: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
        }
    }

    /// Adds a replica to the reserve.
    pub fn learn(&mut self, address: Address) {
        if address == self.own
            || self.active.contains_key(&address)
            || self.passive.contains(&address)
        {
            return;
        }
        if self.passive.len() == PASSIVE {
            self.passive
                .swap_remove(self.random.random_range(0..PASSIVE));
        }
        self.passive.push(address);
    }

    /// Forgets a replica that has not answered.
    pub fn forget(&mut self, address: &Address) {
        self.passive.retain(|known| known != address);
        if self.active.remove(address).is_some() {
            self.recruit();
        }
    }

    pub fn tick(&mut self, now: Duration) {
        if now < self.next_turn {
            return;
        }
        self.next_turn = now + TURN;
        self.turns += 1;
        let shuffles = self.random.random_ratio(1, SHUFFLE_TURNS);
        if shuffles || self.active.len() <= ACTIVE / 2 {
            self.recruit();
        }
        let place = self.turns % self.active.len().max(1);
        let Some(next) = self.active.keys().nth(place).cloned() else {
            return;
        };
        if !shuffles {
            return self.send(next, Kind::Announce);
        }
        let mut addresses = vec![self.own.clone()];
        addresses.extend(
            self.active
                .keys()
                .cloned()
                .sample(&mut self.random, SHUFFLED_ACTIVE),
        );
        addresses.extend(self.sample(SHUFFLED_PASSIVE));
        self.send(
            next,
            Gossip {
                kind: Kind::Shuffle,
                addresses,
                hops_left: WALK_HOPS,
            },
        );
    }

    /// Some replicas of the reserve.
    pub fn sample(&mut self, count: usize) -> Vec<Address> {
        self.passive
            .sample(&mut self.random, count)
            .cloned()
            .collect()
    }

    /// Asks a replica of the reserve to become active. One without neighbours is never refused.
    fn recruit(&mut self) {
        let kind = match self.active.len() {
            ACTIVE => return,
            0 if self.has_joined => Kind::Insist,
            0 => Kind::Join,
            _ => Kind::Ask,
        };
        if let Some(candidate) = self.sample(1).pop() {
            self.send(candidate, kind);
        }
    }

    pub fn receive(&mut self, from: Address, standing: Standing, gossip: Gossip) {
        let is_active = self.active.contains_key(&from);
        match gossip.kind {
            Kind::Announce if is_active => {}
            Kind::Announce => self.send(from.clone(), Kind::Disconnect),
            Kind::Join => self.welcome(&from),
            Kind::Ask if !is_active && self.active.len() == ACTIVE => self.learn(from.clone()),
            Kind::Ask | Kind::Insist => self.accept(&from),
            Kind::Accept => self.activate(&from),
            Kind::Disconnect => {
                self.active.remove(&from);
                self.learn(from.clone());
            }
            Kind::ForwardJoin | Kind::Shuffle => self.walk(&from, gossip),
            Kind::ShuffleReply => self.learn_all(gossip.addresses),
        }
        if let Some(known) = self.active.get_mut(&from) {
            *known = standing;
        }
    }

    pub fn learn_all(&mut self, addresses: Vec<Address>) {
        for address in addresses {
            self.learn(address);
        }
    }

    fn welcome(&mut self, new: &Address) {
        self.accept(new);
        for other in self.active_except(new) {
            let addresses = vec![new.clone()];
            self.send(
                other,
                Gossip {
                    kind: Kind::ForwardJoin,
                    addresses,
                    hops_left: WALK_HOPS,
                },
            );
        }
    }

    /// Passes a walk on, or ends it here.
    fn walk(&mut self, from: &Address, gossip: Gossip) {
        let Some(origin) = gossip.addresses.first().cloned() else {
            return;
        };
        if gossip.hops_left == PASSIVE_HOP {
            self.learn(origin.clone());
        }
        let mut onward = self.active_except(from);
        onward.retain(|other| *other != origin);
        if gossip.hops_left > 0
            && let Some(next) = onward.choose(&mut self.random)
        {
            let hops_left = gossip.hops_left.min(WALK_HOPS) - 1;
            return self.send(
                next.clone(),
                Gossip {
                    hops_left,
                    ..gossip
                },
            );
        }
        if gossip.kind == Kind::ForwardJoin {
            return self.accept(&origin);
        }
        let addresses = self.sample(gossip.addresses.len());
        self.send(
            origin,
            Gossip {
                addresses,
                ..Kind::ShuffleReply.into()
            },
        );
        self.learn_all(gossip.addresses);
    }

    fn active_except(&self, one: &Address) -> Vec<Address> {
        self.active
            .keys()
            .filter(|other| *other != one)
            .cloned()
            .collect()
    }

    fn accept(&mut self, address: &Address) {
        self.activate(address);
        self.send(address.clone(), Kind::Accept);
    }

    /// Makes a replica active, if need be in place of a random other one.
    fn activate(&mut self, address: &Address) {
        if *address == self.own || self.active.contains_key(address) {
            return;
        }
        if self.active.len() == ACTIVE
            && let Some(dropped) = self.active.keys().choose(&mut self.random).cloned()
        {
            self.active.remove(&dropped);
            self.learn(dropped.clone());
            self.send(dropped, Kind::Disconnect);
        }
        self.passive.retain(|known| known != address);
        self.active.insert(address.clone(), Standing::default());
        self.has_joined = true;
    }

    fn send(&mut self, to: Address, gossip: impl Into<Gossip>) {
        if to != self.own {
            self.actions.push(Action::Send {
                to,
                gossip: gossip.into(),
            });
        }
    }
}
