//! Decides which chores are due. Its timers begin again with each leader, which only delays the
//! sweep of an idle collection, and the end of a grace.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_replication::layer::LayerError;

use super::{Task, retention, spread};
use crate::store::collection::{Collection, DROPPED, entries};

/// A collection without an append for so long is idle. Scrapes are usually 15 s apart.
const IDLE: Duration = Duration::from_secs(20);
/// A sweep that would rewrite many blocks for few samples waits so long after the previous one.
const PAUSE: Duration = Duration::from_secs(15 * 60);
const MINUTE: Duration = Duration::from_secs(60);
const FEW_SERIES: u64 = 256;
const MANY_SAMPLES_PER_SERIES: u64 = 16;
/// Writers add a request each for every round of chores. To keep up, a round has more steps the
/// further a collection is behind, up to this number.
const MAX_ROUND_STEPS: u64 = 32;
/// Sweeps are not urgent, so a round has few of their steps.
const MAX_ROUND_SWEEPS: usize = 2;

#[derive(Default)]
pub struct Schedule {
    /// By the id of the collection.
    timers: BTreeMap<u64, Timer>,
    round: usize,
}

impl Schedule {
    pub fn due(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Task>, LayerError> {
        let mut collections = Collection::all(state)?;
        // The collections take turns at being first.
        self.round = (self.round + 1) % collections.len().max(1);
        collections.rotate_left(self.round);

        // A read that fails must leave the timers as they are.
        let mut timers = BTreeMap::new();
        let mut tasks = Vec::new();
        let mut sweeps = Vec::new();
        let mut minutes = Vec::new();
        for (name, collection) in collections {
            let steps = spread::steps_due(&collection).min(MAX_ROUND_STEPS - tasks.len() as u64);
            tasks.extend((0..steps).map(|_| Task::Drain(name.clone())));

            let mut timer = self.timers.get(&collection.id).copied().unwrap_or_default();
            timer.observe(&collection, now);
            if timer.ends_grace_minute(&collection, now) {
                minutes.push(Task::CountGraceMinute(name.clone()));
            }
            if sweeps.len() < MAX_ROUND_SWEEPS && timer.is_sweep_due(state, &collection, now)? {
                timer.note_sweep(&collection, now);
                sweeps.push(Task::Sweep(name));
            }
            timers.insert(collection.id, timer);
        }
        tasks.append(&mut minutes);
        tasks.append(&mut sweeps);
        if entries(state, DROPPED)? > 0 {
            tasks.push(Task::RemoveDropped(()));
        }
        self.timers = timers;
        Ok(tasks)
    }
}

/// The time until a chore is due or waits for its [`Timer`], which runs only under a leader.
pub fn next_work(state: &ReadTxn, wall_micros: u64) -> Result<Option<Duration>, LayerError> {
    if entries(state, DROPPED)? > 0 {
        return Ok(Some(Duration::ZERO));
    }
    let wall_ms = (wall_micros / 1000).cast_signed();
    let mut waits = Vec::new();
    for (_, collection) in Collection::all(state)? {
        if collection.sweep.is_some()
            || collection.unfolded_samples > 0
            || !collection.graces.is_empty()
        {
            return Ok(Some(Duration::ZERO));
        }
        if retention::ages_by_clock(&collection) {
            let since_sweep = Duration::from_millis(wall_ms.abs_diff(collection.swept_ms));
            waits.push(PAUSE.saturating_sub(since_sweep));
        }
    }
    Ok(waits.into_iter().min())
}

#[derive(Clone, Copy, Default)]
struct Timer {
    inbox_end: u64,
    /// When this leader last saw an append, or began a sweep because there was none.
    active_at: Duration,
    paused_until: Duration,
    grace_minute_began: Option<Duration>,
}

impl Timer {
    fn observe(&mut self, collection: &Collection, now: Duration) {
        if self.inbox_end != collection.inbox_end {
            self.inbox_end = collection.inbox_end;
            self.active_at = now;
        }
    }

    /// However far the clock has moved, it counts as one minute.
    fn ends_grace_minute(&mut self, collection: &Collection, now: Duration) -> bool {
        if collection.graces.is_empty() {
            self.grace_minute_began = None;
            return false;
        }
        let began = self.grace_minute_began.get_or_insert(now);
        let is_over = now >= *began + MINUTE;
        if is_over {
            *began = now;
        }
        is_over
    }

    fn note_sweep(&mut self, collection: &Collection, now: Duration) {
        let is_new = collection.sweep.is_none();
        if is_new {
            self.active_at = now;
            self.paused_until = now + PAUSE;
        }
    }

    fn is_sweep_due(
        &self,
        state: &ReadTxn,
        collection: &Collection,
        now: Duration,
    ) -> Result<bool, LayerError> {
        if collection.sweep.is_some() {
            return Ok(true);
        }
        if now < self.active_at + IDLE {
            return Ok(false);
        }
        let has_paused = now >= self.paused_until;
        let unfolded = collection.unfolded_samples;
        if unfolded == 0 {
            return Ok(has_paused && retention::ages_by_clock(collection));
        }
        let series = collection.series_count(state)?;
        Ok(has_paused || series <= FEW_SERIES || unfolded >= series * MANY_SAMPLES_PER_SERIES)
    }
}
