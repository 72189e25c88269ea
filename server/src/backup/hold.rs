//! Keeps the journal since the newest backup of each target, so that the next backup can follow it without a gap.
//!
//! Any node may make the next backup, so every node that knows the target keeps a pin. The target itself says where its newest
//! backup ends, whichever node made it. It is listed only when a checkpoint has made the pin hold more.
//!
//! Writes go first. The pin gives way when it would hold more than its bound or than the disk has room for, and when space is short.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use calamus_engine::ids::{LogId, LogIndex};
use calamus_engine::{Engine, Pin, SpaceLevel};
use tracing::warn;

use super::targets::Targets;

/// How often the journal and the disk are looked at.
const LOOK: Duration = Duration::from_millis(500);
/// The pause after a listing is this many times as long as the listing, up to [`LONGEST_PAUSE`]: a bucket charges by request.
const PAUSE_FACTOR: u32 = 200;
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The journal that one target needs.
pub(crate) struct JournalHold {
    engine: Engine,
    targets: Targets,
    target: String,
    max_bytes: u64,
    pin: Option<Pin>,
}

/// Pins all of the journal for each target, up to `max_bytes`. Call it before the consensus starts, which may purge at once.
pub(crate) fn begin(engine: &Engine, targets: &Targets, max_bytes: u64) -> Vec<JournalHold> {
    let hold = |(target, _): (&String, _)| {
        let (engine, targets, target) = (engine.clone(), targets.clone(), target.clone());
        let mut hold = JournalHold { engine, targets, target, max_bytes, pin: None };
        hold.pin = hold.pin_from(after(hold.engine.log_state().last_purged));
        hold
    };
    targets.iter().map(hold).collect()
}

/// Moves the pins along with the backups, for as long as the node runs.
pub(crate) async fn keep(holds: Vec<JournalHold>) -> Infallible {
    futures::future::join_all(holds.into_iter().map(JournalHold::keep)).await;
    std::future::pending().await
}

fn after(log_id: Option<LogId>) -> LogIndex {
    log_id.map_or(LogIndex(0), |log_id| log_id.index.next())
}

impl JournalHold {
    async fn keep(mut self) {
        let mut listed_at = LogIndex(0);
        loop {
            // A backup that ends after the listing ends after this checkpoint.
            let checkpoint = after(self.engine.checkpointed().log_id);
            let mut pause = LOOK;
            if checkpoint != listed_at {
                let (targets, target, began) = (self.targets.clone(), self.target.clone(), Instant::now());
                let listing = tokio::task::spawn_blocking(move || targets.open(&target, None).ok()?.list().ok());
                // While the target cannot be read, the pin stays where it is.
                if let Ok(Some(catalog)) = self.watch_space_during(listing).await {
                    let cluster = self.engine.identity().cluster_id;
                    let newest = catalog.chains.last().map(|chain| &chain.newest().manifest);
                    let needed =
                        newest.filter(|newest| newest.cluster_id() == cluster).map(|newest| newest.end.next_index());
                    self.pin = needed.and_then(|from| self.pin_from(from)).or_else(|| self.pin_from(checkpoint));
                }
                listed_at = checkpoint;
                pause = (began.elapsed() * PAUSE_FACTOR).clamp(LOOK, LONGEST_PAUSE);
            }
            self.watch_space_during(tokio::time::sleep(pause)).await;
        }
    }

    fn pin_from(&self, from: LogIndex) -> Option<Pin> {
        let name = format!("next backup to {}", self.target);
        self.has_room(from).then(|| self.engine.pin(&name, from, self.max_bytes).ok())?
    }

    fn has_room(&self, from: LogIndex) -> bool {
        let space = self.engine.space();
        space.level == SpaceLevel::Normal && self.engine.journal_bytes_from(from) <= space.room_bytes()
    }

    async fn watch_space_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if self.pin.as_ref().is_some_and(|pin| !self.has_room(pin.from())) {
                warn!(
                    target = self.target,
                    "the disk has no room to keep the journal for the next backup; back up more often"
                );
                self.pin = None;
            }
            if let Ok(done) = tokio::time::timeout(LOOK, &mut work).await {
                return done;
            }
        }
    }
}
