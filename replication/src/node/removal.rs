//! A node's own removal from its cluster. `cluster/membership/removal.rs` says how it finds out.

use calamus_disk::ids::{ClusterId, RaftId};

use super::Node;
use crate::cluster::membership::removal;

impl Node {
    /// Whether this node knows that it was removed or replaced. A replica never is.
    #[must_use]
    pub fn was_removed(&self) -> bool {
        self.member()
            .is_some_and(|member| member.core.was_removed())
    }

    /// Resolves once [`Self::was_removed`] holds. The future does not keep the node alive.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        let news = self.member().map(|member| member.core.removed.subscribe());
        async move {
            if let Some(mut news) = news
                && news.wait_for(|is_removed| *is_removed).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }

    /// Says that this node had learnt of its removal before its restart. That has no effect while
    /// its membership still lists it, because its peers then tell it again.
    pub fn recall_removal(&self) {
        let Some(member) = self.member() else { return };
        if member.core.is_committed_member() {
            return;
        }
        if member.core.leave() {
            tracing::error!("{}", removal::text(member.core.peers.this()));
        }
    }

    /// Tells each node that still calls this one by the ids from before its recovery that it was
    /// removed. The node's present ids have no effect.
    pub fn dismiss_former_peers(&self, cluster: ClusterId, raft_id: RaftId) {
        if let Some(member) = self.member() {
            member.core.peers.former_ids.lock().push((cluster, raft_id));
        }
    }
}
