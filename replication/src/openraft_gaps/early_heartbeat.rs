//! Answers a heartbeat while the follower's disk still syncs earlier frames.
//!
//! openraft answers a heartbeat only when everything that it has accepted is durable. A follower
//! with a slow disk would thus look silent whenever it is written to.
//!
//! # Correctness
//!
//! The response promises that this node accepts the leader's vote, and that its log is durable up
//! to the request's `previous`. It is given early only if all of this holds:
//! - The core has the leader's vote after it has handled the heartbeat, so it has granted no later
//!   one before the heartbeat was sent.
//! - The last durable entry is of the leader's term. The vote was saved before that entry, so a
//!   crash loses neither. By Raft's log matching property, the log up to there is the leader's.
//! - `previous` is not after that entry.
//!
//! A node whose sync hangs gives no early response, so that it is not chosen as a successor.

use calamus_engine::replica::Engine;

use crate::raft::core::Core;
use crate::types::{self, RaftLogId, RaftVote};

/// The core has this fraction of a heartbeat interval to respond by itself.
const INTERVAL_DIVISOR: u32 = 4;

/// Resolves if a heartbeat without entries, which the core already has in its queue, may be
/// accepted without the core's response. Otherwise it never resolves.
pub(crate) async fn is_acceptable(
    engine: &Engine,
    core: &Core,
    vote: RaftVote,
    previous: Option<RaftLogId>,
) {
    tokio::time::sleep(core.config.heartbeat_interval / INTERVAL_DIVISOR).await;
    let durable = engine.log_state().durable;
    let is_of_term = durable.is_some_and(|durable| durable.term.0 == vote.leader_id.term);
    let is_durable = previous.is_none_or(|previous| {
        let previous = types::to_log_id(&previous);
        Some(previous) <= durable && engine.log_id(previous.index) == Some(previous)
    });
    let stalled_for = engine.status().stalled_for;
    let hangs = stalled_for.is_some_and(|age| age > core.config.election_timeout.end);
    if is_of_term && is_durable && !hangs {
        let current = core.read_state(|state| *state.vote_ref()).await;
        if current.is_ok_and(|current| current == vote) {
            return;
        }
    }
    std::future::pending().await
}
