//! What the node of a named database needs to open and to close; see [`crate::groups`].

use std::time::Duration;

use super::Node;
use crate::consensus::Leadership;
use crate::groups::elections;

impl Node {
    /// Elects a leader at once after an opening. Each copy passes its own `rank`, and rank 0 tries
    /// first. Returns when a leader is known or this node has stopped, so it waits for as long as
    /// a quorum is missing. It may be cancelled.
    ///
    /// A leader that a quorum hears stays. A node without a vote, or in no group, only waits.
    pub async fn campaign(&self, rank: usize) {
        if !self.is_replica()
            && let Some(seat) = &self.core().seat
        {
            elections::after_opening(self.core(), seat, rank).await;
        }
        let is_decided =
            |now: &Leadership| !matches!(now, Leadership::Following { leader: None, .. });
        // An error means that the node has stopped.
        let _ = self.leadership().wait_for(is_decided).await;
    }

    /// The names of the other members that are not known to have every committed entry. It is empty
    /// unless this node leads.
    #[must_use]
    pub fn lagging_members(&self) -> Vec<String> {
        if self.is_replica() || !self.core().is_elected() {
            return Vec::new();
        }
        let core = self.core();
        let committed = self.engine().applied().log_id.map(|log_id| log_id.index);
        let lags = |id| id != core.peers.this().0 && core.progress(id).matched < committed;
        let membership = core.membership();
        let lagging = membership.nodes().filter(|(id, _)| lags(**id));
        lagging.map(|(_, node)| node.name.clone()).collect()
    }

    pub(crate) fn connect_limit(&self) -> Duration {
        self.inner.config.connect_limit
    }
}
