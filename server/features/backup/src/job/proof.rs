//! The time up to which a node is known to have every commit.
//!
//! A backup claims to hold all commits before its `as of` time, and a restore relies on that. A
//! follower may lag or be cut off, so its own clock cannot give that time. A linearizable read can:
//! the node has then applied all that was committed when the read began. Without a quorum, the time
//! of its last applied record is all that it can claim.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_proto::v1::Consistency;
use calamus_replication::Node;
use calamus_replication::leader::merger::WallClock;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// It outlasts an election. A backup does not need a quorum, so it must not wait for long.
const LIMIT: Duration = Duration::from_secs(3);
const ELECTION_POLL: Duration = Duration::from_millis(50);
const SYNC_POLL: Duration = Duration::from_millis(2);
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Proof {
    node: Node,
    /// In microseconds since 1970.
    complete_micros: Arc<AtomicU64>,
}

impl Proof {
    pub fn new(node: &Node) -> Proof {
        let engine = node.engine();
        let applied = engine.applied();
        let is_durable = engine.log_state().durable >= applied.log_id;
        let known_micros = if is_durable {
            applied.wall_time_micros
        } else {
            0
        };
        Proof {
            node: node.clone(),
            complete_micros: Arc::new(AtomicU64::new(known_micros)),
        }
    }

    pub fn clock(&self) -> WallClock {
        if FailPoints::from_environment().is_set("backups.own_clock_trusted") {
            return self.node.wall_clock().clone();
        }
        let micros = self.complete_micros.clone();
        WallClock(Arc::new(move || micros.load(Ordering::Acquire)))
    }

    /// Moves the time up to now. Returns `false` if no quorum confirms that soon.
    pub async fn renew(self) -> bool {
        let began_micros = self.node.wall_clock().micros();
        let is_proven = timeout(LIMIT, self.catch_up()).await.is_ok();
        if is_proven {
            self.complete_micros.store(began_micros, Ordering::Release);
        }
        is_proven
    }

    async fn catch_up(&self) {
        // A database that has just opened has no leader yet.
        while self.node.read(Consistency::Linearizable).await.is_err() {
            sleep(ELECTION_POLL).await;
        }
        // A backup reads only the frames that are durable on this node.
        let engine = self.node.engine();
        let applied = engine.applied().log_id;
        while engine.log_state().durable < applied {
            sleep(SYNC_POLL).await;
        }
    }

    /// Renews it until the result is dropped.
    pub fn renew_every(&self, pause: Duration) -> JoinSet<()> {
        let proof = self.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                sleep(pause.max(SHORTEST_PAUSE)).await;
                proof.clone().renew().await;
            }
        });
        task
    }
}

#[cfg(test)]
#[path = "proof_test.rs"]
mod proof_test;
