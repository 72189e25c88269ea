//! Repeats failed jobs, and opens closed copies that have work.
//!
//! Each tick looks only at the copies that are *awake*, so the others cost no time. A copy wakes when
//! it gets a task or a keep-open request, or when its entry changes. All wake when the first
//! sleeper's work is due, or when the clock is set back.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::copy::LocalCopy;
use super::folder::Note;
use super::state::{CopyState, Files};
use super::{BRIEFLY, Copies, TICK};
use crate::catalog::{Entry, State};
use crate::peer::clock;

/// How many closed copies are opened for their own work in one tick.
const VISITS_PER_TICK: usize = 4;
/// Those openings leave the other slots to clients.
const VISIT_OCCUPANCY: f64 = 0.75;

/// The copies that are awake, by their ids. That includes all open ones.
///
/// A copy falls asleep under the lock of its state. So no waking is lost if it follows its cause and
/// holds that lock too, or has held it since the cause.
#[derive(Default)]
pub(super) struct Awake(Mutex<BTreeMap<String, Weak<LocalCopy>>>);

impl Awake {
    pub fn add(&self, copy: &Arc<LocalCopy>) {
        self.0.lock().insert(copy.id.clone(), Arc::downgrade(copy));
    }

    fn remove(&self, copy: &LocalCopy) {
        self.0.lock().remove(&copy.id);
    }

    pub fn copies(&self) -> Vec<Arc<LocalCopy>> {
        let mut awake = self.0.lock();
        awake.retain(|_, copy| copy.strong_count() > 0);
        awake.values().filter_map(Weak::upgrade).collect()
    }
}

/// What a copy needs at a tick.
enum Need {
    Visit,
    /// Another look at the next tick.
    Watching,
    /// Nothing until this time, in microseconds since 1970.
    SleepUntil(u64),
}

/// A copy that needs a visit.
struct Due {
    copy: Arc<LocalCopy>,
    entry: Arc<Entry>,
    last_visit: Option<Instant>,
}

impl Copies {
    pub(super) async fn keep_visiting(self: &Arc<Self>) {
        let mut alarm_micros = u64::MAX;
        let mut now_micros = self.now_micros();
        loop {
            self.default.node.next_tick(TICK).await;
            let former_micros = std::mem::replace(&mut now_micros, self.now_micros());
            let was_set_back = clock::age(former_micros, now_micros).is_none();
            if alarm_micros <= now_micros || was_set_back {
                alarm_micros = u64::MAX;
                for copy in self.all() {
                    self.awake.add(&copy);
                }
            }

            let mut due = Vec::new();
            for copy in self.awake.copies() {
                self.start_due_job(&copy);
                let mut state = copy.state();
                let note = copy.note.lock();
                let entry = self.entry_of(&copy).unwrap_or_default();
                match self.need_of(&entry, &mut state, &note, now_micros) {
                    Need::Visit => {
                        let last_visit = state.visits.last_at();
                        due.push(Due {
                            copy: copy.clone(),
                            entry,
                            last_visit,
                        });
                    }
                    Need::Watching => {}
                    Need::SleepUntil(micros) => {
                        alarm_micros = alarm_micros.min(micros);
                        self.awake.remove(&copy);
                    }
                }
            }
            if self.occupancy() <= VISIT_OCCUPANCY {
                self.visit(due);
            }
        }
    }

    /// Opens the copies that have waited longest.
    fn visit(self: &Arc<Self>, mut due: Vec<Due>) {
        due.sort_by_key(|one| (one.entry.state() != State::Creating, one.last_visit));
        for Due { copy, entry, .. } in due.into_iter().take(VISITS_PER_TICK) {
            copy.state().visits.begin(entry);
            self.keep_open(&copy, BRIEFLY);
        }
    }

    fn need_of(
        &self,
        entry: &Arc<Entry>,
        state: &mut CopyState,
        note: &Note,
        now_micros: u64,
    ) -> Need {
        if state.has_task() {
            return Need::Watching;
        }
        let has_job = state.next_job(entry, &self.this.name).is_some();
        let is_active = state.demand.is_due_open() || has_job;
        if *state.files() != Files::Present || !self.runs(entry) {
            if is_active {
                return Need::Watching;
            }
            return Need::SleepUntil(u64::MAX);
        }

        let is_misdated =
            note.due_micros != u64::MAX && clock::age(note.closed_micros, now_micros).is_none();
        let is_due = state.failures() > 0
            || is_misdated
            || !note.has_facts()
            || entry.reserved.is_some()
            || note.due_micros <= now_micros;
        let can_catch_up = note
            .lagging
            .iter()
            .any(|name| self.neighbours.is_live(name));
        if !is_due && entry.is_settled && !can_catch_up {
            state.visits.note_success();
            if is_active || !note.lagging.is_empty() {
                return Need::Watching;
            }
            return Need::SleepUntil(note.due_micros);
        }

        if state.visits.must_pause(entry, is_due) {
            return Need::Watching;
        }
        Need::Visit
    }

    /// Gives a closed copy work now. An open one decides by itself when it closes.
    pub(super) fn make_due(&self, id: &str) {
        let Some(copy) = self.by_id.lock().get(id).cloned() else {
            return;
        };
        let _state = copy.state();
        let mut note = copy.note.lock();
        note.due_micros = note.due_micros.min(self.now_micros());
        self.awake.add(&copy);
    }
}

#[cfg(test)]
#[path = "visits_test.rs"]
mod tests;
