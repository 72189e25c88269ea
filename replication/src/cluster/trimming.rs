//! Purges the log after checkpoints.
//!
//! After each checkpoint, this task first declares it to openraft as a snapshot. It then requests a
//! purge as far as the checkpoint, the retention, the pins and running seedings allow. The order
//! matters, because openraft silently ignores a purge beyond its newest snapshot.
//!
//! The journal never purges on its own. It could remove entries that a replication stream is
//! reading, which would stop the leader. openraft waits for its streams and then calls
//! [`crate::raft::log_store`].
//!
//! A follower whose stream has failed retains no log; it is seeded when it returns. A running
//! seeding retains up to [`NodeConfig::seed_hold_bytes`](crate::options::NodeConfig), independently
//! of the retention:
//! - The leader keeps the log after the declared snapshot, where replication resumes. If that
//!   exceeds the limit, it still keeps the log after the end of the seeding.
//! - The source keeps the log that it has yet to stream, and drops a receiver that lags by more
//!   than the limit.
//!
//! Exceeding the limit can restart the seeding, so the limit must cover the writes during one
//! seeding. That is why the default is several gigabytes. Holds are ignored when the disk is short
//! of space or crowded.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::LogIndex;
use calamus_engine::replica::{Engine, SpaceLevel};
use tokio::sync::Notify;

use crate::raft::core::Core;

/// The retry interval for a purge that a replication stream has delayed.
const RETRY: Duration = Duration::from_secs(1);

/// Runs until the core stops.
pub(crate) async fn run(engine: Engine, core: Core) {
    let finished = Arc::new(Notify::new());
    let notify = Arc::clone(&finished);
    engine.on_checkpoint(Box::new(move || notify.notify_one()));
    // A checkpoint may have finished before the callback was registered.
    finished.notify_one();
    loop {
        tokio::select! {
            () = finished.notified() => {}
            () = core.next_tick(RETRY) => {}
            () = core.stopped() => return,
        }
        if let Err(why) = trim(&engine, &core).await {
            tracing::debug!(why, "trimming ends");
            return;
        }
    }
}

async fn trim(engine: &Engine, core: &Core) -> Result<(), String> {
    let Some(checkpointed) = engine.checkpointed().log_id else {
        return Ok(());
    };
    let declared = core.declared_snapshot();
    if declared.is_none_or(|declared| declared.index < checkpointed.index) {
        core.declare_snapshot(checkpointed).await?;
    }
    let Some(limit) = engine.purge_limit() else {
        return Ok(());
    };
    // When space is short, accepted writes take priority. A seeding can be restarted.
    let has_space = engine.space().level == SpaceLevel::Normal && !engine.is_crowded(0);
    let most = if has_space {
        core.config.seed_hold_bytes
    } else {
        0
    };
    let purged = engine.log_state().last_purged.map(|last| last.index);
    let held = core.seed_holds.lowest(purged, most, |held| {
        engine.journal_bytes_from(LogIndex(held.0.saturating_add(1)))
    });
    let limit = held
        .map_or(limit.index, |held| held.min(limit.index))
        .min(checkpointed.index);
    if purged.is_none_or(|purged| purged < limit) {
        core.purge(limit).await?;
    }
    Ok(())
}
