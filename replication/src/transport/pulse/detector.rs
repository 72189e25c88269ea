//! Decides from the arrival of pulses whether their sender is silent, and which nodes it hears.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use tokio::time::Instant;

use crate::types::RaftVote;

/// The lowest limit is four and a half intervals, so that it does not coincide with a pulse.
const LEAST_LIMIT_HALF_INTERVALS: u32 = 9;
/// The limit is at least this multiple of a recent gap.
const GAP_FACTOR: u32 = 2;
/// The time in which a gap loses half of its weight.
const GAP_HALF_LIFE: Duration = Duration::from_secs(30);
/// The same for a gap that has cost an election.
const MISTAKE_HALF_LIFE: Duration = Duration::from_secs(600);
/// An older release reports on no single node, but on the quorum of the default database. That
/// report has this name.
pub(crate) const WHOLE_QUORUM: &str = "";

/// The content of a pulse.
pub(super) struct Pulse {
    /// The time between pulses of different epochs is no delay.
    pub epoch: u64,
    pub is_older: bool,
    pub default_vote: Option<RaftVote>,
    /// How long each node has not answered. One that has never answered is missing.
    pub unanswered: BTreeMap<String, Duration>,
    pub round_trip: Duration,
}

impl Pulse {
    pub(super) fn from_wire(default_vote: Option<RaftVote>, request: wire::PulseRequest) -> Self {
        let micros = |micros: u32| Duration::from_micros(micros.into());
        let reports = request.unanswered.into_iter();
        let mut pulse = Self {
            epoch: request.epoch,
            is_older: request.node.is_empty(),
            default_vote,
            unanswered: reports.map(|one| (one.node, micros(one.micros))).collect(),
            round_trip: micros(request.round_trip_micros),
        };
        if pulse.is_older {
            pulse.epoch = default_vote.map_or(0, |vote| vote.leader_id.term);
            let time = micros(request.unanswered_micros.unwrap_or(0));
            pulse.unanswered.insert(WHOLE_QUORUM.to_owned(), time);
        }
        pulse
    }

    /// How long the sender has heard no node at all.
    fn all_unanswered_for(&self) -> Duration {
        self.unanswered.values().min().copied().unwrap_or_default()
    }
}

/// What the pulses say about their sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Whether no pulse has arrived for the limit.
    pub is_silent: bool,
    /// For each node that has ever answered it, whether it has heard none of that node's answers for
    /// the limit.
    pub unheard: BTreeMap<String, bool>,
    /// The vote with which it leads the default database.
    pub default_vote: Option<RaftVote>,
    /// Whether it is an older release, which sends pulses only while it leads the default database.
    pub is_older: bool,
}

/// The longest of some times, each of which fades.
struct Peak {
    half_life: Duration,
    longest: Option<(Duration, Instant)>,
}

impl Peak {
    fn new(half_life: Duration) -> Self {
        Self {
            half_life,
            longest: None,
        }
    }

    fn at(&self, now: Instant) -> Duration {
        let Some((longest, since)) = self.longest else {
            return Duration::ZERO;
        };
        let half_lives = (now - since).div_duration_f64(self.half_life);
        longest.mul_f64(0.5_f64.powf(half_lives))
    }

    fn note(&mut self, time: Duration, now: Instant) {
        if time > self.at(now) {
            self.longest = Some((time, now));
        }
    }
}

/// The last pulse, and what has happened since.
struct Last {
    pulse: Pulse,
    arrived: Instant,
    /// Since when the pulses have arrived without a long gap.
    steady_since: Instant,
    /// How long this node has run since the pulse, as of the last look.
    silent_for: Duration,
    /// Whether a quorum has lost the sender.
    is_given_up: bool,
}

/// Watches one node.
pub(super) struct Detector {
    interval: Duration,
    /// A longer gap is an outage, and says nothing about ordinary delays.
    longest_gap: Duration,
    last: Option<Last>,
    last_look: Option<Instant>,
    /// Whether no pulse was overdue at the last look.
    was_on_time: bool,
    round_trip: Duration,
    gaps: Peak,
    mistakes: Peak,
}

