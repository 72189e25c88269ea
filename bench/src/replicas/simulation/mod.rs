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

use anyhow::{Result, ensure};
use calamus_relay::tree::{Address, BEAT, SlotLimits, Standing};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use self::feeder::Feeder;
use self::network::{Event, HostId, Network, address_of};
use self::replica::Replica;
use super::ReplicasArgs;
use crate::cases::Case;
use crate::report::{Combine, Figures};

/// The members have the first host numbers, and host 0 leads.
const MEMBERS: usize = 3;
const START_WINDOW: Duration = Duration::from_secs(10);
const FRAME_INTERVAL: Duration = Duration::from_millis(100);
/// A current replica lacks at most the frames of the last second.
const MOST_FRAMES_BEHIND: u64 = 10;
/// The replicas have caught up if all stay current for this long.
const STEADY: Duration = Duration::from_secs(10);
const CATCH_UP_LIMIT: Duration = Duration::from_secs(300);

const DEPTH: &str = "greatest depth";
const REPAIR_SECONDS: &str = "seconds to catch up after half die";
const EXTRA_COPIES: &str = "% more copies than frames";

fn member_addresses() -> Vec<Address> {
    (0..MEMBERS).map(address_of).collect()
}

/// Each round has the next seed, and each figure is the worst of all rounds.
pub fn run(args: &ReplicasArgs) -> Result<()> {
    let mut case = Case::new("the worst of all seeds", args.rounds.into());
    case.add(format!("{} replicas", args.simulated), args.simulated);
    let first_seed = u64::from(args.seed);
    let table = case.measure_blocking(|replicas, round| simulate(*replicas, first_seed + round))?;
    table.print();
    Ok(())
}

fn simulate(replicas: usize, seed: u64) -> Result<Figures> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut world = World::new(replicas, &mut random);
    let forming_seconds = world.catch_up();
    let first_depth = world.greatest_depth;
    world.kill_half(&mut random);
    let repair_seconds = world.catch_up();
    ensure!(
        forming_seconds.is_finite() && repair_seconds.is_finite(),
        "with seed {seed}, the replicas have not caught up within {CATCH_UP_LIMIT:?}"
    );
    let mut figures = Figures::default();
    for (name, value) in [
        ("seconds to form the tree", forming_seconds),
        ("its depth", first_depth as f64),
        (REPAIR_SECONDS, repair_seconds),
        (DEPTH, world.greatest_depth as f64),
        (EXTRA_COPIES, (world.copies_a_frame() - 1.0) * 100.0),
    ] {
        figures.add_as(Combine::Most, name, value);
    }
    Ok(figures)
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
    let capacity = SlotLimits::Member {
        spares_itself: id == 0,
    };
    let standing = Standing {
        path: [address_of(id)].into(),
        is_rooted: true,
        entries: 0,
    };
    Feeder::new(capacity, standing)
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
        let victims = self.replicas.keys().copied().sample(random, half);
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
    use super::*;

    #[test]
    fn a_tree_of_hundreds_repairs_itself_after_half_die() {
        let again = "calamus-bench replicas --only simulated --simulated 300";
        for seed in 1..=3 {
            let figures = simulate(300, seed).unwrap();
            for (name, most) in [(DEPTH, 12.0), (EXTRA_COPIES, 10.0), (REPAIR_SECONDS, 30.0)] {
                assert!(figures.get(name) <= most, "{figures}; run `{again}`");
            }
        }
    }
}
