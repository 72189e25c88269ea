//! The parent's side of a simulated host. It mirrors the relay's `feed`.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_relay::tree::{Address, Applicant, SlotLimits, Standing};

use super::member_addresses;
use super::network::{Down, Network, Stream, Up, address_of};

/// A child that sends no report for this long is dropped.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);

struct Child {
    heard_at: Duration,
    /// Known from the child's first report.
    next_frame: Option<u64>,
}

pub struct Feeder {
    pub standing: Standing,
    capacity: SlotLimits,
    children: BTreeMap<Stream, Child>,
}

impl Feeder {
    pub fn new(capacity: SlotLimits, standing: Standing) -> Feeder {
        Feeder {
            standing,
            capacity,
            children: BTreeMap::new(),
        }
    }

    pub fn hear(&mut self, stream: Stream, message: Up, network: &mut Network) {
        match message {
            Up::Request(applicant) => {
                let answer = self.admit(stream, &applicant, network.now);
                network.send_down(stream, answer);
            }
            Up::Report { entries } => self.hear_report(stream, entries, network),
            Up::Close => {
                self.children.remove(&stream);
            }
        }
    }

    fn admit(&mut self, stream: Stream, applicant: &Applicant, now: Duration) -> Down {
        let taken = self.children.len();
        if self
            .capacity
            .admit(&self.standing, applicant, taken)
            .is_err()
        {
            return Down::Refusal(self.referrals());
        }
        let child = Child {
            heard_at: now,
            next_frame: None,
        };
        self.children.insert(stream, child);
        Down::Welcome(self.standing.clone(), self.branches())
    }

    fn branches(&self) -> Vec<Address> {
        let streams = self.children.keys();
        streams.map(|stream| address_of(stream.child)).collect()
    }

    fn referrals(&self) -> Vec<Address> {
        if !self.standing.is_rooted {
            return Vec::new();
        }
        if self.children.is_empty() && matches!(self.capacity, SlotLimits::Member { .. }) {
            return member_addresses();
        }
        self.branches()
    }

    fn hear_report(&mut self, stream: Stream, entries: u64, network: &mut Network) {
        let Some(child) = self.children.get_mut(&stream) else {
            return;
        };
        child.heard_at = network.now;
        if child.next_frame.is_none() {
            child.next_frame = Some(entries);
            network.send_down(stream, Down::Beacon(self.standing.clone()));
            self.send_frames(network);
        }
    }

    /// Sends each child the frames that it lacks.
    pub fn send_frames(&mut self, network: &mut Network) {
        let until = self.standing.entries;
        for (stream, child) in &mut self.children {
            if let Some(next) = child.next_frame
                && next < until
            {
                network.send_down(*stream, Down::Frames(next..until));
                child.next_frame = Some(until);
            }
        }
    }

    /// Also drops silent children.
    pub fn send_beacons(&mut self, network: &mut Network) {
        self.children.retain(|stream, child| {
            let is_silent = child.heard_at + SILENCE_LIMIT <= network.now;
            if is_silent {
                network.send_down(*stream, Down::Close);
            } else if child.next_frame.is_some() {
                network.send_down(*stream, Down::Beacon(self.standing.clone()));
            }
            !is_silent
        });
    }
}
