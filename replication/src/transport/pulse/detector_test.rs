//! The detector with the default times, on a clock that the test moves.

use std::time::Duration;

use tokio::time::Instant;

use super::detector::{Detector, Pulse};

const INTERVAL_MS: u64 = 50;
const STEP_MS: u64 = 25;

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Follower {
    detector: Detector,
    now: Instant,
    round_trip: Duration,
}

impl Follower {
    /// A follower that has had steady pulses in epoch 1, the last one just now.
    fn new() -> Self {
        let mut follower = Self {
            detector: Detector::new(millis(INTERVAL_MS), millis(1000)),
            now: Instant::now(),
            round_trip: Duration::ZERO,
        };
        follower.follow(1, 1000);
        follower
    }

    fn pulse(&mut self, epoch: u64, unanswered_ms: u64) {
        let pulse = Pulse {
            epoch,
            is_older: false,
            default_vote: None,
            unanswered: [("n2".to_owned(), millis(unanswered_ms))].into(),
            round_trip: self.round_trip,
        };
        self.detector.receive(pulse, self.now);
    }

    /// Runs without a message from the leader.
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.pause(STEP_MS);
        }
    }

    /// Looks again only after `ms`.
    fn pause(&mut self, ms: u64) {
        self.now += millis(ms);
        self.detector.look(self.now);
    }

    fn follow(&mut self, epoch: u64, ms: u64) {
        for _ in 0..ms / INTERVAL_MS {
            self.run(INTERVAL_MS);
            self.pulse(epoch, INTERVAL_MS);
            assert!(!self.suspects());
        }
    }

    fn suspects(&self) -> bool {
        let verdict = self.detector.verdict(self.now);
        verdict.is_some_and(|verdict| verdict.is_silent || verdict.unheard["n2"])
    }

    fn limit_ms(&self) -> u128 {
        self.detector.limit(self.now).as_millis()
    }
}

#[test]
fn a_silent_leader_is_suspected_until_its_next_pulse() {
    let mut follower = Follower::new();
    follower.run(200);
    assert!(!follower.suspects());
    follower.run(25);
    assert!(follower.suspects());
    follower.pulse(1, 50);
    assert!(!follower.suspects());
}

#[test]
fn a_leader_that_sends_no_pulses_is_never_suspected() {
    let mut follower = Follower::new();
    follower.detector = Detector::new(millis(INTERVAL_MS), millis(1000));
    follower.run(1000);
    assert!(!follower.suspects());
}

#[test]
fn a_node_that_stays_silent_is_no_longer_watched() {
    let mut follower = Follower::new();
    for step in 1..=100 {
        follower.now += millis(STEP_MS);
        let is_watched = follower.detector.look(follower.now);
        assert_eq!(is_watched, step * STEP_MS <= 2000);
    }
    assert!(!follower.suspects());
}

#[test]
fn a_pause_of_the_follower_is_not_the_leaders_silence() {
    let mut follower = Follower::new();
    follower.pause(900);
    follower.run(150);
    assert!(!follower.suspects());
    follower.run(25);
    assert!(follower.suspects());
}

#[test]
fn a_node_is_unheard_from_the_limit_until_its_next_answer() {
    let mut follower = Follower::new();
    for unanswered_ms in [100, 150, 200, 250] {
        assert!(!follower.suspects());
        follower.run(INTERVAL_MS);
        follower.pulse(1, unanswered_ms);
    }
    assert!(follower.suspects());
    follower.follow(1, INTERVAL_MS);
}

#[test]
fn reports_that_waited_for_a_paused_follower_raise_no_suspicion() {
    let mut follower = Follower::new();
    follower.pause(1500);
    for pulse in 1..=30 {
        follower.pulse(1, pulse * INTERVAL_MS);
        assert!(!follower.suspects());
    }
    follower.follow(1, INTERVAL_MS);
    assert_eq!(follower.limit_ms(), 225, "an outage is not jitter");
}

#[test]
fn the_limit_follows_gaps_and_the_round_trip() {
    let mut follower = Follower::new();
    follower.run(300);
    follower.pulse(1, 50);
    assert_eq!(follower.limit_ms(), 600);
    follower.follow(1, 30_000);
    assert_eq!(follower.limit_ms(), 300);
    follower.follow(1, 30_000);
    assert_eq!(follower.limit_ms(), 225);
    follower.round_trip = millis(160);
    follower.follow(1, INTERVAL_MS);
    assert_eq!(follower.limit_ms(), 385);
}

#[test]
fn a_replaced_leader_raises_the_limit_for_long_only_if_it_returns_soon() {
    for (away_ms, limit_ms) in [(400, 400), (1500, 225)] {
        let mut follower = Follower::new();
        follower.run(300);
        follower.detector.give_up();
        follower.run(away_ms - 300);
        follower.pulse(1, 50);
        follower.follow(1, 600_000);
        assert_eq!(follower.limit_ms(), limit_ms);
    }
}

#[test]
fn a_late_pulse_of_a_replaced_deaf_leader_does_not_raise_the_limit_for_long() {
    let mut follower = Follower::new();
    follower.detector.give_up();
    follower.run(200);
    follower.pulse(1, 450);
    follower.follow(1, 90_000);
    assert_eq!(follower.limit_ms(), 225);
}

#[test]
fn the_time_between_two_epochs_is_no_gap() {
    let mut follower = Follower::new();
    follower.run(600);
    follower.detector.give_up();
    follower.follow(2, INTERVAL_MS);
    assert_eq!(follower.limit_ms(), 225);
}

#[test]
fn looks_are_rare_until_a_pulse_is_late_and_still_meet_the_limit() {
    let mut follower = Follower::new();
    let mut steps = Vec::new();
    while !follower.suspects() {
        let step = follower.detector.step().as_millis() as u64;
        follower.pause(step);
        steps.push(step);
    }
    assert_eq!(steps, [100, 25, 25, 25, 25, 25]);
}
