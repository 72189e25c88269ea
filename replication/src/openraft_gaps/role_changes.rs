//! Signals the changes of a node's role, vote, leader and membership.
//!
//! openraft publishes these together with the time of the last contact with the leader, which
//! changes with every append. A dozen background tasks watch them, and each write would wake all of
//! those on each follower. So only one task watches openraft.

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;

use crate::types::TypeConfig;

type Metrics = RaftServerMetrics<TypeConfig>;

/// Returns a channel that signals each such change in `metrics`, and closes when openraft ends. It
/// starts as changed.
pub(crate) fn watch(mut metrics: WatchReceiverOf<TypeConfig, Metrics>) -> watch::Receiver<()> {
    let (sender, mut changes) = watch::channel(());
    changes.mark_changed();
    let mut known = metrics.borrow_watched().clone();
    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let current = metrics.borrow_watched();
            known.last_leader_contact = current.last_leader_contact;
            if known != *current {
                known = current.clone();
                sender.send_replace(());
            }
        }
    });
    changes
}
