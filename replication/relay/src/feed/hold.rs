//! Keeps the journal after a copy, until the seeded replica has caught up.
//!
//! The replica must first install the copy and find its parent. If the cluster writes more than the
//! retention meanwhile, it would otherwise need one copy after the other.

use std::sync::Weak;
use std::time::Duration;

use calamus_engine::replica::{LogIndex, Pin, SpaceLevel};
use tokio::time::{Instant, sleep};

use super::Feeder;
use crate::history::entries;
use crate::tree::BEAT;

/// A replica that takes no frame for this long, plus the time of its copy, has died or has found
/// another parent. The time of the copy counts because a large one takes long to install.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Moves `pin` along with the reports of the replica `name`, and drops it in the end. The feeder is
/// weak, so that this keeps no closed database open.
pub(crate) async fn hold_journal(feeder: Weak<Feeder>, name: &str, pin: Pin, copy_time: Duration) {
    let mut moved_at = Instant::now();
    while moved_at.elapsed() < PATIENCE + copy_time {
        sleep(BEAT).await;
        let Some(feeder) = feeder.upgrade() else {
            return;
        };
        let engine = &feeder.engine;
        let has_space = engine.space().level == SpaceLevel::Normal && !engine.is_crowded(0);
        if !has_space {
            return;
        }

        let next = LogIndex(reported_entries(&feeder, name));
        if next > pin.from() {
            moved_at = Instant::now();
        }
        let is_lost = pin.advance(next).is_err();
        let follows = next == pin.from();
        let has_caught_up = follows && next.0 >= entries(engine.checkpointed().log_id);
        if is_lost || has_caught_up {
            return;
        }
    }
}

/// Returns 0 if no child has this name.
fn reported_entries(feeder: &Feeder, name: &str) -> u64 {
    let mut most = 0;
    for child in feeder.children() {
        if child.request.name == name {
            most = most.max(child.last_report().entries);
        }
    }
    most
}
