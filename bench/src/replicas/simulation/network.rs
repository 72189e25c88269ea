//! The simulated clock, and the messages that are on their way.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use calamus_relay::tree::{Address, Applicant, Gossip, Standing};

/// The one-way latency of a link is between 1 ms and this.
const LONGEST_LATENCY_MS: usize = 25;
/// TCP and TLS take two round trips before the first message.
const HANDSHAKE_TRIPS: u32 = 4;
/// As in the relay's `links`.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// The number of a host, which is also its address.
pub type HostId = usize;

pub fn address_of(host: HostId) -> Address {
    host.to_string().into()
}

pub fn host_at(address: &Address) -> HostId {
    address.parse().expect("an address is a number")
}

/// One call of a child to a possible parent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stream {
    pub child: HostId,
    pub parent: HostId,
    pub number: u32,
}

/// From a child to a parent.
pub enum Up {
    Request(Applicant),
    Report { entries: u64 },
    Close,
}

/// From a parent to a child. The addresses are referrals.
pub enum Down {
    Welcome(Standing, Vec<Address>),
    Refusal(Vec<Address>),
    NoAnswer,
    Beacon(Standing),
    Frames(Range<u64>),
    Close,
}

pub enum Event {
    Timer,
    Up(Stream, Up),
    Down(Stream, Down),
    Gossip(HostId, Standing, Gossip),
    GossipFailed(HostId),
}

#[derive(Default)]
pub struct Network {
    pub now: Duration,
    /// By millisecond, and then in the order of scheduling.
    events: BTreeMap<u64, VecDeque<(HostId, Event)>>,
}

/// A link keeps its latency, so its messages stay in order.
fn latency(one: HostId, other: HostId) -> Duration {
    let millis = 1 + (one ^ other) % LONGEST_LATENCY_MS;
    Duration::from_millis(millis as u64)
}

impl Network {
    pub fn schedule(&mut self, at: Duration, host: HostId, event: Event) {
        let millis = at.max(self.now).as_nanos().div_ceil(1_000_000);
        let queue = self.events.entry(millis as u64).or_default();
        queue.push_back((host, event));
    }

    /// Moves the clock to the next event, or to `end` if that comes first.
    pub fn next_until(&mut self, end: Duration) -> Option<(HostId, Event)> {
        while let Some(mut first) = self.events.first_entry() {
            self.now = Duration::from_millis(*first.key());
            if self.now > end {
                break;
            }
            if let Some(event) = first.get_mut().pop_front() {
                return Some(event);
            }
            first.remove();
        }
        self.now = end;
        None
    }

    pub fn send(&mut self, from: HostId, to: HostId, event: Event) {
        self.schedule(self.now + latency(from, to), to, event);
    }

    /// Sends on a new connection.
    pub fn dial(&mut self, from: HostId, to: HostId, event: Event) {
        let delay = latency(from, to) * (HANDSHAKE_TRIPS + 1);
        self.schedule(self.now + delay, to, event);
    }

    pub fn send_up(&mut self, stream: Stream, message: Up) {
        self.send(stream.child, stream.parent, Event::Up(stream, message));
    }

    pub fn send_down(&mut self, stream: Stream, message: Down) {
        self.send(stream.parent, stream.child, Event::Down(stream, message));
    }

    /// Drops an event of a dead host. A caller learns of that only by its time limit.
    pub fn lose(&mut self, dead: HostId, event: &Event) {
        let (caller, failure) = match *event {
            Event::Up(stream, Up::Request(_)) => {
                (stream.child, Event::Down(stream, Down::NoAnswer))
            }
            Event::Gossip(from, ..) => (from, Event::GossipFailed(dead)),
            _ => return,
        };
        self.schedule(self.now + ANSWER_LIMIT, caller, failure);
    }
}
