//! The parent's side of a simulated host. It mirrors the relay's `feed`.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_relay::tree::{Address, Applicant, Places, Standing};

use super::member_addresses;
use super::network::{Down, Network, Stream, Up, address_of};

/// A child that sends no report for this long loses its place.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);

struct Seat {
    heard_at: Duration,
    /// Known from the child's first report.
    next_frame: Option<u64>,
}

pub struct Feeder {
    pub standing: Standing,
    places: Places,
    seats: BTreeMap<Stream, Seat>,
}

impl Feeder {
    pub fn new(places: Places, standing: Standing) -> Feeder {
        Feeder {
            standing,
            places,
            seats: BTreeMap::new(),
        }
    }

    pub fn hear(&mut self, stream: Stream, message: Up, network: &mut Network) {
        match message {
            Up::Wish(applicant) => {
                let answer = self.seat(stream, &applicant, network.now);
                network.send_down(stream, answer);
            }
            Up::Report { entries } => self.hear_report(stream, entries, network),
            Up::Close => {
                self.seats.remove(&stream);
            }
        }
    }

    fn seat(&mut self, stream: Stream, applicant: &Applicant, now: Duration) -> Down {
        let taken = self.seats.len();
        if self.places.admit(&self.standing, applicant, taken).is_err() {
            return Down::Refusal(self.referrals());
        }
        let seat = Seat {
            heard_at: now,
            next_frame: None,
        };
        self.seats.insert(stream, seat);
        Down::Welcome(self.standing.clone(), self.branches())
    }

    fn branches(&self) -> Vec<Address> {
        let streams = self.seats.keys();
        streams.map(|stream| address_of(stream.child)).collect()
    }

    fn referrals(&self) -> Vec<Address> {
        if !self.standing.is_rooted {
            return Vec::new();
        }
        if self.seats.is_empty() && matches!(self.places, Places::Member { .. }) {
            return member_addresses();
        }
        self.branches()
    }

    fn hear_report(&mut self, stream: Stream, entries: u64, network: &mut Network) {
        let Some(seat) = self.seats.get_mut(&stream) else {
            return;
        };
        seat.heard_at = network.now;
        if seat.next_frame.is_none() {
            seat.next_frame = Some(entries);
            network.send_down(stream, Down::Beacon(self.standing.clone()));
            self.send_frames(network);
        }
    }

    /// Sends each child the frames that it lacks.
    pub fn send_frames(&mut self, network: &mut Network) {
        let until = self.standing.entries;
        for (stream, seat) in &mut self.seats {
            if let Some(next) = seat.next_frame
                && next < until
            {
                network.send_down(*stream, Down::Frames(next..until));
                seat.next_frame = Some(until);
            }
        }
    }

    /// Also frees the places of silent children.
    pub fn send_beacons(&mut self, network: &mut Network) {
        self.seats.retain(|stream, seat| {
            let is_silent = seat.heard_at + SILENCE_LIMIT <= network.now;
            if is_silent {
                network.send_down(*stream, Down::Close);
            } else if seat.next_frame.is_some() {
                network.send_down(*stream, Down::Beacon(self.standing.clone()));
            }
            !is_silent
        });
    }
}
