//! The timer of a leader's heartbeats.
//!
//! openraft's own timer counts from each election, so it is turned off. This one is shared by all
//! background tasks and all groups of a node. An idle node thus wakes up once for all of them, and
//! `transport::beats` can put many heartbeats into one message.

use super::core::Core;

/// Runs until the core stops.
pub(crate) async fn run(core: Core) {
    let mut ticks = core.ticks(core.config.heartbeat_interval);
    let sending = async {
        loop {
            ticks.tick().await;
            if core.is_elected() && core.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    };
    core.runs_after(sending).await;
}
