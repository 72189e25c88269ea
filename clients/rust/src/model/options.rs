//! The options of a client, and of a single read.

use std::path::PathBuf;
use std::time::Duration;

use calamus_proto::v1::{Consistency, SeenTxn};

use crate::model::backoff::Backoff;
use crate::model::position::Position;

/// Which node receives a read first. Every node serves linearizable reads, so this affects only
/// load and latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// The leader, which saves one network hop.
    #[default]
    Leader,
    /// All nodes in turn.
    Spread,
    /// The first working address among those passed to [`crate::Client::connect`].
    Endpoints,
}

/// Timeouts and routing options of a [`crate::Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit of a call, including its retries.
    pub deadline: Duration,
    /// The time limit of the first attempt of a retryable call. It doubles after each timeout, so
    /// that slow work eventually completes. It also limits the gap between two chunks of a scan.
    pub attempt_timeout: Duration,
    /// The time limit for establishing a connection.
    pub connect_timeout: Duration,
    /// The delay between attempts.
    pub backoff: Backoff,
    /// Which node reads go to.
    pub read_from: ReadFrom,
    /// A file in which to keep the last known members of the cluster.
    pub topology_file: Option<PathBuf>,
    /// Connections to each node; more than one helps only at tens of thousands of calls a second.
    pub connections_per_node: usize,
}

impl Default for Options {
    /// 15 s per call, 3 s per attempt, 2 s to connect; reads go to the leader.
    fn default() -> Self {
        Options {
            deadline: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(2),
            backoff: Backoff::default(),
            read_from: ReadFrom::Leader,
            topology_file: None,
            connections_per_node: 1,
        }
    }
}

/// Caps timeouts, so that `Duration::MAX` ("no limit") does not overflow when it is added to an
/// `Instant`.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// How recent the data of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ReadAs {
    /// Linearizable by default.
    pub consistency: Consistency,
    /// A transaction that the read must see; txn id 0 for none.
    pub at_least: SeenTxn,
}

impl ReadAs {
    /// A local read that waits for this position.
    pub(crate) fn local_from(at_least: Option<Position>) -> ReadAs {
        let seen = at_least.map(|position| SeenTxn {
            txn_id: position.txn_id,
            timeline: position.timeline,
        });
        ReadAs::local().at_least(seen.unwrap_or_default())
    }

    #[must_use]
    pub fn linearizable() -> ReadAs {
        ReadAs::default()
    }

    #[must_use]
    pub fn local() -> ReadAs {
        ReadAs {
            consistency: Consistency::Local,
            ..ReadAs::default()
        }
    }

    #[must_use]
    pub fn at_least(self, seen: impl Into<SeenTxn>) -> ReadAs {
        ReadAs {
            at_least: seen.into(),
            ..self
        }
    }
}

impl From<Consistency> for ReadAs {
    fn from(consistency: Consistency) -> ReadAs {
        ReadAs {
            consistency,
            ..ReadAs::default()
        }
    }
}
