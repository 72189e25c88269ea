//! Notices a leader that is frozen, cut off or deaf, long before its lease ends. A *deaf* leader
//! sends, but receives nothing.
//!
//! A leader sends each other voter a *pulse* every 50 ms, and the voter answers it. A pulse says
//! how long no quorum has answered. It has a thread and a connection of its own, and touches
//! neither a disk nor openraft, so a busy leader and slow syncs do not delay it.
//!
//! A follower *suspects* its leader if nothing arrives from it for the *limit*, or if its pulses
//! say that it has heard no quorum for that long. `election::failover` then asks the other voters,
//! and starts an election if a quorum suspects the same leader.
//!
//! | file | role |
//! | --- | --- |
//! | `send` | the leader's thread |
//! | `detector` | the follower's judgement and its limit, without clocks or tasks |
//!
//! # Safety
//!
//! A pulse changes no vote and no log, and confirms no read. A suspicion has two effects. It can
//! drop a lease, on which nothing but liveness relies. It can make a follower refuse a deaf
//! leader's messages, which is the same as losing them. No state survives a crash, and none has to.
//! A wrong suspicion, by any clock, therefore costs at most one election.
//!
//! # No needless elections
//!
//! - A follower counts only the time in which it ran. When it resumes, it may read old reports of its
//!   own silence, so a report counts only for the time since the pulses became steady.
//! - Appends and heartbeats count as signs of life, in case only the pulses' connection breaks.
//! - The limit grows with recent gaps between pulses, and with the round trip.
//! - A leader that sends no pulses, as an older release, is never suspected. A follower that knows
//!   no pulses counts as answering, and agrees only if connections are refused.
//!
//! A leader that stalls as a whole for longer than the limit is replaced. If it turns out to have
//! been away only briefly, the limit rises for many minutes.
//!
//! openraft's timers remain for all other cases, such as a leader whose consensus hangs while its
//! pulses continue.

mod detector;
mod send;

#[cfg(test)]
mod detector_test;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::detector::{Detector, Pulse};
pub(crate) use self::send::send_while_leading;
use super::leader_contact::LeaderContact;
use crate::options::NodeConfig;
use crate::raft::core::Core;
use crate::types::RaftVote;

/// The pulses in one minimum election timeout.
const PULSES_PER_TIMEOUT: u32 = 10;
/// Shorter intervals would take ordinary delays of the scheduler for failures.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two pulses.
fn interval(config: &NodeConfig) -> Duration {
    (config.election_timeout.start / PULSES_PER_TIMEOUT).max(SHORTEST_INTERVAL)
}

/// What a follower knows from its leader's pulses.
pub(crate) struct Pulses {
    detector: Mutex<Detector>,
    /// Wakes [`watch_leader`] when it has no leader to watch.
    arrived: Notify,
    /// The vote of the suspected leader.
    suspected: watch::Sender<Option<RaftVote>>,
    suspicions_begun: AtomicU64,
}

impl Pulses {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let detector = Detector::new(interval(config), config.election_timeout.end);
        Self {
            detector: Mutex::new(detector),
            arrived: Notify::new(),
            suspected: watch::Sender::new(None),
            suspicions_begun: AtomicU64::new(0),
        }
    }

    /// Records a pulse from the leader of `vote`.
    pub(crate) fn receive(&self, vote: RaftVote, request: &wire::PulseRequest) {
        let micros = |micros: u32| Duration::from_micros(micros.into());
        let pulse = Pulse {
            vote,
            unanswered_for: request.unanswered_micros.map(micros),
            round_trip: micros(request.round_trip_micros),
        };
        self.update(|detector, now| detector.receive(pulse, now));
        self.arrived.notify_one();
    }

    /// Changes the detector, and publishes its judgement.
    fn update<T>(&self, change: impl FnOnce(&mut Detector, Instant) -> T) -> T {
        let mut detector = self.detector.lock();
        let now = Instant::now();
        let result = change(&mut detector, now);
        let suspected = detector.suspected(now);
        let has_changed = self.suspected.send_if_modified(|published| {
            let before = std::mem::replace(published, suspected);
            before != suspected
        });
        if has_changed && suspected.is_some() {
            self.suspicions_begun.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Whether this node suspects the leader of `vote`.
    pub(crate) fn suspects(&self, vote: &RaftVote) -> bool {
        *self.suspected.borrow() == Some(*vote)
    }

    /// Whether pulses arrive from the leader of `vote`, and this node does not suspect it.
    pub(crate) fn trusts(&self, vote: &RaftVote) -> bool {
        let is_watched = self.detector.lock().watches(vote);
        is_watched && !self.suspects(vote)
    }

    /// The vote of the suspected leader, as it changes.
    pub(crate) fn suspicions(&self) -> watch::Receiver<Option<RaftVote>> {
        self.suspected.subscribe()
    }

    /// How often this node has begun to suspect a leader.
    pub(crate) fn suspicions_begun(&self) -> u64 {
        self.suspicions_begun.load(Ordering::Relaxed)
    }

    /// Records that a quorum has lost the leader of `vote`.
    pub(crate) fn give_up(&self, vote: &RaftVote) {
        self.detector.lock().give_up(vote);
    }

    /// Whether to refuse the messages of the leader of `vote`, because a quorum has given it up and
    /// it is still deaf. Each of them would abort this node's pre-vote.
    pub(crate) fn refuses(&self, vote: &RaftVote) -> bool {
        self.suspects(vote) && self.detector.lock().refuses(vote, Instant::now())
    }

    /// The leader's longest round trip to a voter, as last reported. It is zero without a report.
    pub(crate) fn round_trip(&self) -> Duration {
        self.detector.lock().round_trip()
    }

    /// The silence after which this node suspects its leader.
    pub(crate) fn limit(&self) -> Duration {
        self.detector.lock().limit(Instant::now())
    }
}

/// Measures the leader's silence. Runs until the core stops.
pub(crate) async fn watch_leader(core: Core, pulses: Arc<Pulses>, leader_contact: LeaderContact) {
    let watching = async {
        loop {
            let silent_for = leader_contact.silent_for();
            let has_leader = pulses.update(|detector, now| detector.look(silent_for, now));
            if has_leader {
                let step = pulses.detector.lock().step();
                core.next_tick(step).await;
            } else {
                pulses.arrived.notified().await;
            }
        }
    };
    core.runs_after(watching).await;
}
