//! Notices voters that are too far apart for the election timeout, and says so in the log and in the
//! node's status.
//!
//! A leader sends each follower one heartbeat at a time, and a candidate waits for a vote for the
//! minimum timeout. So if a round trip to a quorum takes that long, no leader keeps its lease, and
//! often none is elected. A voter therefore measures the round trip itself, by pings, once it has been
//! without a working leader for the longest election timeout in all.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::RaftId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::leader_contact::LeaderContact;
use crate::consensus::Consensus;
use crate::options::NodeConfig;
use crate::raft::core::Core;
use crate::raft::ping;

/// The trouble has ended after this many of the longest election timeouts without any. Two
/// measurements are at least as far apart.
const CALM_TIMEOUTS: u32 = 3;
/// How long an explanation stands before the next measurement. Nodes that are short of processor
/// time answer slowly too, and the handshakes of each measurement would keep them so.
const EXPLANATION_LIFETIME: Duration = Duration::from_secs(30);
/// How often the log repeats the explanation.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The explanation of the last measurement, while the trouble lasts.
#[derive(Default)]
pub(super) struct Distance(Mutex<Option<String>>);

impl Distance {
    pub(super) fn trouble(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

/// Runs until the core stops.
pub(super) async fn run(core: Core, leader_contact: LeaderContact, distance: Arc<Distance>) {
    let longest = core.config.election_timeout.end;
    let calm = longest * CALM_TIMEOUTS;
    let mut in_trouble_for = Duration::ZERO;
    let mut last_trouble = Instant::now();
    let mut measured_at: Option<Instant> = None;
    let mut logged_at: Option<Instant> = None;
    let mut ticks = core.ticks(core.config.heartbeat_interval);
    let watching = async {
        loop {
            ticks.tick().await;
            if has_working_leader(&core, &leader_contact) {
                if !in_trouble_for.is_zero() && last_trouble.elapsed() > calm {
                    in_trouble_for = Duration::ZERO;
                    *distance.0.lock() = None;
                }
                continue;
            }
            in_trouble_for += ticks.period();
            last_trouble = Instant::now();
            let is_explained = distance.0.lock().is_some();
            let pause = if is_explained {
                calm.max(EXPLANATION_LIFETIME)
            } else {
                calm
            };
            if in_trouble_for < longest || measured_at.is_some_and(|at| at.elapsed() < pause) {
                continue;
            }

            let round_trip = Box::pin(measure(&core)).await;
            measured_at = Some(Instant::now());
            let why = round_trip.and_then(|round_trip| explain(round_trip, &core.config));
            if let Some(why) = &why
                && logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
            {
                tracing::error!("{why}");
                logged_at = Some(Instant::now());
            }
            *distance.0.lock() = why;
        }
    };
    core.runs_after(watching).await;
}

fn has_working_leader(core: &Core, leader_contact: &LeaderContact) -> bool {
    if core.is_elected() {
        return core.leads_a_quorum() && core.leadership().borrow().leading().is_some();
    }
    leader_contact.silent_for() < core.config.election_timeout.start
}

/// The round trip to a quorum; `None` if none answers, or if this node is no voter.
async fn measure(core: &Core) -> Option<Duration> {
    let membership = core.membership();
    let RaftId(this) = core.peers.this();
    let is_voter = membership.voter_ids().any(|id| id == this);
    if !is_voter || core.was_removed() {
        return None;
    }
    let voter_sets = membership.membership().get_joint_config();
    ping::round_trip_to_quorum(&core.peers, voter_sets).await
}

/// Says what to do, if `round_trip` leaves less than a tenth of the election timeout.
fn explain(round_trip: Duration, config: &NodeConfig) -> Option<String> {
    let timeout = config.election_timeout.start;
    if round_trip < timeout * 9 / 10 {
        return None;
    }
    let flag = config.node_election_timeout();
    let needed = flag.mul_f64(2.0 * round_trip.div_duration_f64(timeout));
    Some(format!(
        "no leader can hold its lease here: the round-trip time from this node to a quorum is {} \
         ms, and the election timeout is {} ms; use a faster link, or restart all nodes with \
         --election-timeout-ms {} or more",
        round_trip.as_millis(),
        timeout.as_millis(),
        needed.as_millis().next_multiple_of(100)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_round_trip_near_the_timeout_is_blamed() {
        let explained = |millis| explain(Duration::from_millis(millis), &NodeConfig::default());
        assert_eq!(explained(400), None);
        let why = explained(610).unwrap();
        assert!(why.contains("is 610 ms"), "{why}");
        assert!(why.contains("--election-timeout-ms 1300"), "{why}");
    }
}
