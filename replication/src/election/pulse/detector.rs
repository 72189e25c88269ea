//! Decides from the arrival of pulses whether a follower suspects its leader.

use std::time::Duration;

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

/// The content of a pulse.
#[derive(Clone, Copy)]
pub(super) struct Pulse {
    pub vote: RaftVote,
    /// How long no quorum has answered. `None` until one has.
    pub unanswered_for: Option<Duration>,
    pub round_trip: Duration,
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

/// The leader whose pulses arrive.
struct Leader {
    vote: RaftVote,
    last_pulse: Instant,
    /// Since when its pulses have arrived without a long gap.
    steady_since: Instant,
    /// What its last pulse has reported.
    unanswered_for: Duration,
    /// How long this node has run since the last message, as of the last look.
    silent_for: Duration,
    /// Whether a quorum has lost it.
    is_given_up: bool,
}

pub(super) struct Detector {
    interval: Duration,
    /// A longer gap is an outage, and says nothing about ordinary delays.
    longest_gap: Duration,
    leader: Option<Leader>,
    /// The previous leader, and the arrival of its last pulse.
    replaced: Option<(RaftVote, Instant)>,
    last_look: Option<Instant>,
    /// Whether no message was overdue at the last look.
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
            leader: None,
            replaced: None,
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

    /// The silence after which the leader is suspected. TCP needs a round trip more to replace a
    /// lost packet on a long link.
    pub(super) fn limit(&self, now: Instant) -> Duration {
        let gap = self.gaps.at(now).max(self.mistakes.at(now));
        self.least_limit().max(gap * GAP_FACTOR)
    }

    fn least_limit(&self) -> Duration {
        self.interval * LEAST_LIMIT_HALF_INTERVALS / 2 + self.round_trip
    }

    pub(super) fn receive(&mut self, pulse: Pulse, now: Instant) {
        let term = pulse.vote.leader_id.term;
        let known_term = self.leader.as_ref().map(|old| old.vote.leader_id.term);
        if known_term.is_some_and(|known| term < known) {
            self.receive_from_replaced(pulse.vote, now);
            return;
        }
        self.round_trip = pulse.round_trip.min(self.longest_gap);
        let mut leader = Leader {
            vote: pulse.vote,
            last_pulse: now,
            steady_since: now,
            unanswered_for: pulse.unanswered_for.unwrap_or_default(),
            silent_for: Duration::ZERO,
            is_given_up: false,
        };
        match self.leader.take() {
            Some(before) if before.vote == pulse.vote => self.compare(&before, &mut leader, now),
            Some(before) => self.replaced = Some((before.vote, before.last_pulse)),
            None => {}
        }
        self.leader = Some(leader);
    }

    /// Learns from two consecutive pulses of one leader.
    fn compare(&mut self, before: &Leader, leader: &mut Leader, now: Instant) {
        let gap = now - before.last_pulse;
        if gap < self.limit(now) / GAP_FACTOR {
            leader.steady_since = before.steady_since;
        }
        if gap <= self.longest_gap {
            self.gaps.note(gap, now);
        }
        let hears_again = leader.unanswered_for < before.unanswered_for;
        if !hears_again {
            leader.is_given_up = before.is_given_up;
        } else if before.unanswered_for <= self.longest_gap {
            self.gaps.note(before.unanswered_for, now);
        }
    }

    /// A leader that returns soon after its replacement was only slow.
    fn receive_from_replaced(&mut self, vote: RaftVote, now: Instant) {
        let replaced = self.replaced.take_if(|(replaced, _)| *replaced == vote);
        let Some((_, last_pulse)) = replaced else {
            return;
        };
        let gap = now - last_pulse;
        // A shorter gap has not cost the election: a deaf leader keeps sending.
        if (self.least_limit()..=self.longest_gap).contains(&gap) {
            self.mistakes.note(gap, now);
        }
    }

    /// Counts the time since the last look as silence. `no_contact_for` is the age of the last
    /// append or heartbeat. Returns whether there is a leader to watch.
    pub(super) fn look(&mut self, no_contact_for: Duration, now: Instant) -> bool {
        let last_look = self.last_look.replace(now).unwrap_or(now);
        let mut ran_for = now - last_look;
        // A late look means that this node has paused, and could not have heard the leader.
        if ran_for > self.step() + self.interval / 2 {
            ran_for = self.interval;
        }
        // By then, openraft's timers have taken over.
        let forget_after = self.longest_gap * 2;
        self.leader
            .take_if(|leader| now - leader.last_pulse > forget_after);
        let Some(leader) = &mut self.leader else {
            return false;
        };
        let no_message_for = no_contact_for.min(now - leader.last_pulse);
        leader.silent_for = no_message_for.min(leader.silent_for + ran_for);
        self.was_on_time = no_message_for <= self.interval;
        true
    }

    /// Whether the newest leader that has sent pulses is that of `vote`.
    pub(super) fn watches(&self, vote: &RaftVote) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.vote == *vote)
    }

    /// The vote of the leader, if it is suspected.
    pub(super) fn suspected(&self, now: Instant) -> Option<RaftVote> {
        let leader = self.leader.as_ref()?;
        let is_silent = leader.silent_for >= self.limit(now);
        (is_silent || self.is_deaf(leader, now)).then_some(leader.vote)
    }

    /// Whether the leader has heard no quorum, while this node kept answering its pulses.
    fn is_deaf(&self, leader: &Leader, now: Instant) -> bool {
        let answered_for = leader.last_pulse - leader.steady_since;
        leader.unanswered_for.min(answered_for) >= self.limit(now)
    }

    pub(super) fn give_up(&mut self, vote: &RaftVote) {
        if let Some(leader) = &mut self.leader
            && leader.vote == *vote
        {
            leader.is_given_up = true;
        }
    }

    pub(super) fn refuses(&self, vote: &RaftVote, now: Instant) -> bool {
        let Some(leader) = &self.leader else {
            return false;
        };
        leader.vote == *vote && leader.is_given_up && self.is_deaf(leader, now)
    }
}
