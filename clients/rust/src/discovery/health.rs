//! Probes avoided nodes until they recover, and refreshes an idle client's topology.

use std::sync::Arc;
use std::time::Duration;

use calamus_proto::v1::{Consistency, ListTreesRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::discovery::Discovery;
use crate::discovery::routing::Avoided;

/// The first and the longest delay between probes of an avoided node. The delay doubles.
const PROBE_DELAYS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// A healthy node serves a read within this time.
pub(crate) const HEALTHY_READ: Duration = Duration::from_millis(500);
/// How often an idle client refreshes its topology. Otherwise it would lose a cluster whose nodes
/// move one by one.
const IDLE_FRESH_FOR: Duration = Duration::from_secs(60);

impl Discovery {
    /// Avoids a node until a background probe succeeds.
    ///
    /// A probe keeps a named database open. So its client probes only while it makes calls, and
    /// forgets the failure after some idle seconds.
    pub fn avoid(self: &Arc<Self>, address: &str, scope: Avoided) {
        if !self.routing().avoid(address, scope) {
            return;
        }
        tracing::debug!(address, ?scope, "avoiding a node");
        let discovery = Arc::downgrade(self);
        let address = address.to_owned();
        let mut calls_before = self.routing().calls;
        tokio::spawn(async move {
            let (mut wait, most) = PROBE_DELAYS;
            loop {
                sleep(wait).await;
                wait = (2 * wait).min(most);
                // Stop if the client was dropped.
                let Some(discovery) = discovery.upgrade() else {
                    return;
                };
                let calls = discovery.routing().calls;
                if calls == calls_before && discovery.is_of_named_database() {
                    if wait < most {
                        continue;
                    }
                    discovery.routing().stop_avoiding(&address);
                    return;
                }
                calls_before = calls;
                if discovery.has_recovered(&address).await {
                    tracing::debug!(address, "a node has recovered");
                    discovery.routing().stop_avoiding(&address);
                    return;
                }
            }
        });
    }

    /// Probes an avoided node.
    async fn has_recovered(&self, address: &str) -> bool {
        let scope = self.routing().start_probe(address);
        match scope {
            // The node is no longer avoided or known, so there is nothing to probe.
            None => true,
            Some(Avoided::ByAll) => {
                let (_, answer) = self.probe(address.to_owned()).await;
                answer.is_ok_and(|status| self.learn(address, status).is_ok())
            }
            Some(Avoided::ByReads) => {
                timeout(HEALTHY_READ, self.serves_reads(address)).await == Ok(true)
            }
        }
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
