//! The metrics of the relay. No label names a replica, so a member's page does not grow with them.

use std::sync::Arc;

use calamus_host::database::{Database, Report};
use calamus_host::metrics::exposition::Page;
use calamus_relay::registry;
use calamus_relay::serve::Relay;

pub struct ReplicaReport(pub Arc<Relay>);

impl Report for ReplicaReport {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        add_feeding(&self.0, page);
        add_following(&self.0, database, page);
        let standbys = registry::standbys(database.node.engine()).unwrap_or_default();
        let unfenced = standbys
            .iter()
            .filter(|standby| standby.must_be_fenced)
            .count();
        page.one(
            "calamus_standbys",
            "The stand-by nodes that the cluster has recorded.",
            standbys.len(),
        );
        page.one(
            "calamus_standbys_unfenced",
            "The nodes that have not heard of a forced promotion.",
            unfenced,
        );
    }
}

fn add_feeding(relay: &Relay, page: &mut Page) {
    let fed = relay.figures();
    page.one(
        "calamus_relay_children",
        "The replicas that this node feeds directly.",
        fed.children,
    );
    page.one(
        "calamus_relay_standbys",
        "The stand-by nodes that this member feeds.",
        fed.standbys,
    );
    page.one(
        "calamus_relay_replicas",
        "All replicas below this node.",
        u64::from(fed.replicas),
    );
    page.one(
        "calamus_relay_lagging_replicas",
        "The replicas below this node whose data may be older than 10 s.",
        u64::from(fed.lagging),
    );
    page.one(
        "calamus_relay_oldest_age_seconds",
        "The greatest known age of the data of a replica below this node.",
        fed.oldest,
    );
    page.one(
        "calamus_relay_sent_bytes_total",
        "The frames that this node has sent to its children.",
        fed.sent_bytes,
    );
}

/// On a member these are 0.
fn add_following(relay: &Relay, database: &Database, page: &mut Page) {
    let status = relay.status();
    let progress = relay
        .follower()
        .map(|follower| follower.progress())
        .unwrap_or_default();
    let is_replica = relay.follower().is_some();
    let age = match status.age_micros {
        None if is_replica => database.uptime(),
        micros => std::time::Duration::from_micros(micros.unwrap_or(0)),
    };
    page.one(
        "calamus_is_replica",
        "Whether this node is a replica or a stand-by.",
        is_replica,
    );
    page.one(
        "calamus_replica_age_seconds",
        "The time since this replica last had every commit, or since its start.",
        age,
    );
    page.one(
        "calamus_replica_lag_txns",
        "The transactions that this replica has heard of and not applied.",
        status.newest_txn - status.applied_txn,
    );
    page.one(
        "calamus_replica_depth",
        "The hops from the top of its tree to this replica; 0 without a parent.",
        u64::from(status.depth),
    );
    page.one(
        "calamus_replica_neighbours",
        "The replicas with which this one gossips.",
        progress.neighbours,
    );
    page.one(
        "calamus_replica_parent_changes_total",
        "How often this replica has got a parent.",
        progress.parent_changes,
    );
    page.one(
        "calamus_replica_received_bytes_total",
        "The frames that this replica has received.",
        progress.received_bytes,
    );
}
