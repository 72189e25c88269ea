//! Thousands of replicas in one process, with the relay's own `tree` and a simulated clock.
//!
//! The replicas start within ten seconds, and know only the three members. After all have caught
//! up, a random half dies at once. A dead host answers nothing, so its callers wait for their time
//! limit. Frames are numbers. Links have a latency, but no limit on bandwidth.

mod feeder;
mod network;
mod replica;

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_relay::tree::{Address, BEAT, Places, Standing};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use self::feeder::Feeder;
use self::network::{Event, HostId, Network, address_of};
use self::replica::Replica;
use crate::report::Mark;

/// The members have the first host numbers, and host 0 leads.
const MEMBERS: usize = 3;
const START_WINDOW: Duration = Duration::from_secs(10);
const FRAME_INTERVAL: Duration = Duration::from_millis(100);
/// A current replica lacks at most the frames of the last second.
const MOST_FRAMES_BEHIND: u64 = 10;
/// The replicas have caught up if all stay current for this long.
const STEADY: Duration = Duration::from_secs(10);
const CATCH_UP_LIMIT: Duration = Duration::from_secs(300);

fn member_addresses() -> Vec<Address> {
    (0..MEMBERS).map(address_of).collect()
}

/// Runs each seed, and returns the marks for the worst figures.
pub fn run(replicas: usize, seeds: impl Iterator<Item = u64>) -> Vec<Mark> {
    let outcomes: Vec<_> = seeds.map(|seed| simulate(replicas, seed)).collect();
    let mark = |what: &str, figure: fn(&Outcome) -> f64, bound| {
        let worst = outcomes.iter().map(figure).fold(0.0, f64::max);
        Mark::at_most(format!("{replicas} simulated, {what}"), worst, bound)
    };
    vec![
        mark("greatest depth", |run| run.depth as f64, 12.0),
        mark("copies a frame", |run| run.copies, 1.1),
        mark(
            "seconds to catch up after half die",
            |run| run.repair_seconds,
            30.0,
        ),
    ]
}

struct Outcome {
    depth: usize,
    copies: f64,
    repair_seconds: f64,
}

fn simulate(replicas: usize, seed: u64) -> Outcome {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut world = World::new(replicas, &mut random);
    let forming_seconds = world.catch_up();
    let first_depth = world.greatest_depth;
    world.kill_half(&mut random);
    let repair_seconds = world.catch_up();
    let depth = world.greatest_depth;
    let copies = world.copies_a_frame();
    println!(
        "seed {seed}: formed in {forming_seconds:.1} s, depth {first_depth}; after half die, \
         caught up in {repair_seconds:.1} s, depth {depth}; {copies:.4} copies a frame"
    );
    Outcome {
        depth,
        copies,
        repair_seconds,
    }
}

struct World {
    network: Network,
    members: Vec<Feeder>,
    /// Only those that are alive.
    replicas: BTreeMap<HostId, Replica>,
    committed: u64,
    greatest_depth: usize,
}

fn member(id: HostId) -> Feeder {
    let places = Places::Member {
        spares_itself: id == 0,
    };
    let standing = Standing {
        path: [address_of(id)].into(),
        is_rooted: true,
        entries: 0,
    };
    Feeder::new(places, standing)
}

impl World {
    fn new(count: usize, random: &mut SmallRng) -> World {
        let mut network = Network::default();
        for id in 0..MEMBERS {
            network.schedule(BEAT.mul_f64(random.random()), id, Event::Timer);
        }
        let mut replicas = BTreeMap::new();
        for id in MEMBERS..MEMBERS + count {
            replicas.insert(id, Replica::new(id, random.random()));
            network.schedule(START_WINDOW.mul_f64(random.random()), id, Event::Timer);
        }
        World {
            network,
            members: (0..MEMBERS).map(member).collect(),
            replicas,
            committed: 0,
            greatest_depth: 0,
        }
    }

    fn kill_half(&mut self, random: &mut SmallRng) {
        let half = self.replicas.len() / 2;
        let victims = self.replicas.keys().copied().choose_multiple(random, half);
        for victim in victims {
            self.replicas.remove(&victim);
        }
    }

    /// Returns the seconds until all replicas are current and stay so, or infinity.
    fn catch_up(&mut self) -> f64 {
        let began = self.network.now;
        let mut current_since = began;
        while self.network.now < current_since + STEADY {
            if current_since > began + CATCH_UP_LIMIT {
                return f64::INFINITY;
            }
            self.commit_frame();
            self.run_for(FRAME_INTERVAL);
            if self.survey() < self.replicas.len() {
                current_since = self.network.now + FRAME_INTERVAL;
            }
        }
        (current_since - began).as_secs_f64()
    }

    fn commit_frame(&mut self) {
        self.committed += 1;
        for member in &mut self.members {
            member.standing.entries = self.committed;
            member.send_frames(&mut self.network);
        }
    }

    fn run_for(&mut self, length: Duration) {
        let network = &mut self.network;
        let end = network.now + length;
        while let Some((host, event)) = network.next_until(end) {
            if let Some(member) = self.members.get_mut(host) {
                handle_on_member(host, member, event, network);
            } else if let Some(replica) = self.replicas.get_mut(&host) {
                replica.handle(event, network);
            } else {
                network.lose(host, &event);
            }
        }
    }

    /// Counts the replicas that are current, and records their greatest depth. It follows the
    /// streams down from the members, and does not trust what an overlay says about itself.
    fn survey(&mut self) -> usize {
        let mut children = BTreeMap::<HostId, Vec<HostId>>::new();
        for replica in self.replicas.values() {
            if let Some(stream) = replica.parent
                && replica.entries() + MOST_FRAMES_BEHIND >= self.committed
            {
                children
                    .entry(stream.parent)
                    .or_default()
                    .push(stream.child);
            }
        }
        let mut level: Vec<HostId> = (0..MEMBERS).collect();
        let mut depth = 0;
        let mut current = 0;
        while !level.is_empty() {
            self.greatest_depth = self.greatest_depth.max(depth);
            let below = level.iter().filter_map(|host| children.remove(host));
            level = below.flatten().collect();
            current += level.len();
            depth += 1;
        }
        current
    }

    fn copies_a_frame(&self) -> f64 {
        let replicas = || self.replicas.values();
        let received: u64 = replicas().map(|replica| replica.received_frames).sum();
        let applied: u64 = replicas().map(Replica::entries).sum();
        received as f64 / applied as f64
    }
}

fn handle_on_member(id: HostId, member: &mut Feeder, event: Event, network: &mut Network) {
    match event {
        Event::Up(stream, message) => member.hear(stream, message, network),
        Event::Timer => {
            member.send_beacons(network);
            network.schedule(network.now + BEAT, id, Event::Timer);
        }
        _ => unreachable!("a member has no parent and no neighbours"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_tree_of_hundreds_repairs_itself_after_half_die() {
        for mark in super::run(300, 1..=3) {
            let again = "calamus-bench replicas --only simulated --simulated 300";
            assert!(mark.reached(), "{}; run `{again}`", mark.text());
        }
    }
}
