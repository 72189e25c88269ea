//! Steers reads away from lagging nodes, probes avoided nodes until they recover, and refreshes an
//! idle client's topology.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::v1::{Consistency, ListTreesRequest, ReadPoint};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::calls::Attempt;
use crate::client::{Client, ReadFrom};
use crate::connections::Connection;
use crate::discovery::Discovery;
use crate::outcome::ReadError;
use crate::routing::Avoided;

/// The first and the longest delay between probes of an avoided node. The delay doubles.
const PROBE_DELAYS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// A healthy node serves a read within this time.
const HEALTHY_READ: Duration = Duration::from_millis(500);
/// How often an idle client refreshes its topology. Otherwise it would lose a cluster whose nodes
/// move one by one.
const IDLE_FRESH_FOR: Duration = Duration::from_secs(60);

/// A node lags if its local reads may be older than this.
const MAX_LAG: Duration = Duration::from_secs(3);

impl Client {
    /// Runs a read, and repeats it on another node if the first one lags. `origin` extracts a
    /// response's node and read point.
    pub(crate) async fn read_recent<T, F: Attempt<T>>(
        &self,
        call: impl Fn(Connection, Duration) -> F,
        origin: impl Fn(&T) -> (&str, Option<&ReadPoint>),
    ) -> Result<T, ReadError> {
        let first = self.read(&call).await?;
        let (address, point) = origin(&first);
        if !self.avoid_if_lagging(address, point) {
            return Ok(first);
        }
        let age = |answer: &T| origin(answer).1.map(|point| point.age_micros);
        let second = Box::pin(timeout(HEALTHY_READ, self.read(&call)))
            .await
            .ok()
            .and_then(Result::ok);
        Ok(second
            .filter(|second| age(second) < age(&first))
            .unwrap_or(first))
    }

    /// Avoids a node that returned stale data, unless the application asked for that node only.
    /// Returns whether the node is now avoided.
    pub(crate) fn avoid_if_lagging(&self, address: &str, point: Option<&ReadPoint>) -> bool {
        let is_named = || {
            self.options.read_from == ReadFrom::Endpoints
                && self.discovery.routing().seeds == [address]
        };
        let lags = point.is_some_and(|point| Duration::from_micros(point.age_micros) > MAX_LAG)
            && !is_named();
        if lags {
            self.discovery.avoid(address, Avoided::ByReads);
        }
        lags
    }
}

impl Discovery {
    /// Avoids a node until a background probe succeeds.
    pub fn avoid(self: &Arc<Self>, address: &str, scope: Avoided) {
        if !self.routing().avoid(address, scope) {
            return;
        }
        tracing::debug!(address, ?scope, "avoiding a node");
        let discovery = Arc::downgrade(self);
        let address = address.to_owned();
        tokio::spawn(async move {
            let (mut wait, most) = PROBE_DELAYS;
            loop {
                sleep(wait).await;
                wait = (2 * wait).min(most);
                // Stop if the client was dropped.
                let Some(discovery) = discovery.upgrade() else {
                    return;
                };
                let scope = discovery.routing().start_probe(&address);
                let answers = match scope {
                    // The node is no longer avoided or known, so there is nothing to probe.
                    None => true,
                    Some(Avoided::ByAll) => {
                        let (address, answer) = discovery.probe(address.clone()).await;
                        answer
                            .and_then(|status| discovery.learn(&address, status))
                            .is_ok()
                    }
                    Some(Avoided::ByReads) => {
                        timeout(HEALTHY_READ, discovery.serves_reads(&address)).await == Ok(true)
                    }
                };
                if answers {
                    tracing::debug!(address, "a node has recovered");
                    discovery.routing().stop_avoiding(&address);
                    return;
                }
            }
        });
    }

    /// Whether any node but the one at `address` answers a linearizable read in time.
    pub async fn other_serves_reads(&self, address: &str) -> bool {
        let mut others = self.routing().addresses(false);
        others.retain(|other| other != address);
        let reads: FuturesUnordered<_> = others
            .iter()
            .map(|other| self.serves_reads(other))
            .collect();
        timeout(HEALTHY_READ, reads.any(std::future::ready)).await == Ok(true)
    }

    /// Whether a node answers a linearizable read.
    async fn serves_reads(&self, address: &str) -> bool {
        let Ok(node) = self.pool.connect(address).await else {
            return false;
        };
        let consistency = Consistency::Linearizable.into();
        let request = ListTreesRequest {
            consistency,
            ..ListTreesRequest::default()
        };
        node.kv().list_trees(node.request(request)).await.is_ok()
    }

    /// Starts the task that refreshes the topology while the client is idle.
    pub fn refresh_while_idle(self: &Arc<Self>) {
        let discovery = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                sleep(IDLE_FRESH_FOR).await;
                let Some(discovery) = discovery.upgrade() else {
                    return;
                };
                if discovery.routing().refreshed_at.elapsed() >= IDLE_FRESH_FOR {
                    discovery.refresh().await;
                }
            }
        });
    }
}
