//! Pins the journal after the newest backup of each target, so that the next backup can continue
//! without a gap.
//!
//! Any node may take the next backup, so every node that has the target configured holds a pin. A
//! node knows the end of the newest backup of a scheduled target from its findings. It lists any
//! other target, but only after a checkpoint, because only then does the pin retain more.
//!
//! Writes have priority. The pin is released when it exceeds its limit or the free space, or when
//! the disk runs low.

use std::time::{Duration, Instant};

use calamus_engine::replica::{Engine, LogIndex, Pin};
use calamus_engine::space::SpaceLevel;
use calamus_host::backups::targets::Targets;
use tracing::warn;

use crate::share::{self, Share};
use crate::site::Site;

/// How often the checkpoint and the free space are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Buckets charge per request, so each listing is followed by a pause of this many times its
/// duration, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 200;
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The pin for one target.
pub(crate) struct JournalHold {
    engine: Engine,
    targets: Targets,
    target: String,
    max_bytes: u64,
    pin: Option<Pin>,
}

/// Pins the whole journal for each target, up to `max_bytes`. Call it before starting Raft, which
/// may purge at once.
pub(crate) fn begin(engine: &Engine, targets: &Targets, max_bytes: u64) -> Vec<JournalHold> {
    let hold = |(target, _): (&String, _)| {
        let engine = engine.clone();
        let targets = targets.clone();
        let target = target.clone();
        let mut hold = JournalHold {
            engine,
            targets,
            target,
            max_bytes,
            pin: None,
        };
        hold.pin = hold.pin_from(hold.engine.oldest_frame());
        hold
    };
    targets.iter().map(hold).collect()
}

/// Advances the pins as backups complete, and replaces them when the targets change. Runs until the
/// node stops.
pub(crate) async fn keep(
    mut holds: Vec<JournalHold>,
    site: &Site,
    max_bytes: u64,
    share: Option<&Share>,
) -> ! {
    let mut targets = site.targets.clone();
    loop {
        let advancing =
            futures::future::join_all(holds.into_iter().map(|hold| hold.keep(site, share)));
        let mut advancing = std::pin::pin!(async {
            advancing.await;
            std::future::pending::<!>().await
        });
        tokio::select! {
            never = &mut advancing => match never {},
            // The old pins still hold, so nothing is purged in between.
            Ok(()) = targets.changed() => holds = begin(site.node.engine(), &targets.borrow(), max_bytes),
        }
    }
}

impl JournalHold {
    async fn keep(mut self, site: &Site, share: Option<&Share>) {
        // The checkpoint, and the end of the scheduled backups, by which the pin was last set.
        let mut known = (LogIndex(0), None);
        loop {
            // A backup that completes after the listing includes this checkpoint.
            let checkpoint = self.engine.checkpointed().log_end().next_index();
            let mut pause = site.node.next_tick(CHECK_INTERVAL);
            if site.has_schedule(&self.target) {
                // While the location shows no backup, the chain may come back, so the pin stays.
                let inspection = site.found(&self.target).inspection;
                let needed = inspection.and_then(|last| Some(last.newest()?.next_index));
                if needed.is_some() && known != (checkpoint, needed) {
                    self.move_pin(needed, checkpoint);
                }
                known = (checkpoint, needed);
            } else if checkpoint != known.0 {
                let began = Instant::now();
                self.list_and_move_pin(share, checkpoint).await;
                known = (checkpoint, None);
                let length = (began.elapsed() * PAUSE_FACTOR).clamp(CHECK_INTERVAL, LONGEST_PAUSE);
                pause = tokio::time::sleep(length);
            }
            self.watch_space_during(pause).await;
        }
    }

    /// If the target cannot be read, the pin does not move.
    async fn list_and_move_pin(&mut self, share: Option<&Share>, checkpoint: LogIndex) {
        let listing = share::list(share, self.targets.clone(), self.target.clone());
        let Ok(Some(catalog)) = self.watch_space_during(listing).await else {
            return;
        };
        let cluster = self.engine.identity().cluster_id;
        let own = catalog
            .newest()
            .filter(|newest| newest.cluster_id() == cluster);
        self.move_pin(own.map(|newest| newest.end.next_index()), checkpoint);
    }

    fn move_pin(&mut self, needed: Option<LogIndex>, checkpoint: LogIndex) {
        self.pin = needed
            .and_then(|from| self.pin_from(from))
            .or_else(|| self.pin_from(checkpoint));
    }

    fn pin_from(&self, from: LogIndex) -> Option<Pin> {
        if !self.has_space(from) {
            return None;
        }
        let name = format!("next backup to {}", self.target);
        self.engine.pin(&name, from, self.max_bytes).ok()
    }

    fn has_space(&self, from: LogIndex) -> bool {
        let space = self.engine.space();
        space.level == SpaceLevel::Normal
            && self.engine.journal_bytes_from(from) <= space.available_bytes()
    }

    async fn watch_space_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if let Some(pin) = &self.pin
                && !self.has_space(pin.from())
            {
                warn!(
                    backup_target = self.target,
                    "no disk space to keep the journal for the next backup; back up more often"
                );
                self.pin = None;
            }
            if let Ok(done) = tokio::time::timeout(CHECK_INTERVAL, &mut work).await {
                return done;
            }
        }
    }
}

#[cfg(test)]
#[path = "hold_test.rs"]
mod hold_test;
