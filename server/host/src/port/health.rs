//! The health of a node, as `grpc.health.v1` and `/readyz` report it.
//!
//! SERVING means that this node can get a write committed and serve a linearizable read: it is a
//! member and reaches a leader that has a quorum. The node probes this continuously, because
//! neither a leader nor its followers would otherwise notice a lost quorum. An election ends before
//! clients could move elsewhere, so NOT_SERVING is reported only after several election timeouts
//! without a leader.
//!
//! After its start, a node is also *held back* until its copies count towards their quorums.
//!
//! Supervisors that kill unhealthy processes should check `liveness` instead: a restart does not
//! restore a quorum.

use std::sync::Arc;
use std::time::Duration;

use calamus_relay::follow::Follower;
use calamus_replication::Node;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// SERVING as long as the process answers.
const LIVENESS: &str = "liveness";

const CUT_OFF: &str =
    "this node reaches no leader with a quorum, so it cannot take writes; local reads work";

/// The time without a leader that still counts as an ordinary election, in maximum election
/// timeouts.
const GRACE: u32 = 3;

/// Sets the status that `grpc.health.v1` reports.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
    /// The full names of the services whose health is reported, and "" for the node as a whole.
    names: Arc<[&'static str]>,
    /// The first of the `reasons`.
    not_ready: Arc<Mutex<Option<String>>>,
    /// The lock orders the reports.
    reasons: Arc<tokio::sync::Mutex<Reasons>>,
}

/// Why a node is not ready.
#[derive(Default)]
struct Reasons {
    not_serving: Option<String>,
    held_back: Option<String>,
}

impl Health {
    /// Starts as NOT_SERVING.
    pub(crate) async fn new(
        reporter: HealthReporter,
        services: &[&'static str],
        not_ready: Arc<Mutex<Option<String>>>,
    ) -> Health {
        reporter
            .set_service_status(LIVENESS, ServingStatus::Serving)
            .await;
        let health = Health {
            reporter,
            names: [&[""], services].concat().into(),
            not_ready,
            reasons: Arc::default(),
        };
        let why = "this node has not caught up with a leader since it started";
        health.report(Some(why)).await;
        health
    }

    /// Sets whether the node is ready to serve. Every call notifies the clients that watch the
    /// health.
    pub async fn set(&self, ready: bool) {
        let not_ready = (!ready).then_some("this node is not serving");
        self.report(not_ready).await;
    }

    /// As [`Self::set`], with the reason why the node is not ready.
    pub(crate) async fn report(&self, not_ready: Option<&str>) {
        let mut reasons = self.reasons.lock().await;
        reasons.not_serving = not_ready.map(str::to_owned);
        self.publish(&reasons).await;
    }

    /// Keeps a node unready although it serves, or with `None` ends that.
    pub(crate) async fn hold_back(&self, why: Option<String>) {
        let mut reasons = self.reasons.lock().await;
        if reasons.held_back != why {
            reasons.held_back = why;
            self.publish(&reasons).await;
        }
    }

    async fn publish(&self, reasons: &Reasons) {
        let not_ready = reasons.not_serving.as_ref().or(reasons.held_back.as_ref());
        *self.not_ready.lock() = not_ready.cloned();
        let status = if not_ready.is_none() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for name in self.names.iter() {
            self.reporter.set_service_status(name, status).await;
        }
    }

    /// The background task of a replica, which serves while it is current. A delayed one never does,
    /// so that no load balancer sends it a reader.
    pub(crate) async fn monitor_replica(&self, node: &Node, follower: &Follower) -> ! {
        loop {
            let not_ready = if follower.is_delayed() {
                Some("this replica lags on purpose")
            } else if follower.status().is_current {
                None
            } else {
                Some("this replica is not current; `calamus replica status` says why")
            };
            let has_changed = self.not_ready.lock().as_deref() != not_ready;
            if has_changed {
                self.report(not_ready).await;
            }
            node.next_tick(Duration::from_secs(1)).await;
        }
    }

    /// The background task that keeps the status of a ready node current. `election` is the maximum
    /// election timeout.
    pub(crate) async fn monitor(&self, node: &Node, election: Duration) -> ! {
        let mut outage = Outage::default();
        loop {
            node.next_tick(election / 2).await;
            let reached = node.reaches_quorum().await;
            match outage.change(reached, Instant::now(), election * GRACE) {
                Some(true) => {
                    tracing::info!("a leader with a quorum is reachable again: health is SERVING");
                    self.report(None).await;
                }
                Some(false) => {
                    tracing::warn!(
                        "no leader with a quorum is reachable: health is NOT_SERVING; local reads \
                         work"
                    );
                    self.report(Some(CUT_OFF)).await;
                }
                None => {}
            }
        }
    }
}

/// Tracks how long no leader with a quorum has been reachable.
#[derive(Default)]
struct Outage {
    lost: Option<Instant>,
    reported: bool,
}

impl Outage {
    /// Records the result of a probe. Returns the new serving status if it has changed.
    fn change(&mut self, reached: bool, now: Instant, grace: Duration) -> Option<bool> {
        if reached {
            self.lost = None;
            let was_reported = std::mem::take(&mut self.reported);
            return was_reported.then_some(true);
        }
        let lost = *self.lost.get_or_insert(now);
        if self.reported || now - lost < grace {
            return None;
        }
        self.reported = true;
        Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_ignored_and_a_lost_quorum_is_reported_once() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let grace = Duration::from_secs(3);
        let mut at =
            |seconds, reached| outage.change(reached, start + Duration::from_secs(seconds), grace);
        assert_eq!(
            [at(0, true), at(1, false), at(3, false), at(4, true)],
            [None; 4]
        );
        assert_eq!(
            [at(5, false), at(7, false), at(8, false), at(9, false)],
            [None, None, Some(false), None]
        );
        assert_eq!(
            [at(10, true), at(11, true), at(12, false)],
            [Some(true), None, None]
        );
    }
}
