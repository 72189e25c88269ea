//! A simulated replica. It drives its overlay as the relay's `follow` does.

use std::time::Duration;

use calamus_relay::tree::{
    Action, Address, Applicant, BEAT, ChildKind, DEFAULT_FEEDS, Overlay, Parents, SlotLimits,
    Standing,
};

use super::feeder::Feeder;
use super::member_addresses;
use super::network::{Down, Event, HostId, Network, Stream, Up, address_of, host_at};

/// The timer waits this much longer than the beat, because a beacon usually comes first.
const BEAT_SLACK: Duration = Duration::from_millis(150);

pub struct Replica {
    id: HostId,
    overlay: Overlay,
    feeder: Feeder,
    pub parent: Option<Stream>,
    /// It includes the frames that arrive on a stream which this replica has closed.
    pub received_frames: u64,
    asks: Vec<Stream>,
    streams: u32,
    next_beat: Duration,
    /// The time of the earliest timer event that is scheduled.
    timer: Option<Duration>,
}

impl Replica {
    pub fn new(id: HostId, seed: u64) -> Replica {
        let capacity = SlotLimits::Replica {
            branches: DEFAULT_FEEDS,
        };
        let mut overlay = Overlay::new(address_of(id), Parents::ByGossip, member_addresses(), seed);
        overlay.set_roots(member_addresses());
        Replica {
            id,
            overlay,
            feeder: Feeder::new(capacity, Standing::default()),
            parent: None,
            received_frames: 0,
            asks: Vec::new(),
            streams: 0,
            next_beat: Duration::ZERO,
            timer: None,
        }
    }

    pub fn entries(&self) -> u64 {
        self.feeder.standing.entries
    }

    pub fn handle(&mut self, event: Event, network: &mut Network) {
        match event {
            Event::Timer => self.tick(network),
            Event::Up(stream, message) => self.feeder.hear(stream, message, network),
            Event::Down(stream, message) => self.hear(stream, message, network),
            Event::Gossip(_, standing, gossip) => {
                self.overlay.hear_gossip(standing, gossip, network.now)
            }
            Event::GossipFailed(host) => self.overlay.send_failed(&address_of(host)),
        }
        for action in self.overlay.take_actions() {
            self.act(action, network);
        }
        let due = self.due(network.now);
        if self.timer.is_none_or(|at| due < at) {
            self.timer = Some(due);
            network.schedule(due, self.id, Event::Timer);
        }
    }

    fn due(&self, now: Duration) -> Duration {
        self.next_beat.min(self.overlay.next_tick(now + BEAT))
    }

    fn tick(&mut self, network: &mut Network) {
        let now = network.now;
        self.timer.take_if(|at| *at <= now);
        if self.next_beat <= now {
            self.beat(network);
        } else if self.due(now) <= now {
            self.overlay.tick(now);
        }
    }

    fn beat(&mut self, network: &mut Network) {
        self.next_beat = network.now + BEAT + BEAT_SLACK;
        self.overlay.tick(network.now);
        self.publish(network);
        self.send_report(network);
    }

    fn publish(&mut self, network: &mut Network) {
        self.feeder.standing = self.overlay.standing(self.entries());
        self.feeder.send_beacons(network);
    }

    fn send_report(&self, network: &mut Network) {
        if let Some(stream) = self.parent {
            let entries = self.entries();
            network.send_up(stream, Up::Report { entries });
        }
    }

    fn close_stream(&mut self, network: &mut Network) {
        if let Some(stream) = self.parent.take() {
            network.send_up(stream, Up::Close);
        }
    }

    fn act(&mut self, action: Action, network: &mut Network) {
        match action {
            Action::Ask {
                address,
                insists,
                needs_root,
            } => self.ask(&address, insists, needs_root, network),
            Action::Send { to, gossip } => {
                let standing = self.overlay.standing(self.entries());
                let event = Event::Gossip(self.id, standing, gossip);
                network.send(self.id, host_at(&to), event);
            }
            Action::LeaveParent => {
                self.close_stream(network);
                self.publish(network);
            }
            Action::Seed { .. } => unreachable!("no simulated host purges frames"),
        }
    }

    fn ask(&mut self, address: &Address, insists: bool, needs_root: bool, network: &mut Network) {
        self.streams += 1;
        let stream = Stream {
            child: self.id,
            parent: host_at(address),
            number: self.streams,
        };
        let request = Up::Request(Applicant {
            address: address_of(self.id),
            place: ChildKind::Branch,
            entries: self.entries(),
            insists,
            needs_root,
        });
        self.asks.push(stream);
        network.dial(self.id, stream.parent, Event::Up(stream, request));
    }

    fn hear(&mut self, stream: Stream, message: Down, network: &mut Network) {
        if let Down::Frames(frames) = &message {
            self.received_frames += frames.end - frames.start;
        }
        if self.parent == Some(stream) {
            self.hear_parent(message, network);
        } else if self.asks.contains(&stream) {
            self.asks.retain(|other| *other != stream);
            self.hear_candidate(stream, message, network);
        } else if matches!(message, Down::Welcome(..)) {
            network.send_up(stream, Up::Close);
        }
    }

    fn hear_parent(&mut self, message: Down, network: &mut Network) {
        self.overlay.hear_parent(network.now, Duration::ZERO);
        match message {
            Down::Frames(frames) => {
                assert_eq!(frames.start, self.entries(), "frames arrive in order");
                self.feeder.standing.entries = frames.end;
                self.feeder.send_frames(network);
            }
            Down::Beacon(standing) => {
                self.overlay.hear_beacon(standing, network.now);
                self.beat(network);
            }
            _ => self.overlay.leave_parent(network.now),
        }
    }

    fn hear_candidate(&mut self, stream: Stream, answer: Down, network: &mut Network) {
        let address = address_of(stream.parent);
        let now = network.now;
        match answer {
            Down::Welcome(standing, referrals) => {
                if self.overlay.welcomed(address, standing, referrals, now) {
                    self.adopt(stream, network);
                } else {
                    network.send_up(stream, Up::Close);
                }
            }
            Down::Refusal(referrals) => self.overlay.refused(&address, referrals, false, now),
            _ => {
                self.overlay.send_failed(&address);
                self.overlay.refused(&address, Vec::new(), false, now);
            }
        }
    }

    fn adopt(&mut self, stream: Stream, network: &mut Network) {
        self.asks.clear();
        self.close_stream(network);
        self.parent = Some(stream);
        self.send_report(network);
    }
}
