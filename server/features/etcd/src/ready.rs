//! The lines of etcd's log that scripts, charts and test harnesses wait for.

use std::sync::Arc;
use std::time::Duration;

use calamus_etcd::Etcd;
use calamus_host::database::Database;
use calamus_proto::v1::{Aim, Member};
use tokio::time::{sleep, timeout};
use tracing::info;

const PAUSE: Duration = Duration::from_millis(20);
/// In etcd a new voter never shows as a learner, so the lines wait this long for its promotion.
const PROMOTION_LIMIT: Duration = Duration::from_secs(5);

/// Logs the lines once the node takes writes, and the member list has its client URLs.
pub async fn announce(database: Arc<Database>, etcd: Etcd) -> ! {
    let node = &database.node;
    until(|| database.not_ready.lock().is_none()).await;
    let own_id = node.engine().identity().raft_id.0;
    let awaits_vote = |one: &Member| one.raft_id == own_id && one.aim() == Aim::Voter && !one.voter;
    let promoted = until(|| !node.members().iter().any(awaits_vote));
    let _ = timeout(PROMOTION_LIMIT, promoted).await;
    until(|| etcd.has_started()).await;

    // Such a node is ready only after it has exchanged frames or heartbeats with another.
    let voters = node.members().iter().filter(|member| member.voter).count();
    if voters > 1 || !node.leads() {
        info!("established TCP streaming connection with remote peer");
    }
    info!("ready to serve client requests");
    for listener in crate::options::listeners(&database, false) {
        let how = if listener.port.allows_plain {
            "insecurely"
        } else {
            "securely"
        };
        info!(address = %listener.bound, "serving client traffic {how}");
    }
    std::future::pending().await
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(PAUSE).await;
    }
}
