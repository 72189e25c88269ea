//! Pauses openraft's tick while it has nothing to decide.
//!
//! The tick fires five times in each heartbeat interval, which would be most of an idle node's
//! wake-ups. It has two jobs:
//!
//! - On a leader, it sends the heartbeats. This task sends them instead, on the timer that all
//!   background tasks share.
//! - On any other node, it starts an election. That is due no sooner than the minimum election
//!   timeout after the last heartbeat that the node has accepted. So the tick is paused only if
//!   this task looks again before that time.
//!
//! A deposed leader gets its tick back within one interval, which is also less than that timeout. A
//! follower that becomes the only voter without a transfer waits up to that timeout to elect itself.

use std::time::Duration;

use crate::options::NodeConfig;
use crate::raft::core::Core;

/// Runs until the core stops.
pub(crate) async fn run(core: Core) {
    let mut looks = core.ticks(core.config.heartbeat_interval);
    let looking = async {
        loop {
            looks.tick().await;
            let leads = core.is_elected();
            let heartbeat_age = core.leader_contact.accepted_heartbeat_age();
            let is_needed = !leads && election_may_be_due(&core.config, heartbeat_age);
            core.raft.runtime_config().tick(is_needed);
            if !leads {
                continue;
            }
            let raft = core.raft.clone();
            let heartbeat = async move { raft.trigger().heartbeat().await };
            if core.cancellable(heartbeat).await.is_err() {
                return;
            }
        }
    };
    core.runs_after(looking).await;
}

/// Whether an election may be due before the next look.
fn election_may_be_due(config: &NodeConfig, heartbeat_age: Option<Duration>) -> bool {
    heartbeat_age.is_none_or(|age| age + config.heartbeat_interval >= config.election_timeout.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tick_resumes_one_look_before_the_shortest_timeout() {
        let config = NodeConfig::default();
        let is_due = |ms: Option<u64>| election_may_be_due(&config, ms.map(Duration::from_millis));
        assert_eq!(
            [None, Some(0), Some(399), Some(400)].map(is_due),
            [true, false, false, true]
        );
    }
}