impl Detector {
    /// `interval` is the time between two pulses, and `longest_gap` the maximum election timeout.
    pub(super) fn new(interval: Duration, longest_gap: Duration) -> Self {
        Self {
            interval,
            longest_gap,
            last: None,
            last_look: None,
            was_on_time: false,
            round_trip: Duration::ZERO,
            gaps: Peak::new(GAP_HALF_LIFE),
            mistakes: Peak::new(MISTAKE_HALF_LIFE),
        }
    }

    /// The longest time until the next call of [`Self::look`]. While the pulses are on time, the
    /// limit is far away, and fewer looks save an idle node wake-ups.
    pub(super) fn step(&self) -> Duration {
        if self.was_on_time {
            self.interval * 2
        } else {
            self.interval / 2
        }
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// The silence after which the node is suspected. TCP needs a round trip more to replace a
    /// lost packet on a long link.
    pub(super) fn limit(&self, now: Instant) -> Duration {
        let gap = self.gaps.at(now).max(self.mistakes.at(now));
        self.least_limit().max(gap * GAP_FACTOR)
    }

    fn least_limit(&self) -> Duration {
        self.interval * LEAST_LIMIT_HALF_INTERVALS / 2 + self.round_trip
    }

    pub(super) fn receive(&mut self, pulse: Pulse, now: Instant) {
        self.round_trip = pulse.round_trip.min(self.longest_gap);
        let mut last = Last {
            pulse,
            arrived: now,
            steady_since: now,
            silent_for: Duration::ZERO,
            is_given_up: false,
        };
        if let Some(before) = self.last.take()
            && before.pulse.epoch == last.pulse.epoch
        {
            self.compare(&before, &mut last, now);
        }
        self.last = Some(last);
    }

    /// Learns from two consecutive pulses.
    fn compare(&mut self, before: &Last, last: &mut Last, now: Instant) {
        let gap = now - before.arrived;
        if gap < self.limit(now) / GAP_FACTOR {
            last.steady_since = before.steady_since;
        }
        if gap <= self.longest_gap {
            self.gaps.note(gap, now);
        }
        // A node that returns soon after its replacement was only slow. A shorter gap has not cost
        // the election: a deaf node keeps sending.
        if before.is_given_up && (self.least_limit()..=self.longest_gap).contains(&gap) {
            self.mistakes.note(gap, now);
        }
        let deaf_for = before.pulse.all_unanswered_for();
        let hears_again = last.pulse.all_unanswered_for() < deaf_for;
        if hears_again && deaf_for <= self.longest_gap {
            self.gaps.note(deaf_for, now);
        }
    }

    /// Counts the time since the last look as silence. Returns whether the node is still watched.
    pub(super) fn look(&mut self, now: Instant) -> bool {
        let last_look = self.last_look.replace(now).unwrap_or(now);
        let mut ran_for = now - last_look;
        // A late look means that this node has paused, and could not have heard a pulse.
        if ran_for > self.step() + self.interval / 2 {
            ran_for = self.interval;
        }
        // By then, the node leads nothing, or the slower ways to replace it have taken over.
        let forget_after = self.longest_gap * 2;
        self.last.take_if(|last| now - last.arrived > forget_after);
        let Some(last) = &mut self.last else {
            return false;
        };
        let no_pulse_for = now - last.arrived;
        last.silent_for = no_pulse_for.min(last.silent_for + ran_for);
        self.was_on_time = no_pulse_for <= self.interval;
        true
    }

    /// Returns `None` unless the node is watched.
    pub(super) fn verdict(&self, now: Instant) -> Option<Verdict> {
        let last = self.last.as_ref()?;
        let limit = self.limit(now);
        // A report counts only for the time in which this node has kept answering.
        let answered_for = last.arrived - last.steady_since;
        let reports = last.pulse.unanswered.iter();
        let unheard = reports.map(|(node, time)| (node.clone(), answered_for.min(*time) >= limit));
        Some(Verdict {
            is_silent: last.silent_for >= limit,
            unheard: unheard.collect(),
            default_vote: last.pulse.default_vote,
            is_older: last.pulse.is_older,
        })
    }

    /// Records that the current gap, if there is one, costs an election.
    pub(super) fn give_up(&mut self) {
        if let Some(last) = &mut self.last {
            last.is_given_up = true;
        }
    }
}
