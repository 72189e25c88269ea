//! The health of a node, as `grpc.health.v1` reports it.
//!
//! SERVING means that this node can have a write committed and answer a linearizable read: it is a member, and reaches a leader
//! that a quorum follows. That is asked for all the time, since neither a leader nor its followers notice by themselves that
//! a quorum is gone. An election is no reason to send clients elsewhere, as it is over before they have done so: NOT_SERVING comes
//! only after some election timeouts without a leader.
//!
//! Another name, [`LIVENESS`], is for those who end processes that are ill: a restart brings no quorum back.

use std::convert::Infallible;
use std::time::Duration;

use calamus_replication::Node;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// The full names of the services whose health is reported, and "" for the node as a whole.
const HEALTH_NAMES: [&str; 6] =
    ["", "calamus.v1.Kv", "calamus.v1.Ranges", "calamus.v1.Watch", "calamus.v1.Cluster", "calamus.v1.Backup"];

/// SERVING as long as the process answers.
const LIVENESS: &str = "liveness";

/// How many longest election timeouts without a leader are an ordinary election.
const GRACE: u32 = 3;

/// The health of the node as `grpc.health.v1` tells it.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
}

impl Health {
    /// A node that is not ready yet.
    pub(super) async fn new(reporter: HealthReporter) -> Health {
        reporter.set_service_status(LIVENESS, ServingStatus::Serving).await;
        let health = Health { reporter };
        health.set(false).await;
        health
    }

    /// Whether the node is ready to serve. Who watches the health hears of each call.
    pub async fn set(&self, ready: bool) {
        let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        for name in HEALTH_NAMES {
            self.reporter.set_service_status(name, status).await;
        }
    }

    /// Keeps the health of a node that is ready true to what it can do. `election` is the longest election timeout.
    pub async fn keep(&self, node: &Node, election: Duration) -> Infallible {
        let mut sight = Sight::default();
        loop {
            tokio::time::sleep(election / 2).await;
            let reached = node.reaches_quorum().await;
            if let Some(serves) = sight.change(reached, Instant::now(), election * GRACE) {
                if serves {
                    tracing::info!("a leader with a quorum is reached again: health says SERVING");
                } else {
                    tracing::warn!(
                        "no leader with a quorum is reached: health says NOT_SERVING; local reads are answered"
                    );
                }
                self.set(serves).await;
            }
        }
    }
}

/// Whether a leader with a quorum is in sight.
#[derive(Default)]
struct Sight {
    lost: Option<Instant>,
    told: bool,
}

impl Sight {
    /// What to tell now, if it is something else than before.
    fn change(&mut self, reached: bool, now: Instant, grace: Duration) -> Option<bool> {
        if reached {
            self.lost = None;
            return std::mem::take(&mut self.told).then_some(true);
        }
        let lost = *self.lost.get_or_insert(now);
        let news = !self.told && now - lost >= grace;
        self.told |= news;
        news.then_some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_no_news_and_a_quorum_that_is_gone_is_told_once() {
        let (mut sight, start, grace) = (Sight::default(), Instant::now(), Duration::from_secs(3));
        let mut at = |seconds, reached| sight.change(reached, start + Duration::from_secs(seconds), grace);
        assert_eq!([at(0, true), at(1, false), at(3, false), at(4, true)], [None; 4]);
        assert_eq!([at(5, false), at(7, false), at(8, false), at(9, false)], [None, None, Some(false), None]);
        assert_eq!([at(10, true), at(11, true), at(12, false)], [Some(true), None, None]);
    }
}
