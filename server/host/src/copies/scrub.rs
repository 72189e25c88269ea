//! Scrubs one copy at a time, so that all together read at the node's rate.
//!
//! A pass without progress gives up its turn. Its copy stays open, because the last checkpoint would
//! wait for the pass. A copy has at most one pass, so a hung one holds only one thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::replica::Engine;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::copy::{Files, LocalCopy, Phase};
use super::{BRIEFLY, Copies, TICK};

/// How often a node looks for copies that are due for a scrub.
const SCRUB_TICK: Duration = Duration::from_secs(5);
/// A pass that reads nothing for this long lets the next begin.
const STALL_LIMIT: Duration = Duration::from_secs(10);

/// One pass over a copy, on a thread of its own.
pub(super) struct Pass {
    pub task: JoinHandle<()>,
    engine: Engine,
    progress: Option<(u64, u64)>,
    progressed_at: Instant,
}

impl Pass {
    pub fn begin(engine: &Engine) -> Pass {
        let scrubbed = engine.clone();
        Pass {
            task: tokio::task::spawn_blocking(move || scrubbed.scrub_once()),
            engine: engine.clone(),
            progress: None,
            progressed_at: Instant::now(),
        }
    }

    /// Whether these calls have seen no progress for [`STALL_LIMIT`].
    pub fn has_stalled(&mut self) -> bool {
        let running = self.engine.scrub_status().running;
        if running != self.progress {
            self.progress = running;
            self.progressed_at = Instant::now();
        }
        self.progressed_at.elapsed() > STALL_LIMIT
    }
}

impl Copies {
    pub(super) async fn keep_scrubbing(self: &Arc<Self>) {
        if self.default.config.scrub_mib_s == 0 {
            return;
        }
        let mut tasks = JoinSet::new();
        let mut passes: BTreeMap<String, AbortHandle> = BTreeMap::new();
        loop {
            self.default.node.next_tick(SCRUB_TICK).await;
            while tasks.try_join_next().is_some() {}
            passes.retain(|_, task| !task.is_finished());
            for copy in self.all() {
                if passes.contains_key(&copy.id) || !self.is_due_for_scrub(&copy) {
                    continue;
                }
                let (turn, end_of_turn) = oneshot::channel();
                let id = copy.id.clone();
                passes.insert(id, tasks.spawn(self.clone().scrub(copy, turn)));
                let _ = end_of_turn.await;
                self.default.node.next_tick(TICK).await;
            }
        }
    }

    fn is_due_for_scrub(&self, copy: &LocalCopy) -> bool {
        let Some(entry) = self.entry_of(copy) else {
            return false;
        };
        let pass_micros = u64::from(self.default.config.scrub_pass_s) * 1_000_000;
        let facts = copy.facts.lock();
        let age_micros = self.now_micros().abs_diff(facts.note.scrubbed_micros);
        facts.files == Files::Present && age_micros > pass_micros && self.runs(&entry)
    }

    /// Returns when the pass has ended. The next copy's turn begins when `turn` is dropped.
    async fn scrub(self: Arc<Self>, copy: Arc<LocalCopy>, turn: oneshot::Sender<()>) {
        self.wish(&copy, BRIEFLY);
        let is_open = |phase: &Phase| matches!(phase, Phase::Open(_));
        let Phase::Open(open) = copy.phase_within(BRIEFLY, is_open).await else {
            return;
        };
        let mut pass = Pass::begin(open.database.node.engine());
        let is_still_open = || copy.open().is_some_and(|now| Arc::ptr_eq(&now, &open));

        let mut turn = Some(turn);
        while timeout(TICK, &mut pass.task).await.is_err() {
            if !is_still_open() {
                drop(turn);
                let _ = pass.task.await;
                return;
            }
            self.wish(&copy, BRIEFLY);
            if pass.has_stalled() && turn.take().is_some() {
                let entry = self.entry_of(&copy).unwrap_or_default();
                warn!(
                    database = entry.name,
                    "its scrub makes no progress, so the others continue without it; check the disk"
                );
            }
        }
        if is_still_open() {
            copy.facts.lock().note.scrubbed_micros = self.now_micros();
        }
    }
}
